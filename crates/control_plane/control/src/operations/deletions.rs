//! Tells callers which secrets a deletion destroys because the account has no room to keep them.

use state::{CommandBody, DestroyedSecret, State};
use types::{AccountId, SecretId, StoreId};
use wire::{reason, v1::Warning};

use crate::request::caller::Caller;

const NAMED_MAX: usize = 5;

/// A deletion, with the state before it.
pub(super) struct Deletion {
    before: State,
    account: AccountId,
    store: StoreId,
    /// `None` for the whole store.
    secrets: Option<Vec<SecretId>>,
    /// The deletion is a part of another change, so the caller may not expect it to be permanent.
    is_incidental: bool,
}

impl Deletion {
    pub(super) fn expect(state: &State, body: &CommandBody) -> Option<Box<Self>> {
        let (account, store, secrets) = match body {
            CommandBody::DeleteSecrets { account, store, secrets, .. } => (*account, *store, Some(secrets.clone())),
            CommandBody::WriteSecrets(write) if !write.delete.is_empty() => {
                (write.account, write.store, Some(write.delete.clone()))
            }
            CommandBody::UndoChange { account, store, change, .. } => {
                let created =
                    state.change(*store, *change).ok()??.secrets.into_iter().filter(|secret| secret.before.is_none());
                (*account, *store, Some(created.map(|secret| secret.id).collect()))
            }
            CommandBody::DeleteStore { account, store, .. } => (*account, *store, None),
            CommandBody::DeleteApp { consumer } => {
                let app = state.app(consumer).ok()?.filter(|app| !state.is_bound_by_others(app.store, consumer))?;
                (consumer.account, app.store, None)
            }
            _ => return None,
        };
        let is_incidental = matches!(body, CommandBody::WriteSecrets(_) | CommandBody::UndoChange { .. });
        Some(Box::new(Self { before: state.clone(), account, store, secrets, is_incidental }))
    }

    /// Before a deletion, its caller may not yet know that it is permanent.
    pub(super) fn for_dry_run(mut self: Box<Self>) -> Box<Self> {
        self.is_incidental = true;
        self
    }

    pub(super) async fn warn(self: Box<Self>, caller: Caller) -> Option<Warning> {
        let message = tokio::task::spawn_blocking(move || self.describe(&caller)).await.ok()??;
        Some(Warning::new(reason::DELETION_IS_PERMANENT, message))
    }

    fn describe(&self, caller: &Caller) -> Option<String> {
        let preview = self.before.preview_deletion(self.account, self.store, self.secrets.as_deref()).ok()?;
        let destroyed = preview.destroyed;
        if destroyed.is_empty() {
            let is_permanent = self.is_incidental && preview.kept < preview.secrets;
            return is_permanent
                .then(|| "the account keeps no deleted secrets, so this deletion is permanent".to_owned());
        }

        let names = name_destroyed(caller, self.account, &destroyed);
        let examples = if names.is_empty() { String::new() } else { format!(", including {}", names.join(", ")) };
        Some(format!(
            "the account's quota for deleted secrets is full, so this permanently destroys {} of them{examples}",
            destroyed.len()
        ))
    }
}

pub(super) fn name_destroyed(caller: &Caller, account: AccountId, destroyed: &[DestroyedSecret]) -> Vec<String> {
    let visible = destroyed.iter().filter(|secret| caller.sees_store(account, secret.store));
    visible.take(NAMED_MAX).map(|secret| format!("{}/{}", secret.store_name, secret.name)).collect()
}
