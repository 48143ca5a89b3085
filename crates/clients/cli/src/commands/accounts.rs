//! Runs `account`.

use std::collections::BTreeMap;

use cli_core::{AccountCommand, Failure, Session, fetch_all_pages};
use display::format_time;
use serde::Serialize;
use wire::v1;

use super::domains::{self, Boundaries, BoundaryColumns};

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
        let default_domain = account.default_domain;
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
        AccountCommand::Quota(command) => super::quotas::run(session, command).await,
        AccountCommand::List => {
            let accounts = fetch_all_pages(|page| async {
                let reply = client.list_accounts(v1::ListAccountsRequest { page: Some(page) }).await?;
                Ok((reply.accounts, reply.next_page))
            });
            let rows: Vec<AccountRow> = accounts.await?.into_iter().map(AccountRow::from).collect();

            domains::print_rows(
                session,
                BoundaryColumns::<AccountRow> {
                    headers: ["", "default domain"],
                    read: |row| Boundaries { environments: &[], domains: row.domains() },
                },
                &["id", "name", "created"],
                &rows,
                |row| vec![row.id.clone(), row.name.clone(), row.created.clone()],
            )
        }
        AccountCommand::Show { account } => {
            let account = account.map_or_else(|| session.account(), Ok)?;
            AccountRow::from(client.show_account(v1::ShowAccountRequest { account }).await?).print(session)
        }
        AccountCommand::Edit { account, domain, name } => {
            let account = account.map_or_else(|| session.account(), Ok)?;
            let is_renamed = name.is_some();
            let request =
                v1::EditAccountRequest { account, default_domain: domain.clone(), name, ..Default::default() };
            AccountRow::from(client.edit_account(request).await?.account.unwrap_or_default()).print(session)?;

            if let Some(domain) = domain {
                session.out.say(&format!(
                    "new stores will be created in {domain}. To move an existing store, run `cinnabar store move \
                     STORE --domain {domain}`"
                ));
            }
            if is_renamed {
                session.out.say("contexts, access files and scripts that use the old name need the new one");
            }
            Ok(())
        }
    }
}
