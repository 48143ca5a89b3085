//! Keeps denying what this edge knew to be withdrawn, if it missed the take-over of a restore that lacks it.
//!
//! The control plane cannot act on such a withdrawal, because it no longer trusts the former signers. So the edge
//! narrows the state that it serves, and tells the operator. A denial ends once the control plane changes its record.

use std::{io, path::PathBuf, sync::Arc};

use parking_lot::Mutex;
use state::{Propagated, ServedState, Withdrawal, Withdrawals};
use types::UnixMillis;

/// A node's report has little room. The log names all denials.
const NAMED_MAX: usize = 2;

pub(crate) struct Denials {
    file: PathBuf,
    /// Each withdrawal, with its description once that is known.
    list: Mutex<Vec<(Withdrawal, Option<String>)>>,
}

impl Denials {
    /// Reads the denials that were saved. Blocks.
    pub(crate) fn open(file: PathBuf) -> io::Result<Self> {
        let saved = match std::fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Withdrawals::default(),
            read => Withdrawals::decode(&read?).map_err(io::Error::other)?,
        };
        Ok(Self { file, list: Mutex::new(saved.0.into_iter().map(|withdrawal| (withdrawal, None)).collect()) })
    }

    /// `before` was current at `time`. It may be from another history, so its position says nothing.
    pub(crate) fn compare(&self, before: &Propagated, time: UnixMillis, restored: &Propagated) {
        match restored.list_withdrawals(before, UnixMillis::new(time.get().saturating_sub(1))) {
            Ok(Withdrawals(found)) if found.is_empty() => {}
            Ok(Withdrawals(found)) => {
                let mut list = self.list.lock();
                list.extend(found.into_iter().map(|withdrawal| (withdrawal, None)));
                self.save(&list);
            }
            Err(error) => tracing::error!(%error, "cannot tell which revocations the restore has undone"),
        }
    }

    /// Returns the state that lookups may use.
    pub(crate) fn apply(&self, served: Arc<ServedState>) -> Arc<ServedState> {
        let mut list = self.list.lock();
        if list.is_empty() {
            return served;
        }

        let mut state = served.state.clone();
        let count = list.len();
        list.retain_mut(|(withdrawal, description)| {
            let is_needed = state.deny(withdrawal).unwrap_or(true);
            if is_needed && description.is_none() {
                let denied = description.insert(describe(&served.state, withdrawal));
                tracing::warn!(denied, "a restore undid a revocation, which this edge keeps");
            }
            is_needed
        });
        if list.len() < count {
            self.save(&list);
        }
        Arc::new(ServedState { state, signed: served.signed })
    }

    fn save(&self, list: &[(Withdrawal, Option<String>)]) {
        let bytes = Withdrawals(list.iter().map(|(withdrawal, _)| withdrawal.clone()).collect()).encode();
        if let Err(error) = runtime::write_secret_file(&self.file, &bytes) {
            tracing::error!(error = types::with_causes(&error), "cannot save the denials, so a restart would end them");
        }
    }

    pub(crate) fn summarize(&self) -> String {
        let list = self.list.lock();
        let mut names: Vec<_> =
            list.iter().take(NAMED_MAX).filter_map(|(_, description)| description.clone()).collect();
        if list.len() > NAMED_MAX {
            names.push("and more in its log".to_owned());
        }
        names.join(", ")
    }
}

fn describe(state: &Propagated, withdrawal: &Withdrawal) -> String {
    let name_store =
        |store| state.store(store).ok().flatten().map_or_else(|| format!("{store}"), |found| found.name.to_string());
    match withdrawal {
        Withdrawal::Token { hash, .. } => match state.consumer_by_token(*hash) {
            Ok(Some(token)) => format!("token {} of {}", token.token_id, token.consumer),
            _ => "a token".to_owned(),
        },
        Withdrawal::Binding { consumer, name, .. } => format!("binding {name} of {consumer}"),
        Withdrawal::Rule { rule, .. } => format!("rule {rule}"),
        Withdrawal::StoreScopes { store, .. } => format!("a scope of {}", name_store(*store)),
        Withdrawal::SecretScopes { store, secret, .. } => match state.secret(*store, *secret) {
            Ok(Some(secret)) => format!("a scope of {}/{}", name_store(*store), secret.name),
            _ => "a scope".to_owned(),
        },
    }
}
