//! Runs `account` and `quota`.

use std::collections::BTreeMap;

use cli_core::{AccountCommand, Failure, QuotaCommand, Session, fetch_all_pages};
use display::{format_duration, format_time};
use serde::Serialize;
use types::to_millis;
use wire::v1;

use super::{
    deletion,
    domains::{self, DomainColumn},
};

#[derive(Serialize)]
struct AccountRow {
    id: String,
    name: String,
    created: String,
    default_domain: String,
    /// The KV version of each recorded Vault mount. Only `account show` has them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    vault_mounts: BTreeMap<String, u32>,
}

impl From<v1::Account> for AccountRow {
    fn from(account: v1::Account) -> Self {
        let default_domain = domains::or_global(account.default_domain);
        let vault_mounts = account.vault_mounts.into_iter().map(|mount| (mount.path, mount.kv_version)).collect();
        Self {
            id: account.id,
            name: account.name,
            created: format_time(account.created_ms),
            default_domain,
            vault_mounts,
        }
    }
}

impl AccountRow {
    fn print(&self, session: &Session) -> Result<(), Failure> {
        let mut fields = vec![("id", self.id.clone()), ("name", self.name.clone()), ("created", self.created.clone())];
        if !domains::are_global(self.domains()) {
            fields.push(("default domain", self.default_domain.clone()));
        }
        for (path, version) in &self.vault_mounts {
            fields.push(("Vault mount", format!("{path} (KV version {version})")));
        }
        session.out.record(self, &fields)
    }

    fn domains(&self) -> &[String] {
        std::slice::from_ref(&self.default_domain)
    }
}

pub(super) async fn run(session: &Session, command: AccountCommand) -> Result<(), Failure> {
    let client = session.control()?;

    match command {
        AccountCommand::Create { name } => {
            let reply = client.create_account(v1::CreateAccountRequest { name, ..Default::default() }).await?;
            AccountRow::from(reply.account.unwrap_or_default()).print(session)
        }
        AccountCommand::List => {
            let accounts = fetch_all_pages(|page| async {
                let reply = client.list_accounts(v1::ListAccountsRequest { page: Some(page) }).await?;
                Ok((reply.accounts, reply.next_page))
            });
            let rows: Vec<AccountRow> = accounts.await?.into_iter().map(AccountRow::from).collect();

            domains::print_rows(
                session,
                DomainColumn { header: "default domain", domains: AccountRow::domains },
                &["id", "name", "created"],
                &rows,
                |row| vec![row.id.clone(), row.name.clone(), row.created.clone()],
            )
        }
        AccountCommand::Show { account } => {
            let account = account.map_or_else(|| session.account(), Ok)?;
            AccountRow::from(client.show_account(v1::ShowAccountRequest { account }).await?).print(session)
        }
        AccountCommand::Edit { account, domain } => {
            let account = account.map_or_else(|| session.account(), Ok)?;
            let request =
                v1::EditAccountRequest { account, default_domain: Some(domain.clone()), ..Default::default() };
            AccountRow::from(client.edit_account(request).await?.account.unwrap_or_default()).print(session)?;

            session.out.say(&format!(
                "new stores will be created in {domain}. To move an existing store, run `cinnabar store move \
                 STORE --domain {domain}`"
            ));
            Ok(())
        }
    }
}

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
}

pub(super) async fn run_quota(session: &Session, command: QuotaCommand) -> Result<(), Failure> {
    let client = session.control()?;
    let quota = match command {
        QuotaCommand::Show => client.show_quota(v1::ShowQuotaRequest { account: session.account()? }).await?,
        QuotaCommand::Set {
            secrets,
            stores,
            value_bytes,
            tokens,
            undelete_window,
            undelete_secrets,
            undelete_bytes,
            all_accounts,
        } => {
            let account = if all_accounts { String::new() } else { session.account()? };
            let request = v1::SetQuotaRequest {
                account,
                secrets_max: secrets.map(u64::from),
                stores_max: stores.map(u64::from),
                value_bytes_max: value_bytes.map(u64::from),
                tokens_max: tokens.map(u64::from),
                undelete_window_ms: undelete_window.map(to_millis),
                undelete_secrets_max: undelete_secrets.map(u64::from),
                undelete_bytes_max: undelete_bytes,
                all_accounts,
                ..Default::default()
            };

            let reply = client.set_quota(request).await?;
            let Some(quota) = reply.quota else {
                session.out.say("updated the defaults for all accounts that do not override them");
                return Ok(());
            };

            warn_about_undelete(session, &quota);
            quota
        }
    };

    print_quota(session, &quota)
}

fn print_quota(session: &Session, quota: &v1::Quota) -> Result<(), Failure> {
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
        ("deleted secrets", format!("{} of {}", row.deleted_secrets, row.undelete_secrets_max)),
        ("deleted bytes", format!("{} of {}", row.deleted_bytes, row.undelete_bytes_max)),
    ];

    session.out.record(&row, &fields)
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
            "only the newest {kept} deleted secrets are retained. To match the account's secret limit, use \
             `--undelete-secrets {wanted}`"
        ));
    }

    if let Some(warning) = deletion::describe_excess(quota) {
        session.out.say(&warning);
    }
}
