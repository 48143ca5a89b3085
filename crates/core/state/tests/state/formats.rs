//! Encodings round-trip, keys keep their order, and no bytes make a decoder panic.

use bytes::Bytes;
use proptest::prelude::*;
use state::{
    Change, ChangeSet, Command, CommandBody, CommandError, EnvelopeHolder, JobId, Key, Keyspace, MemberRef, Principal,
    ReminderKind, TypedKey, ValueSlot,
    record::{BoundTo, RequestOwner, SecretRecord, StoreRecord},
};
use types::{
    AccountId, BindingName, ChainId, ConsumerKind, ConsumerName, ConsumerRef, DekId, FeatureLevel, Hash, KekEpoch,
    KeyDomain, LogIndex, NodeId, Position, PrincipalName, RequestId, RootKeyId, SecretId, SecretName, StoreId,
    StoreName, TokenId, UnixMillis, ValueId, Version, WorkerVersionId,
};

use super::fixture::Fixture;

fn bytes16() -> impl Strategy<Value = [u8; 16]> {
    // Use few different bytes, so that keys share prefixes.
    prop::collection::vec(prop::sample::select(&[0_u8, 1, 255][..]), 3).prop_map(|few| {
        let mut bytes = [few[0]; 16];
        bytes[7] = few[1];
        bytes[15] = few[2];
        bytes
    })
}

fn name() -> impl Strategy<Value = String> {
    "[a-b-]{1,3}"
}

fn consumer() -> impl Strategy<Value = ConsumerRef> {
    (bytes16(), 0..6_u8, "[a-b][a-b.]{0,2}").prop_map(|(account, kind, name)| ConsumerRef {
        account: AccountId::from_bytes(account),
        kind: ConsumerKind::try_from(kind).unwrap(),
        name: ConsumerName::new(name).unwrap(),
    })
}

fn recipient() -> impl Strategy<Value = EnvelopeHolder> {
    prop_oneof![
        bytes16().prop_map(|root| EnvelopeHolder::Root(RootKeyId::from_bytes(root))),
        any::<u64>().prop_map(|node| EnvelopeHolder::Node(NodeId::new(node))),
        Just(EnvelopeHolder::Recovery),
    ]
}

fn owner() -> impl Strategy<Value = RequestOwner> {
    prop_oneof![
        bytes16().prop_map(|token| RequestOwner::Token(TokenId::from_bytes(token))),
        any::<u64>().prop_map(|node| RequestOwner::Node(NodeId::new(node))),
    ]
}

fn bound_to() -> impl Strategy<Value = BoundTo> {
    prop_oneof![
        bytes16().prop_map(|secret| BoundTo::Secret(SecretId::from_bytes(secret))),
        bytes16().prop_map(|store| BoundTo::Store(StoreId::from_bytes(store))),
    ]
}

prop_compose! {
    fn key()(
        keyspace in prop::sample::select(Keyspace::ALL),
        (one, two) in (bytes16(), bytes16()),
        hash in any::<[u8; 16]>().prop_map(|half| std::array::from_fn(|offset| half[offset / 2])),
        name in name(),
        domain in "[a-b-]{1,3}",
        consumer in consumer(),
        (small, large) in (any::<u32>(), any::<u64>()),
        recipient in recipient(),
        owner in owner(),
        target in bound_to(),
    ) -> TypedKey {
        let account = AccountId::from_bytes(one);
        let store = StoreId::from_bytes(one);
        let secret = SecretId::from_bytes(two);
        let dek = DekId::from_bytes(two);
        let token = TokenId::from_bytes(two);
        let domain = KeyDomain::new(domain).unwrap();
        let epoch = KekEpoch::new(small);
        let rollout = Position::new(types::Generation::new(small % 3), types::Revision::new(large));
        let home = (small % 4 > 0).then_some(account);
        let member = MemberRef { account: home, name: PrincipalName::new(format!("{name}@a")).unwrap() };
        let rule = state::RuleRef { issuer: name.parse().unwrap(), name: domain.as_str().parse().unwrap() };
        let binding = || BindingName::new(name.replace('-', "_")).unwrap();

        match keyspace {
            Keyspace::Settings => TypedKey::Settings,
            Keyspace::Environment => TypedKey::Environment { account, name: domain.as_str().parse().unwrap() },
            Keyspace::Protection => TypedKey::Protection { account, name: domain.as_str().parse().unwrap() },
            Keyspace::Proposal => TypedKey::Proposal { id: state::record::ProposalId::from_random(one) },
            Keyspace::ProposalPart => TypedKey::ProposalPart { id: state::record::ProposalId::from_random(one), number: small },
            Keyspace::Announced => TypedKey::Announced { at: UnixMillis::new(large), kind: ReminderKind::ALL[0], store, secret },
            Keyspace::Offboarded => TypedKey::Offboarded { person: [1; 32] },
            Keyspace::FormerName => TypedKey::FormerName { consumer },
            Keyspace::RecoveryEnvelope => {
                TypedKey::RecoveryEnvelope { domain: types::KeyDomain::global(), epoch: types::KekEpoch::new(u32::MAX) }
            }
            Keyspace::StoreReach => TypedKey::StoreReach { store },
            Keyspace::OperatorWithdrawal => TypedKey::OperatorWithdrawal,
            Keyspace::RecoveryLinks => TypedKey::RecoveryLinks,
            Keyspace::RecoveryUse => TypedKey::RecoveryUse,
            Keyspace::RecoveryJob => TypedKey::RecoveryJob,
            Keyspace::Suspension => TypedKey::Suspension,
            Keyspace::StorePlace => TypedKey::StorePlace { store },
            Keyspace::LostDomains => TypedKey::LostDomains { node: NodeId::new(large) },
            Keyspace::SignerSet => TypedKey::SignerSet { version: small },
            Keyspace::Generation => TypedKey::Generation { generation: types::Generation::new(small) },
            Keyspace::Node => TypedKey::Node { node: NodeId::new(large) },
            Keyspace::KekEpoch => TypedKey::KekEpoch { domain, epoch },
            Keyspace::Account => TypedKey::Account { account },
            Keyspace::Dek => TypedKey::Dek { account, dek },
            Keyspace::Store => TypedKey::Store { store },
            Keyspace::StoreName => TypedKey::StoreName { account, name: StoreName::new(name).unwrap() },
            Keyspace::Secret => TypedKey::Secret { store, secret },
            Keyspace::SecretName => TypedKey::SecretName { store, name: SecretName::new(name).unwrap() },
            Keyspace::Value => {
                let slots = [ValueSlot::Id(ValueId::from_bytes(two)), ValueSlot::Version(Version::new(u64::from(two[0]) + 1))];
                TypedKey::Value { secret: SecretId::from_bytes(one), slot: slots[usize::from(two[1] % 2)] }
            }
            Keyspace::Consumer => TypedKey::Consumer { consumer },
            Keyspace::ConsumerToken => TypedKey::ConsumerToken { hash },
            Keyspace::Binding => TypedKey::Binding { consumer, name: binding() },
            Keyspace::Recovery => TypedKey::Recovery,
            Keyspace::Trust => TypedKey::Trust,
            Keyspace::StoreScopes => TypedKey::StoreScopes { store },
            Keyspace::NodeDomains => TypedKey::NodeDomains { node: NodeId::new(large) },
            Keyspace::Registry => TypedKey::Registry,
            Keyspace::NodeName => TypedKey::NodeName { name: format!("a{domain}a").parse().unwrap() },
            Keyspace::NodeKey => TypedKey::NodeKey { hash },
            Keyspace::FormerNode => TypedKey::FormerNode { node: NodeId::new(large) },
            Keyspace::Departures => TypedKey::Departures { domain, epoch },
            Keyspace::LastRevoked => TypedKey::LastRevoked { domain },
            Keyspace::Selection => TypedKey::Selection { rollout },
            Keyspace::Dropped => TypedKey::Dropped { secret, version: types::Version::new(large) },
            Keyspace::PlanExempt => TypedKey::PlanExempt { secret },
            Keyspace::Staged => TypedKey::Staged { secret },
            Keyspace::Rollout => TypedKey::Rollout { account, rollout },
            Keyspace::EndedRollout => TypedKey::EndedRollout { account, rollout },
            Keyspace::RolloutHealth => TypedKey::RolloutHealth { rollout, node: NodeId::new(large) },
            Keyspace::DefaultPlan => TypedKey::DefaultPlan { store },
            Keyspace::StoreDomain => TypedKey::StoreDomain { store },
            Keyspace::AccountDomain => TypedKey::AccountDomain { account },
            Keyspace::CurrentDeks => TypedKey::CurrentDeks { account, domain },
            Keyspace::JoinTokenDomains => TypedKey::JoinTokenDomains { token },
            Keyspace::RootRotation => TypedKey::RootRotation,
            Keyspace::TimeReset => TypedKey::TimeReset,
            Keyspace::TokenRolled => TypedKey::TokenRolled { token },
            Keyspace::KeysRequested => TypedKey::KeysRequested { node: NodeId::new(large) },
            Keyspace::ReplacedKeys => TypedKey::ReplacedKeys { node: NodeId::new(large) },
            Keyspace::KeySettings => TypedKey::KeySettings,
            Keyspace::KekRotation => TypedKey::KekRotation,
            Keyspace::Reseal => TypedKey::Reseal { store: Some(store) },
            Keyspace::Origin => TypedKey::Origin { secret: SecretId::from_bytes(one), value: ValueId::from_bytes(two) },
            Keyspace::RootKeyRetired => TypedKey::RootKeyRetired,
            Keyspace::Listing => TypedKey::Listing { account, object: hash },
            Keyspace::LastBackup => TypedKey::LastBackup,
            Keyspace::LastOutdating => TypedKey::LastOutdating,
            Keyspace::Session => TypedKey::Session { hash },
            Keyspace::SessionOf => TypedKey::SessionOf { token, made: LogIndex::new(large) },
            Keyspace::SessionUntil => TypedKey::SessionUntil { until: types::UnixMillis::new(large), hash },
            Keyspace::Issuer => TypedKey::Issuer { issuer: rule.issuer },
            Keyspace::LookupRule => TypedKey::LookupRule { rule },
            Keyspace::IssuersEdition => TypedKey::IssuersEdition,
            Keyspace::Rule => TypedKey::Rule { rule },
            Keyspace::RuleLogins => TypedKey::RuleLogins { rule },
            Keyspace::Login => TypedKey::Login { token },
            Keyspace::LoginUntil => TypedKey::LoginUntil { until: UnixMillis::new(large), token },
            Keyspace::SpentToken => TypedKey::SpentToken { until: UnixMillis::new(large), hash },
            Keyspace::NodeMachine => TypedKey::NodeMachine { node: NodeId::new(large) },
            Keyspace::BarredMachine => TypedKey::BarredMachine { machine: hash },
            Keyspace::Head => TypedKey::Head,
            Keyspace::OperatorToken => TypedKey::OperatorToken { hash },
            Keyspace::OperatorTokenId => TypedKey::OperatorTokenId { token },
            Keyspace::AuditHead => TypedKey::AuditHead,
            Keyspace::Request => TypedKey::Request { owner, request: RequestId::from_bytes(two) },
            Keyspace::TokenCopy => TypedKey::TokenCopy { issued: UnixMillis::new(large), caller: token, request: RequestId::from_bytes(one) },
            Keyspace::RequestOutcome => TypedKey::RequestOutcome { owner, request: RequestId::from_bytes(two) },
            Keyspace::RequestAge => TypedKey::RequestAge { index: LogIndex::new(large) },
            Keyspace::Envelope => TypedKey::Envelope { domain, epoch, recipient },
            Keyspace::DekUses => TypedKey::DekUses { account, dek },
            Keyspace::EpochUses => TypedKey::EpochUses { domain, epoch },
            Keyspace::Job => TypedKey::Job { job: JobId::new(LogIndex::new(large)) },
            Keyspace::Quota => TypedKey::Quota { account },
            Keyspace::Usage => TypedKey::Usage { account },
            Keyspace::Totals => TypedKey::Totals,
            Keyspace::BoundBy => TypedKey::BoundBy { target, consumer, name: binding() },
            Keyspace::ConsumerUsage => TypedKey::ConsumerUsage { consumer },
            Keyspace::ConsumerTokenId => TypedKey::ConsumerTokenId { consumer, token },
            Keyspace::Authority => TypedKey::Authority,
            Keyspace::JoinToken => TypedKey::JoinToken { hash },
            Keyspace::JoinTokenId => TypedKey::JoinTokenId { token },
            Keyspace::Certified => TypedKey::Certified { node: NodeId::new(large) },
            Keyspace::Member => TypedKey::Member { member },
            Keyspace::ReadGrant => TypedKey::ReadGrant { consumer, member },
            Keyspace::Plain => TypedKey::Plain { secret },
            Keyspace::Authors => TypedKey::Authors { secret },
            Keyspace::IssuerOptions => TypedKey::IssuerOptions { issuer: rule.issuer },
            Keyspace::JoinedRules => TypedKey::JoinedRules { token },
            Keyspace::Rotator => TypedKey::Rotator { store, secret },
            Keyspace::Ownership => TypedKey::Ownership { item: hash },
            Keyspace::SsoUser => TypedKey::SsoUser { user: hash },
            Keyspace::UsesReadGrants => TypedKey::UsesReadGrants { token },
            Keyspace::Rotated => TypedKey::Rotated { secret },
            Keyspace::App => TypedKey::App { consumer },
            Keyspace::DeletedApp => TypedKey::DeletedApp { consumer },
            Keyspace::OtherUrls => TypedKey::OtherUrls { issuer: rule.issuer },
            Keyspace::ClusterName => TypedKey::ClusterName,
            Keyspace::VaultMounts => TypedKey::VaultMounts { account },
            Keyspace::VersionLimit => TypedKey::VersionLimit { store },
            Keyspace::Destroyed => TypedKey::Destroyed { secret },
            Keyspace::StorageLimits => TypedKey::StorageLimits { account: home },
            Keyspace::ClusterBytesMax => TypedKey::ClusterBytesMax,
            Keyspace::AccountBytes => TypedKey::AccountBytes { account },
            Keyspace::Overdraft => TypedKey::Overdraft { secret },
            Keyspace::WorkerOverdraft => TypedKey::WorkerOverdraft { account, worker: "shop".parse().unwrap() },
            Keyspace::DeletedDestroyed => TypedKey::DeletedDestroyed { secret },
            Keyspace::DeletedUse => TypedKey::DeletedUse { account, store },
            Keyspace::StoreDeletion => TypedKey::StoreDeletion { store },
            Keyspace::FirstToken => TypedKey::FirstToken { hash },
            Keyspace::History => TypedKey::History { store, position: rollout },
            Keyspace::HistorySize => TypedKey::HistorySize { store },
            Keyspace::Ingredients => TypedKey::Ingredients { store, secret },
            Keyspace::Dependant => TypedKey::Dependant { ingredient: SecretId::from_bytes(one), store, secret },
            Keyspace::JsonObject => TypedKey::JsonObject { store, secret },
            Keyspace::JoinTokenRemoval => TypedKey::JoinTokenRemoval { token },
            Keyspace::AutoRemoval => TypedKey::AutoRemoval { node: NodeId::new(large) },
            Keyspace::Withdrawal => TypedKey::Withdrawal { position: rollout },
            Keyspace::Absence => TypedKey::Absence { node: NodeId::new(large) },
            Keyspace::RotatorDetails => TypedKey::RotatorDetails { secret },
            Keyspace::ReadToken => TypedKey::ReadToken { hash },
            Keyspace::MemberToken => TypedKey::MemberToken { member, token },
            Keyspace::TokenTerms => TypedKey::TokenTerms { token },
            Keyspace::Limits => TypedKey::Limits { account: home },
            Keyspace::Holdings => TypedKey::Holdings { account: home },
            Keyspace::Deleted => TypedKey::Deleted { store, secret },
            Keyspace::DeletedValue => {
                TypedKey::DeletedValue { secret: SecretId::from_bytes(one), value: ValueId::from_bytes(two) }
            }
            Keyspace::DeletedUntil => TypedKey::DeletedUntil { until: UnixMillis::new(large), store, secret },
            Keyspace::DeletedOf => TypedKey::DeletedOf { account, index: LogIndex::new(large), store, secret },
            Keyspace::Reminder => TypedKey::Reminder { store, secret },
            Keyspace::Due => {
                let kind = ReminderKind::ALL[usize::from(small % 2 == 0)];
                TypedKey::Due { at: UnixMillis::new(large), kind, store, secret }
            }
            Keyspace::DeletedStore => TypedKey::DeletedStore { account, store: StoreId::from_bytes(two) },
            Keyspace::DeletedStoreScopes => TypedKey::DeletedStoreScopes { store },
            Keyspace::Readers => TypedKey::Readers { store, secret },
            Keyspace::ReadersSince => TypedKey::ReadersSince,
            Keyspace::Worker => TypedKey::Worker { account, worker: "shop".parse().unwrap() },
            Keyspace::WorkerVersion => {
                let version = WorkerVersionId::from_bytes(two);
                TypedKey::WorkerVersion { account, worker: "shop".parse().unwrap(), version }
            }
            Keyspace::WorkerServing => TypedKey::WorkerServing { account, worker: "shop".parse().unwrap() },
            Keyspace::WorkerUsage => TypedKey::WorkerUsage { account, worker: "shop".parse().unwrap() },
            Keyspace::SecretOwner => TypedKey::SecretOwner { secret },
            Keyspace::ScriptQuota => TypedKey::ScriptQuota { account },
            Keyspace::WorkerLimits => TypedKey::WorkerLimits { account },
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2000,
        failure_persistence: None,
        rng_seed: proptest::test_runner::RngSeed::Fixed(7),
        ..ProptestConfig::default()
    })]

    #[test]
    fn key_bytes_round_trip(key in key()) {
        let bytes = key.encode();
        prop_assert_eq!(bytes.decode(), Ok(key.clone()));
        prop_assert_eq!(bytes.keyspace(), Some(key.keyspace()));
        prop_assert_eq!(bytes.is_propagated(), key.keyspace().is_propagated());
    }

    #[test]
    fn key_encoding_preserves_order(one in key(), other in key()) {
        prop_assert_eq!(one.encode().cmp(&other.encode()), one.cmp(&other));
    }

    #[test]
    fn key_encoding_is_canonical(
        mut bytes in prop::collection::vec(any::<u8>(), 0..80),
        keyspace in prop::sample::select(Keyspace::ALL)
    ) {
        if let Some(first) = bytes.first_mut() {
            *first = keyspace.number();
        }
        let key = Key::from_bytes(Bytes::from(bytes));
        if let Ok(typed) = key.decode() {
            prop_assert_eq!(typed.encode(), key);
        }
    }

    #[test]
    fn decoders_never_panic_on_arbitrary_bytes(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let _ = Command::decode(&bytes);
        let _ = ChangeSet::decode(Bytes::from(bytes.clone()));
        let _ = SecretRecord::decode(&bytes);
        let _ = StoreRecord::decode(&bytes);
        let _ = Key::from_bytes(Bytes::from(bytes)).decode();
    }
}

#[test]
fn truncated_or_padded_command_is_rejected() {
    let fixture = Fixture::new();
    let bytes = fixture.log[0].encode();
    assert_eq!(Command::decode(&bytes).unwrap(), fixture.log[0]);

    for length in 0..bytes.len() {
        assert!(matches!(Command::decode(&bytes[..length]), Err(CommandError::Format(_))), "{length}");
    }

    let mut longer = bytes.to_vec();
    longer.push(0);
    assert!(Command::decode(&longer).is_err());
}

#[test]
fn decode_error_names_the_unsupported_header_field() {
    let fixture = Fixture::new();
    let bytes = fixture.command(Principal::System, None, CommandBody::Tick).encode();
    let with = |offset: usize, byte: u8| {
        let mut bytes = bytes.to_vec();
        bytes[offset] = byte;
        Command::decode(&bytes).unwrap_err()
    };

    assert_eq!(with(4, 99), CommandError::Level { got: FeatureLevel::new(99) });
    assert_eq!(with(6, 200), CommandError::Kind { number: 200 });
    assert_eq!(
        with(6, 30).to_string(),
        format!("a command of {} bytes is corrupt: the header is step, but the body is tick", bytes.len())
    );
    assert_eq!(
        with(0, 3).to_string(),
        "a command has format 3, but this build supports up to 2; a newer Cinnabar wrote it"
    );
    assert_eq!(
        with(4, 99).to_string(),
        format!(
            "the log has a command of feature level 99, but this node supports only up to {}: upgrade this node",
            state::FEATURE_LEVEL_MAX
        )
    );
}

#[test]
fn oversized_command_is_rejected() {
    let bytes = vec![1; state::limits::CHANGE_SET_BYTES_MAX + 1];
    assert!(matches!(Command::decode(&bytes), Err(CommandError::TooLarge { .. })));
}

#[test]
fn command_display_prints_only_kind_and_length() {
    let fixture = Fixture::new();
    let command = &fixture.log[0];
    assert_eq!(command.to_string(), format!("init-cluster ({} bytes)", command.encode().len()));

    let debug = format!("{command:?}{:?}", command.body);
    assert!(!debug.contains("114, 111, 111, 116"), "the hash of the token: {debug}");
    assert!(debug.contains("init-cluster") || debug.contains("InitCluster"));
}

#[test]
fn keys_of_any_length_sort_by_bytes() {
    let keys: Vec<Key> = (0..200_usize).map(|length| Key::from_bytes(vec![7; length])).collect();
    for (length, key) in keys.iter().enumerate() {
        assert_eq!(key.as_bytes(), vec![7; length]);
        assert_eq!(key.clone(), *key);
    }

    assert!(keys.is_sorted(), "a prefix comes first, wherever the bytes lie");
    assert!(Key::from_bytes([7; 60]) < Key::from_bytes([8; 5]) && Key::from_bytes([6; 5]) < Key::from_bytes([7; 60]));
}

#[test]
fn change_set_round_trips_without_copying() {
    let fixture = Fixture::new();
    let set = &fixture.sets[0];
    let read = ChangeSet::decode(set.encoded().clone()).unwrap();
    assert_eq!(&read, set.as_ref());

    let start = set.encoded().as_ptr() as usize;
    let end = set.encoded().as_ptr() as usize + set.encoded().len();
    for value in read.changes.iter().filter_map(|change| change.value.as_ref()) {
        assert!((start..end).contains(&(value.as_ptr() as usize)));
    }

    for length in 0..set.encoded().len() {
        assert!(ChangeSet::decode(set.encoded().slice(..length)).is_err(), "{length}");
    }
}

#[test]
fn change_set_decode_error_names_the_corruption() {
    let key = TypedKey::Settings.encode();
    let set = ChangeSet::new(
        ChainId::new(0),
        Position::default(),
        UnixMillis::new(0),
        Hash::ZERO,
        vec![Change { key, value: None }],
    );
    let with = |offset: usize, byte: u8| {
        let mut bytes = set.encoded().to_vec();
        bytes[offset] = byte;
        ChangeSet::decode(bytes.into()).unwrap_err().to_string()
    };

    assert_eq!(with(0, 2), "change set has format 2, but this build supports up to 1; a newer Cinnabar wrote it");
    assert_eq!(with(128, 7), "change set of 129 bytes is corrupt at byte 129: kind of change");
    assert_eq!(with(90, 255), "change set has a number of changes of 16711681, at most 4096 are allowed");
    assert_eq!(with(92, 0), "change set of 129 bytes is corrupt at byte 125: bytes left over");
}

#[test]
fn secret_edit_encoding_is_stable() {
    use state::SecretEdit;
    use types::{Comment, ScopeSet};

    let edits = [
        SecretEdit::SetScopes(ScopeSet::WORKERS.into()),
        SecretEdit::AddScopes(ScopeSet::WORKERS),
        SecretEdit::RemoveScopes(ScopeSet::WORKERS),
        SecretEdit::SetComment(Comment::new("c").unwrap()),
        SecretEdit::SetExpiry(Some(UnixMillis::new(7))),
        SecretEdit::SetRotation(None),
    ];
    assert_eq!(postcard::to_vec(&edits).unwrap(), [0, 1, 1, 1, 2, 1, 3, 1, b'c', 4, 1, 7, 5, 0]);
}
