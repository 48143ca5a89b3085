//! Modifiers are extras on a command, since feature level 9. The command keeps its handler, its permissions and its
//! action in the audit log. Add one only for something that applies to many kinds of commands. An option of one command
//! is an [optional field](crate::optional).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{FeatureLevel, Position, PrincipalName, SecretId, SecretName, StoreId, Version};

use super::access::{IssuerEdit, RuleMatch};
use crate::{
    Etag, Feature, NewIngredient, StorageEdit,
    record::{ChangeStamp, OriginRecord, ProposalId, VersionRef},
};

/// An option or precondition attached to a command. Variants are encoded by index, so add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Modifier {
    /// The [hash](crate::State::tag_lost_access) of the consumers that the caller expects to lose access through a
    /// deletion or edit. The command is rejected if a different, non-empty set of consumers would lose access.
    ExpectLostAccess(u64),
    /// A Worker upload must not replace a binding.
    OnlyNewBindings,
    /// The values with these names are plain variables. All others in the command are secrets.
    Plain(BTreeSet<SecretName>),
    /// Sets options of the issuer that the command creates or replaces.
    EditIssuer(Vec<IssuerEdit>),
    /// Additional rules that a login's JWT has matched. The login gets the roles of these rules too.
    JoinRules(Vec<RuleMatch>),
    /// The name of the consumer token that the command creates.
    NameToken(PrincipalName),
    /// The member token that the command creates may use the member's read grants.
    UseReadGrants,
    /// A new, empty secret must not hide a shared value from an app that owns its store.
    ProtectSharedValues,
    /// Edges that join with the new token are removed once they have been unreachable for this many milliseconds.
    RemoveEdgesAfter(u64),
    /// The new rule or read grant replaces one of the same name.
    Replace,
    /// The command must overwrite exactly what its [rehearsal](crate::Rehearsal) did, or change nothing.
    /// It always comes after a command's other modifiers.
    ExpectEffects(u64),
    /// The proposer has checked that the values for these secrets are JSON objects. New secrets are marked as such.
    JsonObjects(BTreeSet<SecretId>),
    /// The command's only value is a copy of this version with one field changed.
    MergedFrom(Version),
    /// The new versions of these secrets get at least these numbers.
    VersionsFrom(BTreeMap<SecretId, u32>),
    /// Further limits that an `EditLimits` changes.
    EditStorage(StorageEdit),
    /// The etags that the target's [existing secrets](crate::target::Secrets::existing) must have, in their order. If
    /// the target is a rollout, one of its secrets must have the only etag.
    ExpectEtags(Vec<Option<Etag>>),
    /// The version that a pointer move expects to be the candidate.
    ExpectCandidate(Version),
    /// The token that the command creates, encrypted with the caller's own token. It is kept for a retry.
    KeepTokenCopy(Vec<u8>),
    /// The values of an atomic write come from the backup at this position. Each has been in these key domains.
    RecoveredFrom(Position, BTreeMap<SecretId, OriginRecord>),
    /// The proposer has relied on these secrets, and must plan again if one has changed.
    ExpectUnchanged(Vec<(StoreId, SecretId, ChangeStamp)>),
    /// The values of these secrets of the target's store contain those of other secrets.
    BuiltFrom(BTreeMap<SecretId, BTreeSet<NewIngredient>>),
    /// The values of an atomic write are copies of these versions, which the app with this store gets.
    PromotedFrom(StoreId, BTreeMap<SecretId, VersionRef>),
    /// The write may leave the values outdated that were built from its secrets.
    LeaveOutdated,
    /// The warnings for the caller, as the proposer has encoded them. They are kept for a retry.
    KeepWarnings(Vec<u8>),
    /// The proposer has verified a signature by this recovery key, which must still be the cluster's.
    ExpectRecoveryKey([u8; 32]),
    /// The command is that of this proposal, and the caller gives the last approval that it needs.
    Approve(ProposalId),
    /// Undeleting a store or an app also undeletes all that was deleted with it, so that one approval covers it.
    UndeleteAll,
    /// A restore repeats what a later state has shown, so it needs no approval. No request can set this.
    Restoring,
}

impl Modifier {
    /// False for those that only concern one request. A proposal's base takes the place of etags, which a restore changes.
    pub const fn is_part_of_proposal(&self) -> bool {
        !matches!(
            self,
            Self::KeepTokenCopy(_)
                | Self::KeepWarnings(_)
                | Self::ExpectEffects(_)
                | Self::ExpectEtags(_)
                | Self::Approve(_)
        )
    }

    /// The lowest feature level at which every node can decode the modifier.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn level(&self) -> FeatureLevel {
        match self {
            Self::EditIssuer(edits) => edits.iter().map(IssuerEdit::level).fold(Feature::Modifiers.level(), Ord::max),
            Self::RemoveEdgesAfter(_) => Feature::AutomaticRemoval.level(),
            Self::NameToken(_) => Feature::CredentialOwners.level(),
            Self::UseReadGrants => Feature::TokenReadGrants.level(),
            Self::ProtectSharedValues => Feature::Apps.level(),
            Self::Replace | Self::ExpectEffects(_) => Feature::Previews.level(),
            Self::JsonObjects(_) | Self::MergedFrom(_) => Feature::JsonObjects.level(),
            Self::VersionsFrom(_) => Feature::VaultImports.level(),
            Self::ExpectEtags(_) | Self::ExpectCandidate(_) | Self::ExpectUnchanged(_) => Feature::Etags.level(),
            Self::BuiltFrom(_) => Feature::Ingredients.level(),
            Self::PromotedFrom(..) => Feature::StoreHistory.level(),
            Self::KeepTokenCopy(_) => Feature::TokenCopies.level(),
            Self::RecoveredFrom(..) => Feature::BackupRecovery.level(),
            Self::LeaveOutdated => Feature::BuiltValueGuard.level(),
            Self::KeepWarnings(_) => Feature::KeptWarnings.level(),
            Self::ExpectRecoveryKey(_) => Feature::ReplaceableRecoveryKey.level(),
            Self::Approve(_) | Self::UndeleteAll | Self::Restoring => Feature::Approval.level(),
            Self::EditStorage(_) => Feature::ByteLimits.level(),
            Self::ExpectLostAccess(_) | Self::OnlyNewBindings | Self::Plain(_) | Self::JoinRules(_) => {
                Feature::Modifiers.level()
            }
        }
    }
}
