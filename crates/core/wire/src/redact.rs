//! `Debug` for messages with a plaintext or a token. It shows the length of each secret field instead of its content.

use std::fmt;

use crate::{internal, v1};

struct Length(usize);

impl fmt::Debug for Length {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{} bytes>", self.0)
    }
}

/// Implements `Debug` as the derive would, except for the fields marked `as Length`. A new field does not compile until
/// it is listed.
macro_rules! redacted_debug {
    ($package:ident::$message:ident { $($field:ident $(as $mask:ident)?),* }) => {
        impl fmt::Debug for $package::$message {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let Self { $($field),* } = self;
                $($(let $field = &$mask($field.len());)?)*
                f.debug_struct(stringify!($message))$(.field(stringify!($field), $field))*.finish()
            }
        }
    };
}

redacted_debug! { v1::SecretPut {
    name, value as Length, etag, must_not_exist, comment, scopes, allow_empty, plain, built_from, defaults_for,
    secret, expect_version, candidate, field, remove_field, json_object, version, reminder
} }
redacted_debug! { v1::NewSecret {
    name, value as Length, scopes, comment, allow_empty, json_object, version, built_from
} }
redacted_debug! { v1::NewValue { secret, value as Length } }

impl fmt::Debug for v1::SecretChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let measure = |value: &Option<Vec<u8>>| value.as_ref().map(|value| Length(value.len()));
        f.debug_struct("SecretChange")
            .field("name", &self.name)
            .field("action", &self.action())
            .field("old_version", &self.old_version)
            .field("new_version", &self.new_version)
            .field("old_value", &measure(&self.old_value))
            .field("new_value", &measure(&self.new_value))
            .finish_non_exhaustive()
    }
}

redacted_debug! { v1::ConsumerTokenReply { token_id, token as Length, expires_ms, receipt, warning } }
redacted_debug! { v1::Found { value as Length, version, position, age_ms, edge, tag, fallback_version, rollout } }
redacted_debug! { v1::WatchedValue { name, variable, value as Length, version, tag, fallback_version } }
redacted_debug! { v1::IdentifyRequest { consumer, token as Length } }
redacted_debug! { v1::JoinTokenReply { token_id, token as Length, expires_ms, warning } }
redacted_debug! { v1::TokenReply { token_id, token as Length, expires_ms, warning, details } }
redacted_debug! { v1::SignInCode { code as Length, expires_ms, url as Length } }
redacted_debug! { v1::StartSessionRequest { code as Length } }
redacted_debug! { v1::StartedSession { session as Length, expires_ms } }
redacted_debug! { v1::FindTokenRequest { token as Length } }
redacted_debug! { v1::TestTokenRequest { token as Length } }
redacted_debug! { v1::LoginRequest {
    token as Length, issuer, code as Length, code_verifier as Length, redirect_uri, nonce, rule
} }
redacted_debug! { v1::ReadTokenReply { token as Length, expires_ms, receipt, lookup_addresses } }
redacted_debug! { v1::LoginReply {
    token as Length, token_id, expires_ms, name, member, issuer, rule, other_rules, warning, all_rules
} }
redacted_debug! { v1::Variable { id, name, value as Length, version } }
redacted_debug! { v1::EditIssuerRequest {
    name, create, client_secret as Length, remove_client_secret, all_rules, userinfo, redirect_uri, identifying_claims,
    request_id, urls
} }
redacted_debug! { v1::WorkerValue { value as Length } }
redacted_debug! { internal::DescribeJoinRequest { token as Length, node_id, node_key as Length } }
redacted_debug! { internal::JoinRequest {
    token as Length, certificate_request as Length, name, envelope_key as Length, feature_level, signing_key as Length,
    address, software, role, replace, pod_token as Length
} }
redacted_debug! { internal::HandOverRequest {
    cluster, from, to, operation, message as Length, token as Length, peer, request, within_ms, first_try,
    request_content as Length, proposal_note, accepted_warnings
} }

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use prost::Message;
    use prost_types::{FileDescriptorSet, field_descriptor_proto::Type};

    use super::*;
    use crate::{DESCRIPTORS, carriers::CARRIERS};

    const CANARY: &str = "canary-7f3a";

    /// Whether logging this message would reveal the canary, as text or as byte values.
    fn leaks_canary(message: &impl Debug) -> bool {
        [format!("{message:?}"), format!("{message:#?}")]
            .iter()
            .any(|text| text.contains(CANARY) || text.contains("99, 97, 110"))
    }

    #[test]
    fn debug_shows_only_length_of_secret_fields() {
        let value = || CANARY.as_bytes().to_vec();
        let new = v1::NewSecret { name: "A".into(), value: value(), ..Default::default() };
        assert!(format!("{new:?}").contains("<11 bytes>"));
        assert!(!leaks_canary(&new));
        assert!(!leaks_canary(&v1::CreateAppWithValuesRequest { secrets: vec![new], ..Default::default() }));

        assert!(!leaks_canary(&v1::NewValue { value: value(), ..Default::default() }));
        assert!(!leaks_canary(&v1::SecretPut { value: value(), ..Default::default() }));
        assert!(!leaks_canary(&v1::ConsumerTokenReply { token: CANARY.into(), ..Default::default() }));
        assert!(!leaks_canary(&v1::IdentifyRequest { token: CANARY.into(), consumer: None }));
        assert!(!leaks_canary(&v1::JoinTokenReply { token: CANARY.into(), ..Default::default() }));
        assert!(!leaks_canary(&v1::TokenReply { token: CANARY.into(), ..Default::default() }));
        assert!(!leaks_canary(&v1::worker_binding::Target::OwnValue(v1::WorkerValue { value: value() })));

        let found = v1::Found { value: value(), ..Default::default() };
        assert!(!leaks_canary(&found));
        let outcome = v1::Outcome { outcome: Some(v1::outcome::Outcome::Found(found)) };
        assert!(!leaks_canary(&v1::StreamReply { tag: 1, outcome: Some(outcome), identity: None }));
        assert!(!leaks_canary(&internal::JoinRequest { token: value(), ..Default::default() }));
        assert!(!leaks_canary(&internal::HandOverRequest {
            message: value(),
            token: value(),
            request_content: value(),
            ..Default::default()
        }));
    }

    #[test]
    fn every_message_with_secret_field_is_redacted() {
        let files = FileDescriptorSet::decode(DESCRIPTORS).unwrap().file;
        let mut carriers = Vec::new();
        for file in &files {
            for message in &file.message_type {
                let name = format!("{}.{}", file.package(), message.name());
                let secret = message.field.iter().any(|field| {
                    // These messages have public bytes: a saved snapshot is sealed, a certificate is public, an audit
                    // entry has only ids and names, a module is code, and a resume token is a cursor.
                    let is_public = [
                        "SaveBackupReply",
                        "ReadBackupFileReply",
                        "TakeOverRequest",
                        "RecoveryKeyStatus",
                        "RotateRecoveryKeyRequest",
                        "TakeOverReply",
                        "LockedBackupKeys",
                        "WrappedBackupKey",
                        "Authority",
                        "AuditEntry",
                        "WorkerModule",
                    ]
                    .contains(&message.name())
                        || field.name() == "resume_token";
                    let public_bytes = field.r#type() == Type::Bytes && file.package() == "cinnabar.v1" && !is_public;
                    let signs_in = file.name().ends_with("sessions.proto") && field.r#type() == Type::String;
                    // A page token is a cursor into a list, and is not secret.
                    public_bytes
                        || signs_in
                        || ["token", "client_secret"].contains(&field.name()) && message.name() != "Page"
                });
                if secret {
                    carriers.push(name);
                }
            }
        }

        carriers.sort();
        let mut listed = CARRIERS.to_vec();
        listed.sort();
        assert_eq!(carriers, listed, "src/carriers.rs must list exactly the messages with a plaintext or a token");
    }
}
