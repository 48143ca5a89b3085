use super::*;
use crate::{CommandKind, FEATURE_LEVEL_MAX};

fn added_at(level: u32) -> Vec<Feature> {
    Feature::ALL.iter().copied().filter(|feature| feature.level().get() == level).collect()
}

#[test]
fn released_features_keep_their_levels() {
    assert!(added_at(1).is_empty() && added_at(2).is_empty());
    assert_eq!(added_at(3), [Feature::AccountLimits, Feature::SecretUndelete,]);
    assert_eq!(added_at(4), [Feature::StoreUndelete, Feature::AuditedRoles]);
    assert_eq!(added_at(5), [Feature::StoreScopes, Feature::CandidateCleanup,]);
    assert_eq!(added_at(6), [Feature::ReadTracking]);
    assert_eq!(added_at(7), [Feature::ExpiredTokenEviction]);
    assert_eq!(
        added_at(8),
        [
            Feature::WorkerOwnedSecrets,
            Feature::WorkerVersionRetirement,
            Feature::WorkerSecretChecks,
            Feature::NormalizedRoutes,
            Feature::StoredReasons,
            Feature::BindingShadowCheck,
            Feature::AuditedConsumerTokenRolls,
            Feature::KeyDomains,
            Feature::KekRotation,
            Feature::UnusedDekDeletion,
            Feature::BackupTracking,
            Feature::BackupRole,
            Feature::LargeFleets,
        ]
    );
    assert_eq!(
        added_at(9),
        [
            Feature::Modifiers,
            Feature::RequestOutcomes,
            Feature::OwnedSecretGuard,
            Feature::VersionAuthors,
            Feature::IssuerOptions,
            Feature::RolloutEvidence,
            Feature::RolloutRetry,
            Feature::PlanExemptions,
            Feature::TokenRollTime,
            Feature::JoinAsVoter,
            Feature::Rotators
        ]
    );
}

#[test]
fn feature_and_its_commands_require_same_level() {
    let pairs = [
        (Feature::AccountLimits, CommandKind::EditLimits),
        (Feature::SecretUndelete, CommandKind::Undelete),
        (Feature::StoreUndelete, CommandKind::UndeleteStore),
        (Feature::StoreScopes, CommandKind::EditStore),
        (Feature::ReadTracking, CommandKind::NoteReads),
        (Feature::WorkerOwnedSecrets, CommandKind::ChangeWorker),
        (Feature::WorkerVersionRetirement, CommandKind::RetireWorkerVersions),
        (Feature::KeyDomains, CommandKind::CreateDomain),
        (Feature::KekRotation, CommandKind::RotateKek),
        (Feature::KekRotation, CommandKind::FinishKekRotation),
        (Feature::UnusedDekDeletion, CommandKind::DeleteUnusedDeks),
        (Feature::BackupTracking, CommandKind::NoteBackup),
        (Feature::LargeFleets, CommandKind::RemoveNode),
        (Feature::IssuerOptions, CommandKind::EditIssuer),
        (Feature::RolloutEvidence, CommandKind::DecideRollout),
        (Feature::RolloutRetry, CommandKind::RetryRollout),
        (Feature::TokenRollTime, CommandKind::ResetTime),
        (Feature::Rotators, CommandKind::ChangeRotator),
    ];

    for (feature, command) in pairs {
        assert_eq!(feature.level(), command.level(), "{feature:?} and {command}");
    }
}

#[test]
fn changelog_describes_every_level() {
    let changelog = include_str!("../../../../../CHANGELOG.md");
    let paragraphs = changelog.lines().filter_map(|line| line.strip_prefix("**Level "));
    let documented: Vec<u32> = paragraphs.rev().filter_map(|rest| rest.split('*').next()?.parse().ok()).collect();

    assert_eq!(documented, Vec::from_iter(2..=FEATURE_LEVEL_MAX.get()));
}
