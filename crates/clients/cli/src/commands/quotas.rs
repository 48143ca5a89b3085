//! Runs `account quota`.

use cli_core::{Failure, QuotaCommand, QuotaSet, Session};
use client::Client;
use display::format_duration;
use serde::Serialize;
use types::{
    sizes::{describe_use, format_size, is_nearly_full},
    to_millis,
};
use wire::v1;

use super::deletion;

#[derive(Serialize)]
struct QuotaRow {
    secrets: u64,
    secrets_max: u64,
    stores: u64,
    stores_max: u64,
    value_bytes_max: u64,
    tokens: u64,
    tokens_max: u64,
    undelete_window_ms: u64,
    deleted_secrets: u64,
    undelete_secrets_max: u64,
    deleted_bytes: u64,
    undelete_bytes_max: u64,
    bytes: u64,
    bytes_max: u64,
    cluster_bytes: u64,
    cluster_bytes_max: u64,
    store_versions_max: u64,
}

pub(super) async fn run(session: &Session, command: QuotaCommand) -> Result<(), Failure> {
    let client = session.control()?;
    match command {
        QuotaCommand::Show => {
            print_quota(session, &client.show_quota(v1::ShowQuotaRequest { account: session.account()? }).await?)
        }
        QuotaCommand::Set(arguments) => set_quota(session, &client, &arguments).await,
    }
}

async fn set_quota(session: &Session, client: &Client, arguments: &QuotaSet) -> Result<(), Failure> {
    let mut request = v1::SetQuotaRequest {
        secrets_max: arguments.secrets.map(u64::from),
        stores_max: arguments.stores.map(u64::from),
        value_bytes_max: arguments.value_bytes.map(u64::from),
        tokens_max: arguments.tokens.map(u64::from),
        undelete_window_ms: arguments.undelete_window.map(to_millis),
        undelete_secrets_max: arguments.undelete_secrets.map(u64::from),
        undelete_bytes_max: arguments.undelete_bytes,
        bytes_max: arguments.bytes,
        store_versions_max: arguments.store_versions,
        ..Default::default()
    };

    // The cluster's limit alone needs no account.
    let is_cluster_only = arguments.cluster_bytes.is_some() && request == v1::SetQuotaRequest::default();
    request.cluster_bytes_max = arguments.cluster_bytes;
    request.all_accounts = arguments.all_accounts || is_cluster_only && session.account().is_err();
    if !request.all_accounts {
        request.account = session.account()?;
    }

    match client.set_quota(request).await?.quota {
        Some(quota) => {
            if !is_cluster_only {
                warn_about_undelete(session, &quota);
            }
            print_quota(session, &quota)?;
        }
        None if is_cluster_only => session.out.say("updated the cluster's limit"),
        None => session.out.say("updated the defaults for all accounts that do not override them"),
    }

    if arguments.store_versions.is_some() {
        session
            .out
            .say("existing stores keep their version limit; `cinnabar store edit STORE --versions N` changes it");
    }
    if let Some(max) = arguments.cluster_bytes {
        session.out.say(&format!(
            "check that every node can hold {} of data: docs/reference/nodes.md#sizing gives the memory, and \
             `cinnabar doctor` lists the edges whose own limit is lower",
            format_size(max)
        ));
    }
    Ok(())
}

fn print_quota(session: &Session, quota: &v1::Quota) -> Result<(), Failure> {
    let storage = quota.storage.unwrap_or_default();
    let row = QuotaRow {
        secrets: quota.secrets,
        secrets_max: quota.secrets_max,
        stores: quota.stores,
        stores_max: quota.stores_max,
        value_bytes_max: quota.value_bytes_max,
        tokens: quota.tokens,
        tokens_max: quota.tokens_max,
        undelete_window_ms: quota.undelete_window_ms,
        deleted_secrets: quota.deleted_secrets,
        undelete_secrets_max: quota.undelete_secrets_max,
        deleted_bytes: quota.deleted_bytes,
        undelete_bytes_max: quota.undelete_bytes_max,
        bytes: storage.bytes,
        bytes_max: storage.bytes_max,
        cluster_bytes: storage.cluster_bytes,
        cluster_bytes_max: storage.cluster_bytes_max,
        store_versions_max: storage.store_versions_max,
    };

    let window = if row.undelete_window_ms == 0 {
        "disabled".to_owned()
    } else {
        format!("for {}", format_duration(row.undelete_window_ms))
    };
    let fields = [
        ("secrets", format!("{} of {}", row.secrets, row.secrets_max)),
        ("stores", format!("{} of {}", row.stores, row.stores_max)),
        ("value bytes", format!("at most {}", row.value_bytes_max)),
        ("tokens", format!("{} of {}", row.tokens, row.tokens_max)),
        ("undelete", window),
        ("deleted secrets", describe_deleted(row.deleted_secrets, row.undelete_secrets_max)),
        ("deleted bytes", format!("{} of {}", row.deleted_bytes, row.undelete_bytes_max)),
        ("bytes", describe_use(storage.bytes, storage.bytes_max)),
        ("store versions", format!("{} in new stores", storage.store_versions_max)),
        ("cluster bytes", describe_use(storage.cluster_bytes, storage.cluster_bytes_max)),
    ];
    session.out.record(&row, &fields)?;

    for (what, bytes, max, option) in [
        ("account", storage.bytes, storage.bytes_max, "--bytes"),
        ("cluster", storage.cluster_bytes, storage.cluster_bytes_max, "--cluster-bytes"),
    ] {
        if is_nearly_full(bytes, max) {
            session.out.warn(&format!(
                "the {what} uses {}, and rejects new secrets at its limit. Remove old versions with `cinnabar store \
                 edit STORE --versions N`, or raise the limit with `cinnabar account quota set {option} SIZE`",
                describe_use(bytes, max)
            ));
        }
    }
    Ok(())
}

fn describe_deleted(count: u64, max: u64) -> String {
    if max == u64::from(u32::MAX) { count.to_string() } else { format!("{count} of {max}") }
}

fn warn_about_undelete(session: &Session, quota: &v1::Quota) {
    if quota.undelete_window_ms == 0 || quota.undelete_secrets_max == 0 || quota.undelete_bytes_max == 0 {
        session.out.say("deleted secrets are not retained, so deletion is permanent");
    } else if quota.undelete_bytes_max < quota.value_bytes_max {
        session.out.say(
            "--undelete-bytes is below the maximum value size; a deleted secret is retained only if all its \
             versions fit",
        );
    } else if quota.secrets_max > quota.undelete_secrets_max {
        let kept = quota.undelete_secrets_max;
        let wanted = quota.secrets_max;
        session.out.say(&format!(
            "only {kept} deleted secrets are retained. To match the account's secret limit, use \
             `--undelete-secrets {wanted}`"
        ));
    }

    if let Some(warning) = deletion::describe_excess(quota) {
        session.out.say(&warning);
    }
}
