use std::{collections::BTreeMap, time::Duration};

use types::{Generation, SecretId};
use wire::v1;

use crate::{FreshnessTarget, LookupError, ResumeToken, WatchAll, fixture::*};

/// Applies updates as the protocol tells clients to.
struct Reader {
    watch: WatchAll,
    values: BTreeMap<String, Vec<u8>>,
    resume: Option<ResumeToken>,
}

fn open(fixture: &Fixture, freshness: FreshnessTarget, resume: Option<ResumeToken>) -> WatchAll {
    WatchAll::new(fixture.lookup.clone(), certified("worker/web"), consumer("worker/web"), freshness, resume)
}

impl Reader {
    fn new(fixture: &Fixture) -> Self {
        Self { watch: open(fixture, unbounded(), None), values: BTreeMap::new(), resume: None }
    }

    fn reconnect(&mut self, fixture: &Fixture) {
        self.watch = open(fixture, unbounded(), self.resume);
    }

    async fn apply_part(&mut self) -> v1::WatchAllReply {
        let part = self.watch.next().await.unwrap();
        assert!(part.changed.iter().map(|value| value.value.len()).sum::<usize>() < 1 << 20);

        self.values.retain(|name, _| !part.from_scratch && !part.removed.contains(name));
        self.values.extend(part.changed.iter().map(|value| (value.name.clone(), value.value.clone())));
        self.resume = ResumeToken::parse(&part.resume_token).unwrap().or(self.resume);
        part
    }

    async fn finish_update(&mut self) {
        while !self.apply_part().await.complete {}
    }

    /// Describes an update that has one part.
    async fn receive(&mut self) -> String {
        let part = self.apply_part().await;
        assert!(part.complete);

        let reset = part.from_scratch.then(|| "*".to_owned());
        let changed = part.changed.iter().map(|value| format!("{}={}", value.name, value.value.escape_ascii()));
        let removed = part.removed.iter().map(|name| format!("-{name}"));
        reset.into_iter().chain(changed).chain(removed).collect::<Vec<_>>().join(" ")
    }
}

/// Binds the store as `ALL`, and fills it with 2 MB of `a`.
fn add_large_secrets(fixture: &mut Fixture) -> Vec<SecretId> {
    fixture.bind("worker/web", "ALL", fixture.to_store());
    let ids = (0..40).map(|number| fixture.secret(&format!("L{number}"), "workers", &"a".repeat(50_000))).collect();
    fixture.publish();
    ids
}

#[tokio::test]
async fn watch_reports_added_changed_and_removed_names() {
    let mut fixture = Fixture::new();
    let mut reader = Reader::new(&fixture);
    assert_eq!(reader.receive().await, "* API_KEY=first");

    fixture.bind("worker/web", "ALL", fixture.to_store());
    fixture.publish();
    assert_eq!(reader.receive().await, "ALL/SECRET=first");

    fixture.set(fixture.first(), "second");
    fixture.secret("NEW", "workers", "new");
    fixture.publish();
    assert_eq!(reader.receive().await, "API_KEY=second ALL/NEW=new ALL/SECRET=second");

    fixture.unbind("worker/web", "ALL");
    fixture.publish();
    assert_eq!(reader.receive().await, "-ALL/NEW -ALL/SECRET");

    fixture.edit(fixture.first(), |secret| secret.scopes = std::iter::empty().collect());
    fixture.publish();
    assert_eq!(reader.apply_part().await.unreadable[0].binding, "API_KEY");
    assert!(reader.values.is_empty());
}

#[tokio::test]
async fn slow_reader_gets_one_merged_update() {
    let mut fixture = Fixture::new();
    let mut reader = Reader::new(&fixture);
    reader.receive().await;

    for number in 1..=10 {
        fixture.set(fixture.first(), &number.to_string());
        fixture.publish();
    }
    assert_eq!(reader.receive().await, "API_KEY=10");
}

#[tokio::test]
async fn update_in_parts_is_at_one_position_despite_writes() {
    for pause in [Duration::ZERO, Duration::from_secs(3600)] {
        let mut fixture = Fixture::new();
        let ids = add_large_secrets(&mut fixture);
        let mut reader = Reader::new(&fixture);
        assert!(!reader.apply_part().await.complete);

        fixture.advance(pause);
        for id in ids {
            fixture.set(id, "b");
        }
        fixture.publish();
        reader.finish_update().await;

        let first = &reader.values["ALL/L0"];
        assert_eq!(reader.values.values().filter(|value| *value == first).count(), 40);
    }
}

#[tokio::test]
async fn unbinding_stops_an_update_that_is_under_way() {
    let mut fixture = Fixture::new();
    add_large_secrets(&mut fixture);
    let mut reader = Reader::new(&fixture);
    assert!(!reader.apply_part().await.complete);

    fixture.unbind("worker/web", "ALL");
    fixture.publish();

    assert!(reader.apply_part().await.changed.is_empty());
    assert_eq!(reader.values.keys().collect::<Vec<_>>(), ["API_KEY"]);
}

#[tokio::test]
async fn resumed_watch_misses_neither_a_removal_nor_a_restore() {
    let mut fixture = Fixture::new();
    let backup = fixture.records.clone();
    fixture.bind("worker/web", "ALL", fixture.to_store());
    fixture.set(fixture.first(), "lost");
    fixture.publish();
    let mut reader = Reader::new(&fixture);
    reader.receive().await;
    reader.reconnect(&fixture);
    assert_eq!(reader.receive().await, "");

    fixture.unbind("worker/web", "ALL");
    fixture.publish();
    reader.reconnect(&fixture);
    assert_eq!(reader.receive().await, "* API_KEY=lost");

    fixture.records = backup;
    fixture.generation = Generation::new(2);
    fixture.set(fixture.first(), "restored");
    fixture.publish();
    reader.reconnect(&fixture);
    assert_eq!(reader.receive().await, "* API_KEY=restored");
}

#[tokio::test]
async fn idle_watch_reports_its_age_and_ends_when_too_stale() {
    let fixture = Fixture::new();
    let freshness = Some(v1::Freshness { max_age_ms: Some(60_000), min_position: None });
    let mut watch = open(&fixture, freshness.into(), None);
    let age_ms = watch.next().await.unwrap().age_ms.unwrap();

    fixture.advance(Duration::from_secs(5));
    let idle = watch.next().await.unwrap();
    assert_eq!((idle.changed.len(), idle.age_ms), (0, Some(age_ms + 5000)));

    fixture.advance(Duration::from_secs(60));
    assert!(matches!(watch.next().await, Err(LookupError::TooStale { .. })));
}

#[tokio::test]
async fn watches_that_nobody_polls_do_not_block_others() {
    let fixture = Fixture::new();
    let mut stalled: Vec<_> = (0..100).map(|_| open(&fixture, unbounded(), None)).collect();
    let mut begun: Vec<_> = stalled.iter_mut().map(|watch| Box::pin(watch.next())).collect();
    for next in &mut begun {
        // A quick reading thread may finish within this poll.
        drop(futures::FutureExt::now_or_never(next));
    }

    assert_eq!(Reader::new(&fixture).receive().await, "* API_KEY=first");
}
