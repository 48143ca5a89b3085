use std::collections::BTreeSet;

use super::*;
use crate::{AuditEntry, EnvelopeHolder, Right, format};

const OLD: FeatureLevel = FeatureLevel::new(7);

fn list_names(template: &str) -> BTreeSet<&str> {
    template::split(template).1.map(|(name, _)| name).collect()
}

/// Each message must use all of its arguments, and must not mention a CLI command.
#[test]
fn rejection_messages_follow_the_wording_rules() {
    for declared in Reason::ALL {
        assert_eq!(list_names(declared.wording), declared.arguments.iter().copied().collect(), "{}", declared.name());
        assert!(
            !["cinnabar ", "wrangler ", "--"].iter().any(|word| declared.wording.contains(word)),
            "{}",
            declared.name()
        );
    }
}

#[test]
fn legacy_messages_parse_into_rejection_reasons() {
    for (number, sentence) in frozen::SENTENCES {
        let all: Arguments =
            list_names(sentence).into_iter().map(|name| (name.to_owned(), name.to_uppercase())).collect();
        let declared = Declaration::find(*number).unwrap();
        assert!(all.keys().all(|name| declared.arguments.contains(&name.as_str())), "{sentence}");

        let mut fewest = all.clone();
        fewest.remove("more");
        for rejection in [all, fewest].map(|arguments| Rejection::new(declared.kind, *number, arguments)) {
            for rejection in [rejection.clone(), rejection.in_worker_binding("DB")] {
                let stored = rejection.clone().for_level(OLD);
                assert_eq!(stored.reason(), None);
                assert_eq!(stored.with_reason(), rejection);
            }
        }
    }
}

/// Pins the message texts that feature levels 1 to 7 store. The fixture logs do not cover every message, or every
/// string that other types insert into one.
#[test]
fn legacy_rejection_messages_never_change() {
    let mut text: String =
        frozen::SENTENCES.iter().map(|(number, sentence)| format!("{number} {sentence}\n")).collect();
    // Only the first 23 variants of `Right` existed at feature level 7.
    text.extend(Right::ALL.iter().take(23).map(|right| right.name()));
    text += &format!("{:?}", [EnvelopeHolder::Node(types::NodeId::new(1)), EnvelopeHolder::Recovery]);

    assert_eq!(
        AuditEntry::hash_of(text.as_bytes()).to_string(),
        "9a1986dc8b7f4705cc65a0146af9523cd431526580d80f6e959a6d9b6e5b9487"
    );
}

#[test]
fn feature_level_8_stores_structured_rejections() {
    let rejection = Rejection::from(Reason::NoWorker { worker: "api".parse().unwrap() });
    for (level, bytes) in
        [(OLD, &b"\x00\x0dno worker api"[..]), (Feature::StoredReasons.level(), b"\x40\xa0\x06\x01\x06worker\x03api")]
    {
        let stored = rejection.clone().for_level(level);
        assert_eq!(format::encode_with_header(&[], &stored), bytes);
        assert_eq!(format::decode_body("a refusal", 0, bytes, |_| None), Ok(stored));
    }

    assert!(format::decode_body::<Rejection>("a refusal", 0, b"\x3f\x00", |_| None).is_err());
}

#[test]
fn unknown_rejection_can_be_displayed() {
    let newer = Rejection::new(RejectionKind::Denied, 60_000, Arguments::new());
    assert_eq!(newer.reason().unwrap().0, "60000");
    assert!(newer.to_string().contains("reason 60000"));

    let odd = Rejection { kind: RejectionKind::Denied, form: Form::Sentence("never said".to_owned()) };
    assert_eq!(odd.with_reason().to_string(), "never said");
}
