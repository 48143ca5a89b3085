//! Sends every kind of command, with every role, at a protected environment. The oracle reads the state, and shares no
//! code with the check in `apply`.

mod generator;

use std::collections::{BTreeMap, BTreeSet};

use state::{
    AppEdit, Command, CommandBody, CommandKind, EnvironmentChange, Grant, GrantScope, MemberRef, Modifier, NewApp,
    NewDek, NewEpoch, NewValue, Permission, Principal, Role, SealedInput, State, StoreWrite, TokenHolder, TypedKey,
    record::{
        BoundTo, ConsumerTokenRecord, EnvironmentRef, IssuerKey, IssuerKeys, IssuerSettings, JoinTokenRecord,
        MemberRecord, NodeRecord, NodeRole, Party, Place, PlanStage, Preset, ProtectionRecord, PublicKey, RolloutPlan,
        WrappedDek,
    },
};
use types::{ConsumerRef, FeatureLevel, KekEpoch, KeyDomain, NodeId, StoreId, UnixMillis, ValueId};

use self::generator::Generator;
use crate::fixture::{Fixture, account, dek, envelope, hash, new_secret, operator, sealed, secret, store, token};

const LEVEL: u32 = 12;
const SEEDS: u64 = 45;
const WEEK_MS: u64 = 7 * 86_400_000;
/// An app in the environment, and a consumer that binds one of that app's secrets.
const PROTECTED: [&str; 2] = ["shop", "api"];

fn consumer(name: &str) -> ConsumerRef {
    ConsumerRef::parse(account("acme"), &format!("worker/{name}")).unwrap()
}

fn member(name: &str) -> MemberRef {
    MemberRef { account: None, name: name.parse().unwrap() }
}

fn find_domain(state: &State, store: StoreId) -> KeyDomain {
    state.domain_for(account("acme"), &state.place_of_store(store).unwrap()).unwrap()
}

fn seal(value_id: ValueId, domain: &KeyDomain) -> SealedInput {
    SealedInput { domain: domain.clone(), ..sealed(value_id, dek(domain.as_str()), 8) }
}

/// Returns the cluster without its protection, and the revisions that commands can name.
fn build_cluster() -> (Fixture, Vec<u64>) {
    let mut fixture = Fixture::bootstrapped_at(LEVEL);
    let acme = account("acme");
    let mut bodies = vec![CommandBody::CreateAccount { account: acme, name: "acme".parse().unwrap() }];

    for name in ["prod", "staging"] {
        let domain: KeyDomain = name.parse().unwrap();
        let envelopes = vec![envelope(1), (state::EnvelopeHolder::Recovery, envelope(1).1)];
        let new_epoch =
            Some(NewEpoch { domain: domain.clone(), epoch: KekEpoch::new(1), commitment: [1; 32], envelopes });
        bodies.push(CommandBody::SetEnvironment(Box::new(EnvironmentChange {
            account: acme,
            name: name.parse().unwrap(),
            domain,
            add_edges: BTreeSet::new(),
            remove_edges: BTreeSet::new(),
            new_epoch,
            envelopes: Vec::new(),
        })));
    }

    let apps = [
        ("shop", "prod", &["DB", "KEY", "GONE"][..]),
        ("stage", "staging", &["TEST"]),
        ("shared", "global", &["SMTP"]),
    ];
    for (name, environment, secrets) in apps {
        let domain: KeyDomain = environment.parse().unwrap();
        let wraps = vec![WrappedDek { domain: domain.clone(), epoch: KekEpoch::new(1), bytes: vec![1; 64] }];
        let edit = match environment {
            "global" => AppEdit::AllEnvironments,
            _ => AppEdit::SetEnvironment(Some(environment.parse().unwrap())),
        };
        bodies.push(CommandBody::CreateApp(Box::new(NewApp {
            consumer: consumer(name),
            store: store(name),
            reuse: false,
            edits: vec![edit],
            secrets: secrets.iter().map(|name| new_secret(name, "store", seal(fixture.value_id(), &domain))).collect(),
            new_dek: Some(NewDek { id: dek(environment), wraps, replaces: None }),
        })));
    }

    let bind = |name: &str, binding: &str, from: &str, target| CommandBody::Bind {
        consumer: consumer(name),
        name: binding.parse().unwrap(),
        store: store(from),
        target,
        replace: false,
    };
    let place = Place { project: None, environment: Some("staging".parse().unwrap()) };
    let settings = IssuerSettings {
        url: "https://ci.example".into(),
        preset: Preset::Generic,
        fetches_keys: true,
        ca_pem: None,
        client_id: None,
        scopes: Vec::new(),
    };
    bodies.extend([
        CommandBody::CreateStoreInPlace { account: acme, store: store("spare"), name: "spare".parse().unwrap(), place },
        CommandBody::CreateConsumer { consumer: consumer("api") },
        CommandBody::CreateConsumer { consumer: consumer("other") },
        bind("api", "DB", "shop", BoundTo::Secret(secret("DB"))),
        bind("shop", "SMTP", "shared", BoundTo::Store(store("shared"))),
        CommandBody::CreateConsumerToken {
            consumer: consumer("shop"),
            token: token("shop-token"),
            hash: hash("shop-token"),
            expires: None,
        },
        CommandBody::DeleteSecrets { account: acme, store: store("shop"), secrets: vec![secret("GONE")], force: true },
        CommandBody::PutIssuer {
            issuer: "ci".parse().unwrap(),
            settings: Box::new(settings),
            published: IssuerKeys {
                keys: vec![IssuerKey { id: "k".into(), public: PublicKey::Es256 { x: "k".into(), y: "k".into() } }],
                endpoints: None,
            },
            replace: false,
        },
    ]);

    let roles = Role::ALL.into_iter().map(|role| (role.name(), role));
    for (name, role) in roles.chain([("ana", Role::Admin), ("ben", Role::Admin)]) {
        bodies.push(CommandBody::CreateMember {
            member: member(name),
            grants: vec![Grant { role, scope: GrantScope::Cluster }],
        });
        bodies.push(CommandBody::CreateToken {
            token: token(&name[..name.len().min(16)]),
            hash: hash(&name[..name.len().min(16)]),
            holder: TokenHolder::Member(member(name)),
            permission: Permission::Edit,
            reach: Vec::new(),
            expires: None,
        });
    }

    // DB has an old version, and KEY is in a rollout.
    let plan = RolloutPlan {
        stages: vec![PlanStage::Share { percent: 50 }],
        soak_ms: 60_000,
        failures: 1,
        silent_edges: 0,
        is_strict: false,
    };
    for (name, plan) in [("DB", None), ("KEY", Some(plan))] {
        let value = seal(fixture.value_id(), &"prod".parse().unwrap());
        bodies.push(CommandBody::WriteSecrets(StoreWrite {
            account: acme,
            store: store("shop"),
            values: vec![NewValue {
                secret: secret(name),
                value,
                same_as: None,
                expect: None,
                scopes: None,
                comment: None,
            }],
            create: Vec::new(),
            delete: Vec::new(),
            force: false,
            new_dek: None,
            plan,
        }));
    }

    let mut revisions = Vec::new();
    for body in bodies {
        let command = Command { level: FeatureLevel::new(LEVEL), ..fixture.command(operator("root"), None, body) };
        let reply =
            fixture.apply_command(&command).result.unwrap_or_else(|error| panic!("{:?}: {error}", command.body));
        revisions.push(reply.position.revision.get());
    }
    (fixture, revisions.split_off(revisions.len() - 2))
}

fn protect(fixture: &mut Fixture) {
    let approvers = ["ana", "ben"].map(|name| (Party::Member(member(name)), name.to_owned())).into();
    let environment = EnvironmentRef { account: account("acme"), name: "prod".parse().unwrap() };
    let protection = Some(ProtectionRecord { approvers, ..Default::default() });
    fixture.root(CommandBody::Protect { environment, protection }).result.unwrap();
}

#[derive(Debug, Default)]
struct Observation {
    /// What must stay as it is.
    fixed: BTreeSet<String>,
    /// The candidates, and the ways to read or to approve, each with its number. They may end, but not grow.
    openings: BTreeMap<String, usize>,
}

impl Observation {
    fn of(state: &State, now: u64) -> Self {
        let mut seen = Self::default();
        seen.fixed.insert(format!("{:?}", state.list_protections().unwrap()));
        seen.fixed.insert(format!("{:?}", state.place_of_store(store("shop")).unwrap()));
        for (key, content) in state.records() {
            seen.note(state, &key.decode().unwrap(), &content, now);
        }
        seen
    }

    fn open(&mut self, what: String) {
        *self.openings.entry(what).or_default() += 1;
    }

    fn note(&mut self, state: &State, key: &TypedKey, bytes: &[u8], now: u64) {
        let is_protected = |consumer: &ConsumerRef| PROTECTED.contains(&consumer.name.as_str());
        let mentions = |name: &str| bytes.windows(name.len()).any(|window| window == name.as_bytes());
        let lasts = |expires: Option<UnixMillis>| expires.is_none_or(|expires| expires.get() > now + WEEK_MS);

        let is_opening = match key {
            TypedKey::Consumer { consumer } => {
                for variable in state.variables(consumer).unwrap() {
                    let state::BoundSecret { id, record, .. } = &variable.source.secret;
                    if is_protected(consumer) || record.store == store("shop") {
                        let (name, status) = (&variable.name, variable.status);
                        self.fixed.insert(format!("{consumer} gets {name} {status:?} {id} {}", record.current));
                        record
                            .candidate
                            .into_iter()
                            .for_each(|version| self.open(format!("{consumer} tries {name} {version}")));
                    }
                }
                false
            }
            TypedKey::ConsumerToken { .. } => {
                let token = ConsumerTokenRecord::decode(bytes).unwrap();
                // A roll leaves the old token a short time, so only the lasting tokens of `shop` are counted.
                if is_protected(&token.consumer) && (lasts(token.expires) || token.consumer != consumer("shop")) {
                    self.open(format!("a token of {}", token.consumer));
                }
                false
            }
            TypedKey::Member { member } => {
                for Grant { role, scope } in MemberRecord::decode(bytes).unwrap().grants {
                    let reaches = match &scope {
                        GrantScope::Store(_, granted) => *granted == store("shop"),
                        GrantScope::Place(_, place) => {
                            place.environment.as_ref().is_none_or(|name| name.as_str() == "prod")
                        }
                        GrantScope::Cluster | GrantScope::Account(_) => true,
                    };
                    if role == Role::Reader && reaches {
                        self.open(format!("{member:?} reads {scope:?}"));
                    }
                }
                false
            }
            TypedKey::TokenTerms { .. } => bytes.windows(4).any(|window| window == b"\x03ana"),
            TypedKey::ReadGrant { consumer, .. } => is_protected(consumer),
            TypedKey::Rule { .. } => ["shop", "api", "prod", "reader"].into_iter().any(mentions),
            TypedKey::NodeDomains { .. } | TypedKey::JoinTokenDomains { .. } => mentions("prod"),
            TypedKey::JoinToken { .. } => JoinTokenRecord::decode(bytes).unwrap().role == NodeRole::Control,
            TypedKey::Node { .. } => NodeRecord::decode(bytes).unwrap().role == NodeRole::Control,
            TypedKey::Plain { secret: id } => ["DB", "KEY", "GONE"].map(secret).contains(id),
            _ => false,
        };
        if is_opening {
            self.open(format!("{key:?}"));
        }
    }

    fn find_violation(&self, after: &Self) -> Option<String> {
        let grown = after.openings.iter().filter(|(what, count)| self.openings.get(*what) < Some(count));
        self.fixed.symmetric_difference(&after.fixed).chain(grown.map(|(what, _)| what)).next().cloned()
    }
}

/// Applies a command, and the jobs that it starts. Returns false if it was rejected.
fn apply(state: &mut State, mut command: Command) -> bool {
    let next = |state: &State| state.applied_index().next().unwrap();
    if state.apply(next(state), &command).unwrap().result.is_err() {
        return false;
    }
    command.principal = Principal::Node { node: NodeId::new(1) };
    command.modifiers.clear();
    for _ in 0..10 {
        let Some(job) = state.next_job() else { break };
        command.body = CommandBody::Step { job };
        state.apply(next(state), &command).unwrap();
    }
    true
}

#[derive(Default)]
struct Walks {
    sent: BTreeSet<&'static str>,
    /// One violation for each kind of command.
    violations: BTreeMap<&'static str, String>,
}

/// Sends each kind with the seed's role, and with all rights. A command that breaks nothing stays applied, so later ones build on it.
fn walk(fixture: &Fixture, revisions: &[u64]) -> Walks {
    let mut walks = Walks::default();
    let callers = Role::ALL.map(|role| operator(&role.name()[..role.name().len().min(16)]));

    for seed in 0..std::env::var("CINNABAR_SEEDS").map_or(SEEDS, |count| count.parse().unwrap()) {
        let mut generator = Generator::new(seed, fixture.clock, revisions.to_vec());
        let mut state = fixture.state.clone();
        let mut before = Observation::of(&state, fixture.clock);
        let kinds = CommandKind::ALL.len() as u32;

        for variant in (0..kinds).map(|step| (step + seed as u32 * 37) % kinds) {
            for caller in [callers[seed as usize % callers.len()]].into_iter().chain([operator("root"); 4]) {
                let Some(mut body) = generator.make::<CommandBody>(Some(variant)) else { continue };
                if let Some(carried) = body.values_mut() {
                    let domain = find_domain(&state, carried.store);
                    *carried.new_dek = None;
                    carried
                        .values
                        .into_iter()
                        .for_each(|carried| *carried.value = seal(carried.value.value_id, &domain));
                }
                let has_modifier = generator.pick(&[true, false, false]);
                let modifiers = generator
                    .make::<Modifier>(None)
                    .filter(|modifier| has_modifier && *modifier != Modifier::Restoring);
                let modifiers = Vec::from_iter(modifiers);

                let kind = body.kind().name();
                walks.sent.insert(kind);
                let command =
                    Command { level: FeatureLevel::new(LEVEL), modifiers, ..fixture.command(caller, None, body) };
                let mut changed = state.clone();
                if !apply(&mut changed, command) {
                    continue;
                }

                let after = Observation::of(&changed, fixture.clock);
                match before.find_violation(&after) {
                    Some(what) => drop(walks.violations.entry(kind).or_insert_with(|| format!("seed {seed}: {what}"))),
                    None => (state, before) = (changed, after),
                }
            }
        }
    }
    walks
}

#[test]
fn no_command_of_any_role_gets_past_the_protection() {
    let (mut fixture, revisions) = build_cluster();
    protect(&mut fixture);

    let walks = walk(&fixture, &revisions);
    assert_eq!(walks.violations, BTreeMap::new());

    // These two kinds appear only in the audit log, and have no body.
    let unsent = CommandKind::ALL.iter().filter(|kind| !walks.sent.contains(kind.name()));
    assert_eq!(Vec::from_iter(unsent), [&CommandKind::BeginGeneration, &CommandKind::SetVariables]);
}

/// Shows that the generator makes commands that work, and that the oracle notices them.
#[test]
fn the_same_commands_change_an_unprotected_environment() {
    let (fixture, revisions) = build_cluster();
    let found = walk(&fixture, &revisions).violations;

    let expected = "bind change-app change-secret change-store create-consumer-token create-join-token
        create-join-token-for-domains create-member create-read-grant create-secrets create-token delete-app
        delete-consumer delete-secrets delete-store duplicate-secret edit-secret edit-store grant-role move-pointer
        register-node rename-app roll-consumer-token roll-operator-token set-value set-values steer-rollout unbind
        undo-change write-secrets";
    let missing = Vec::from_iter(expected.split_whitespace().filter(|kind| !found.contains_key(kind)));
    assert_eq!(missing, [""; 0], "{:?}", found.keys());
}
