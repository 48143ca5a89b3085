//! A rotator's template replaces the whole value, so a first rotation can drop an option or change a host. This says
//! what has changed.
//!
//! The values are read as a consumer, with the caller's own access. A caller without that learns nothing about them,
//! because comparing a value with a template of one's own would be a way to guess it.

use std::time::Duration;

use cli_core::{Session, connection_string::list_differences};
use client::Client;
use tokio::time::timeout;
use types::ORIGINAL_USER;
use wire::v1::{self, UserState};

use crate::commands::fetch;

/// How long the comparison of one secret may delay the command.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const CONSUMERS_TRIED_MAX: usize = 10;
const REPLACES_WHOLE_VALUE: &str = "warning: the rotator's template replaces the whole value, so it needs the same \
                                    host, database and options";

pub(super) fn is_next(group: &v1::Rotator) -> bool {
    group.users.iter().any(|user| user.name == ORIGINAL_USER && user.state() == UserState::Current)
}

pub(super) fn warn_in_advance(session: &Session) {
    session.out.warn(&format!(
        "{REPLACES_WHOLE_VALUE}. `cinnabar secret rotate --wait` names what differs, if you may read the secret"
    ));
}

pub(super) fn warn_without_comparing(session: &Session) {
    session.out.warn(&format!("{REPLACES_WHOLE_VALUE}. Check that services still work"));
}

/// Compares the values of a group that has just been rotated for the first time with those from before.
pub(super) async fn warn_of_differences(session: &Session, client: &Client, account: &str, group: &v1::Rotator) {
    let Some(user) = group.users.iter().find(|user| user.state() == UserState::Current) else { return };
    let mut uncompared = Vec::new();

    for name in &group.secrets {
        let secret =
            v1::SecretRef { account: account.to_owned(), store: group.store_name.clone(), secret: name.clone() };
        let shown = fetch::secret(client, secret.clone()).await.unwrap_or_default();
        let read = Box::pin(read_change(session, client, secret, shown.current_version));
        let Ok(Some(change)) = timeout(READ_TIMEOUT, read).await else {
            uncompared.push(name.as_str());
            continue;
        };

        let old = str::from_utf8(&change.previous).unwrap_or_default();
        let differences = list_differences(old, str::from_utf8(&change.current).unwrap_or_default(), &user.name);
        if !differences.is_empty() {
            session.out.warn(&format!(
                "warning: besides the login, the new value of {name} differs in: {}. If that is a mistake, run \
                 `cinnabar secret rollback {}/{name} {}`, and fix the rotator's template",
                differences.join(", "),
                group.store_name,
                shown.previous_version
            ));
        }
    }

    if !uncompared.is_empty() {
        session.out.warn(&format!(
            "{REPLACES_WHOLE_VALUE}. {} could not be read for a comparison, so check that services still work",
            uncompared.join(", ")
        ));
    }
}

/// Tries the consumers that are bound to the secret, beginning with the app of its store.
async fn read_change(
    session: &Session,
    client: &Client,
    secret: v1::SecretRef,
    version: u64,
) -> Option<agent::LastChange> {
    let request = v1::ListUsageRequest { secret: Some(secret.clone()), page: None };
    let mut uses = client.list_usage(request).await.ok()?.uses;
    uses.retain(|used| used.allowed);
    uses.sort_by_key(|used| used.consumer_name != secret.store);

    for used in uses.into_iter().take(CONSUMERS_TRIED_MAX) {
        let consumer =
            v1::ConsumerRef { account: secret.account.clone(), kind: used.consumer_kind, name: used.consumer_name };
        let name = if used.via_store { used.secret_name } else { String::new() };
        let wanted = v1::Wanted { binding: used.binding, secret: name, which: None };
        if let Ok(change) = agent::read_last_change(session, consumer, wanted, version).await {
            return Some(change);
        }
    }
    None
}
