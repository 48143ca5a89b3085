//! Describes what a deletion permanently destroys. The text is shown in the confirmation prompt and again afterwards.

use cli_core::{Failure, Session};
use client::Client;
use wire::{ErrorKind, v1};

/// Previews what deleting `secrets` would destroy, or the whole store if `secrets` is empty. Returns `None` if the
/// request fails, in which case the deletion proceeds without a preview.
pub(super) async fn preview(
    client: &Client,
    store: &v1::StoreRef,
    secrets: Vec<String>,
) -> Option<v1::PreviewDeleteReply> {
    client.preview_delete(v1::PreviewDeleteRequest { store: Some(store.clone()), secrets }).await.ok()
}

/// Prompts for a change that deletes these secrets. Without a terminal, it needs `--yes` only if that may be permanent.
pub(super) async fn confirm_within_change(
    session: &Session,
    client: &Client,
    store: &v1::StoreRef,
    secrets: Vec<String>,
    what: &str,
    yes: bool,
) -> Result<(), Failure> {
    match preview(client, store, secrets).await {
        Some(preview) if preview.kept < preview.secrets => {
            let lost = count_secrets(preview.secrets - preview.kept);
            session.prompt_to_continue(&format!("{what}, and permanently destroys {lost}"), yes)
        }
        Some(_) => session.prompt_in_terminal(what, yes),
        None => session.prompt_to_continue(&format!("{what}, and it is unknown whether that can be undone"), yes),
    }
}

/// The error for a deletion that the cluster would reject. `dependents` names the consumers that still use the target.
pub(super) fn reject_without_force(dependents: &str) -> Failure {
    Failure::with_kind(
        ErrorKind::Precondition,
        format!("{dependents}, so nothing was deleted. Add `--force` to delete it anyway"),
    )
}

/// Describes the deletion of a store, for the confirmation prompt.
pub(super) fn describe_store(store: &str, preview: Option<&v1::PreviewDeleteReply>) -> String {
    let Some(preview) = preview else {
        return format!("this deletes store {store}, which can be recovered only for a limited time");
    };

    let description = match preview.secrets {
        0 => format!("this deletes store {store}, which is empty"),
        count if preview.kept == 0 => {
            format!("this deletes store {store} and its {}, which cannot be undone", count_secrets(count))
        }
        count => format!(
            "this deletes store {store} and its {}, which can be recovered only for a limited time",
            count_secrets(count)
        ),
    };
    append_losses(description, Some(preview))
}

/// Describes the deletion of one secret.
pub(super) fn describe_secret(secret: &str, preview: Option<&v1::PreviewDeleteReply>) -> String {
    match preview {
        Some(preview) if preview.kept == 0 => format!("this deletes secret {secret}, which cannot be undone"),
        _ => append_losses(
            format!("this deletes secret {secret}, which can be recovered only for a limited time"),
            preview,
        ),
    }
}

fn append_losses(description: String, preview: Option<&v1::PreviewDeleteReply>) -> String {
    match preview.and_then(describe_losses) {
        Some(losses) => format!("{description}. {losses}"),
        None => description,
    }
}

/// Describes the secrets that are permanently lost because the account's quota for deleted secrets is full, if any.
fn describe_losses(preview: &v1::PreviewDeleteReply) -> Option<String> {
    let lost = preview.secrets.saturating_sub(preview.kept);
    let mut losses = Vec::new();
    if lost > 0 && preview.kept > 0 {
        losses.push(format!("{lost} of the {}", count_secrets(preview.secrets)));
    }
    if preview.displaced > 0 {
        losses.push(format!("{} deleted earlier", count_secrets(preview.displaced)));
    }
    if losses.is_empty() {
        return None;
    }

    let names = &preview.destroyed;
    let examples = if names.is_empty() { String::new() } else { format!(", including {}", names.join(", ")) };
    Some(format!(
        "The account's quota for deleted secrets is full, so these will be permanently destroyed: {}{examples}. To \
         retain more, run `cinnabar account quota set` with --undelete-secrets or --undelete-bytes (see `cinnabar \
         account quota show`)",
        losses.join(", and ")
    ))
}

/// Like [`describe_losses`], for after the deletion. A node that names the secrets sends its own warning.
pub(super) fn describe_unreported_losses(preview: &v1::PreviewDeleteReply) -> Option<String> {
    if preview.destroyed.is_empty() { describe_losses(preview) } else { None }
}

pub(super) fn describe_lost_secrets(store: &str, lost: u64) -> String {
    format!(
        "{} did not come back. To look in a backup, run `cinnabar backup recover {store} --at TIME --dry-run`",
        count_secrets(lost)
    )
}

fn count_secrets(secrets: u64) -> String {
    if secrets == 1 { "1 secret".to_owned() } else { format!("{secrets} secrets") }
}

/// Warns when an account keeps more deleted secrets than its new quota allows.
pub(super) fn describe_excess(quota: &v1::Quota) -> Option<String> {
    let exceeds_quota =
        quota.deleted_secrets > quota.undelete_secrets_max || quota.deleted_bytes > quota.undelete_bytes_max;
    // Old deleted secrets are evicted only to make room for newly deleted ones. A quota that disables undeletion
    // therefore evicts nothing, and needs no warning.
    if !exceeds_quota || quota.undelete_secrets_max == 0 || quota.undelete_window_ms == 0 {
        return None;
    }

    let retained = match quota.deleted_secrets {
        1 => "1 deleted secret".to_owned(),
        count => format!("{count} deleted secrets"),
    };
    Some(format!(
        "the account retains {retained}, which exceeds this quota: the next deletion permanently destroys the excess. \
         Raise the quota first to keep them"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn preview(secrets: u64, kept: u64, displaced: u64) -> v1::PreviewDeleteReply {
        v1::PreviewDeleteReply { secrets, kept, displaced, ..Default::default() }
    }

    #[test]
    fn deletion_prompt_counts_permanently_destroyed_secrets() {
        assert!(!describe_store("big", Some(&preview(3, 3, 0))).contains("permanently destroyed"));

        let partly = describe_store("big", Some(&preview(1000, 100, 0)));
        assert!(partly.contains("permanently destroyed: 900 of the 1000 secrets."), "{partly}");

        let both = describe_store("big", Some(&preview(1000, 100, 40)));
        assert!(both.contains("900 of the 1000 secrets, and 40 secrets deleted earlier"), "{both}");

        assert!(describe_secret("default/KEY", Some(&preview(1, 1, 1))).contains("1 secret deleted earlier"));
        assert!(describe_secret("default/KEY", Some(&preview(1, 0, 0))).contains("cannot be undone"));
    }

    #[test]
    fn exceeding_the_undelete_quota_produces_a_warning() {
        let quota = v1::Quota {
            deleted_secrets: 9,
            undelete_secrets_max: 9,
            deleted_bytes: 5,
            undelete_bytes_max: 5,
            undelete_window_ms: 1,
            ..Default::default()
        };

        assert_eq!(describe_excess(&quota), None);
        assert!(describe_excess(&v1::Quota { undelete_secrets_max: 8, ..quota }).is_some());
        assert!(describe_excess(&v1::Quota { undelete_bytes_max: 4, ..quota }).is_some());
    }
}
