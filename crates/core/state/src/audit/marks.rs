//! The things by which a search can find an audit entry. A search skips a part of the log in which no entry has a mark
//! that it needs.
//!
//! **Invariant**: an entry has at least one of the marks of each search that finds it.

use types::{SecretId, StoreId, TokenId};

use super::{AuditEntry, AuditOutcome, AuditPrincipal};
use crate::{CommandKind, GrantScope, NotedPrincipal, RejectionKind};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AuditMark<'a> {
    Store(StoreId),
    StoreName(&'a str),
    /// The entry may have changed who has access to stores that it does not name.
    Access,
    Secret(SecretId),
    SecretName(&'a str),
    Token(TokenId),
    Action(CommandKind),
    Done,
    Noted,
    Rejected(RejectionKind),
}

impl AuditEntry {
    /// The result may have duplicates.
    pub fn list_marks(&self) -> Vec<AuditMark<'_>> {
        let actions = CommandKind::ALL.iter().copied().filter(|action| self.matches_action(*action));
        let mut marks = Vec::from_iter(actions.map(AuditMark::Action));
        self.mark_stores(&mut marks);
        self.mark_secrets(&mut marks);

        let caller = if let AuditPrincipal::Operator { token, .. } = self.principal { Some(token) } else { None };
        let replaced = self.detail.as_ref().and_then(|detail| detail.replaced);
        marks.extend([caller, self.target.token, replaced].into_iter().flatten().map(AuditMark::Token));

        match &self.outcome {
            AuditOutcome::Done { .. } => marks.push(AuditMark::Done),
            AuditOutcome::Rejected(rejection) => marks.push(AuditMark::Rejected(rejection.kind)),
            AuditOutcome::Noted { notes, .. } => {
                marks.push(AuditMark::Noted);
                for row in &notes.rows {
                    marks.push(row.rejected.map_or(AuditMark::Done, AuditMark::Rejected));
                    marks.extend(row.store.map(AuditMark::Store));
                    if let NotedPrincipal::Operator { token, .. } = row.principal {
                        marks.push(AuditMark::Token(token));
                    }
                }
            }
        }
        marks
    }

    fn mark_stores<'a>(&'a self, marks: &mut Vec<AuditMark<'a>>) {
        let scopes =
            self.list_grants().map(|grant| &grant.scope).chain(self.changes().iter().map(|change| &change.scope));
        let in_scopes =
            scopes.filter_map(|scope| if let GrantScope::Store(_, store) = scope { Some(*store) } else { None });
        let named = [self.target.store, self.copied_from().map(|sources| sources.store)];
        marks.extend(in_scopes.chain(named.into_iter().flatten()).map(AuditMark::Store));

        if let Some(context) = &self.context {
            marks.extend([&context.store_name, &context.source_store_name].map(|name| AuditMark::StoreName(name)));
        }
        for (store, secret) in self.changes().iter().filter_map(|change| change.read_path()) {
            marks.extend([AuditMark::StoreName(store), AuditMark::SecretName(secret)]);
        }
        if self.may_change_access() {
            marks.push(AuditMark::Access);
        }
    }

    fn mark_secrets<'a>(&'a self, marks: &mut Vec<AuditMark<'a>>) {
        let sources = self.copied_from().into_iter().flat_map(|sources| &sources.secrets);
        let named = self.target.secrets.iter().chain(sources).copied().chain(self.target.duplicated_from);
        marks.extend(named.chain(self.changes().iter().filter_map(|change| change.secret)).map(AuditMark::Secret));
        marks.extend(
            self.context.iter().flat_map(|context| &context.secret_names).map(|name| AuditMark::SecretName(name)),
        );
    }
}
