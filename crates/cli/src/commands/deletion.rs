//! Describes what a deletion destroys for good. People read this before they confirm, and again afterwards.

use cli_core::Failure;
use client::Client;
use wire::{ErrorKind, v1};

/// Asks the cluster what a deletion would destroy. Without any secrets, this is about the whole store. If the cluster
/// cannot tell, the deletion goes on without a preview.
pub(super) async fn preview(
    client: &Client,
    store: &v1::StoreRef,
    secrets: Vec<String>,
) -> Option<v1::PreviewDeleteReply> {
    client.preview_delete(v1::PreviewDeleteRequest { store: Some(store.clone()), secrets }).await.ok()
}

/// Makes the failure for a deletion that the cluster would reject. `who` names the consumers that need what would be
/// deleted.
pub(super) fn reject_without_force(who: &str) -> Failure {
    Failure::with_kind(
        ErrorKind::Precondition,
        format!("{who}, so nothing was deleted. Add `--force` to delete it anyway"),
    )
}

/// Describes the deletion of a store, for the question that comes before it.
pub(super) fn describe_store(store: &str, preview: Option<&v1::PreviewDeleteReply>) -> String {
    let Some(preview) = preview else {
        return format!("this deletes store {store}, which can be recovered only for a limited time");
    };
    let what = match preview.secrets {
        0 => format!("this deletes store {store}, which is empty"),
        held if preview.kept == 0 => {
            format!("this deletes store {store} and its {}, which cannot be undone", count_secrets(held))
        }
        held => format!(
            "this deletes store {store} and its {}, which can be recovered only for a limited time",
            count_secrets(held)
        ),
    };
    append_losses(what, Some(preview))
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

fn append_losses(what: String, preview: Option<&v1::PreviewDeleteReply>) -> String {
    match preview.and_then(describe_losses) {
        Some(losses) => format!("{what}. {losses}"),
        None => what,
    }
}

/// Describes the secrets that are lost for good because the account's quota for deleted secrets is full. Returns `None`
/// if there are none.
pub(super) fn describe_losses(preview: &v1::PreviewDeleteReply) -> Option<String> {
    let lost = preview.secrets.saturating_sub(preview.kept);
    let of_these = (lost > 0 && preview.kept > 0).then(|| format!("{lost} of the {}", count_secrets(preview.secrets)));
    let of_older = (preview.displaced > 0).then(|| format!("{} deleted earlier", count_secrets(preview.displaced)));
    let lost: Vec<String> = of_these.into_iter().chain(of_older).collect();
    (!lost.is_empty()).then(|| {
        format!(
            "The account's quota for deleted secrets is full, so these will be permanently destroyed: {}. To \
             retain more, run `cinnabar quota set` with --undelete-secrets or --undelete-bytes (see `cinnabar \
             quota show`)",
            lost.join(", and ")
        )
    })
}

fn count_secrets(secrets: u64) -> String {
    if secrets == 1 { "1 secret".to_owned() } else { format!("{secrets} secrets") }
}

/// Warns when an account keeps more deleted secrets than its new quota allows.
pub(super) fn describe_excess(quota: &v1::Quota) -> Option<String> {
    let beyond = quota.deleted_secrets > quota.undelete_secrets_max || quota.deleted_bytes > quota.undelete_bytes_max;
    // If the new quota keeps no deleted secrets, no later deletion can displace the old ones. They stay until their
    // time is over.
    (beyond && quota.undelete_secrets_max > 0 && quota.undelete_window_ms > 0).then(|| {
        format!(
            "the account retains {}, which exceeds this quota: the next deletion permanently destroys the oldest. \
             Raise the quota first to keep them",
            if quota.deleted_secrets == 1 {
                "1 deleted secret".to_owned()
            } else {
                format!("{} deleted secrets", quota.deleted_secrets)
            }
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn preview(secrets: u64, kept: u64, displaced: u64) -> v1::PreviewDeleteReply {
        v1::PreviewDeleteReply { secrets, kept, displaced, dependents: None }
    }

    #[test]
    fn deletion_names_what_it_destroys_for_good() {
        assert!(!describe_store("big", Some(&preview(3, 3, 0))).contains("permanently destroyed"));
        let partly = describe_store("big", Some(&preview(1000, 100, 0)));
        assert!(partly.contains("permanently destroyed: 900 of the 1000 secrets."), "{partly}");
        let both = describe_store("big", Some(&preview(1000, 100, 40)));
        assert!(both.contains("900 of the 1000 secrets, and 40 secrets deleted earlier"), "{both}");
        assert!(describe_secret("default/KEY", Some(&preview(1, 1, 1))).contains("1 secret deleted earlier"));
        assert!(describe_secret("default/KEY", Some(&preview(1, 0, 0))).contains("cannot be undone"));
    }

    #[test]
    fn quota_below_what_is_kept_is_named() {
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
