//! A state with issuers and rules, shared by the quick and the heavy tests.

use state::{
    AuditEntry, Command, CommandBody, FEATURE_LEVEL_MAX, Grant, GrantScope, Keyspace, MemberRef, NewLogin, Principal,
    Role, RuleMatch, RuleRef, State,
    limits::{LOGINS_MAX, LOGINS_SWEPT_MAX},
    record::{IssuerKeys, IssuerSettings, LoginTerms, Preset, RuleResult},
};
use types::{ConsumerRef, LogIndex, NodeId, UnixMillis};

use crate::fixture::{Fixture, account, hash, init, operator, token};

pub(crate) const LEADER: Principal = Principal::Node { node: NodeId::new(1) };
pub(crate) const LIFETIME_MS: u64 = 900_000;

pub(crate) fn member() -> MemberRef {
    MemberRef { account: None, name: "ci".parse().unwrap() }
}

pub(crate) fn shop() -> ConsumerRef {
    ConsumerRef::parse(account("acme"), "container/shop").unwrap()
}

pub(crate) fn rule_ref(preset: Preset) -> RuleRef {
    RuleRef { issuer: preset.name().parse().unwrap(), name: "main".parse().unwrap() }
}

pub(crate) fn login_result(logins_max: u32, logins_per_minute: u32) -> RuleResult {
    RuleResult::Login(LoginTerms { member: member(), lifetime_ms: LIFETIME_MS, logins_max, logins_per_minute })
}

pub(crate) fn match_rule(state: &State, preset: Preset) -> RuleMatch {
    let rule = rule_ref(preset);
    RuleMatch {
        made: state.rule(&rule).unwrap().unwrap().made,
        rule,
        claims: [("/run_id".to_owned(), "7".to_owned())].into(),
    }
}

pub(crate) fn make_login(state: &State, name: &str) -> CommandBody {
    let matched = match_rule(state, Preset::Github);
    CommandBody::LogIn(Box::new(NewLogin {
        matched,
        member: member(),
        token: token(name),
        hash: hash(name),
        name: name.parse().unwrap(),
    }))
}

impl Fixture {
    /// A cluster with one issuer per preset, a consumer, and a super-administrator member.
    pub(crate) fn with_issuers() -> Self {
        let mut fixture = Self::empty();
        let mut init = init();
        init.settings.feature_level = FEATURE_LEVEL_MAX;
        fixture.apply(Principal::System, None, CommandBody::InitCluster(Box::new(init))).result.unwrap();

        fixture
            .root(CommandBody::CreateAccount { account: account("acme"), name: "acme".parse().unwrap() })
            .result
            .unwrap();
        fixture.root(CommandBody::CreateConsumer { consumer: shop() }).result.unwrap();
        let grants = vec![Grant { role: Role::SuperAdministrator, scope: GrantScope::Cluster }];
        fixture.root(CommandBody::CreateMember { member: member(), grants }).result.unwrap();

        for preset in Preset::ALL {
            let url = format!("https://{}.example", preset.name());
            let settings = Box::new(IssuerSettings {
                url,
                preset,
                fetches_keys: false,
                ca_pem: None,
                client_id: None,
                scopes: Vec::new(),
            });
            let published = IssuerKeys { keys: Vec::new(), endpoints: None };
            fixture
                .root(CommandBody::PutIssuer { issuer: rule_ref(preset).issuer, settings, published, replace: false })
                .result
                .unwrap();
        }
        fixture
    }

    /// Applies a command. Returns the name of the rejection's reason, or `done`.
    pub(crate) fn attempt(&mut self, principal: Principal, body: CommandBody) -> String {
        let applied = self.apply(principal, None, body);
        if let Some(entry) = applied.audit {
            assert_eq!(AuditEntry::decode(&entry.encode()), Ok(entry));
        }
        applied.result.map_or_else(|rejection| rejection.reason().unwrap().0, |_| "done".to_owned())
    }

    pub(crate) fn add_rule(&mut self, preset: Preset, claim: &str, result: RuleResult) -> String {
        let claims = [(claim.to_owned(), "42".to_owned())].into();
        self.attempt(operator("root"), CommandBody::CreateRule { rule: rule_ref(preset), claims, result })
    }

    pub(crate) fn log_in(&mut self, name: &str) -> String {
        let login = make_login(&self.state, name);
        self.attempt(LEADER, login)
    }

    pub(crate) fn knows_login(&self, name: &str) -> bool {
        self.state.operator(hash(name)).unwrap().is_some()
    }
}

pub(crate) fn expire_logins(logins: usize) {
    let mut fixture = Fixture::with_issuers();
    fixture.add_rule(Preset::Github, "/repository_id", login_result(LOGINS_MAX, LOGINS_MAX));

    // The rule's last use outlasts its logins, so record it before taking the baseline.
    let credentials = vec![state::AccessItem::Rule(rule_ref(Preset::Github))];
    fixture.apply_as_node(CommandBody::NoteCredentialUses { credentials });
    let list_records = |state: &State| -> Vec<_> {
        state
            .records()
            .filter(|(key, _)| !matches!(key.keyspace(), Some(Keyspace::Head | Keyspace::AuditHead)))
            .collect()
    };

    let mut state = fixture.state.clone();
    let tick = fixture.command(LEADER, None, CommandBody::Tick);
    let apply = |state: &mut State, ms: u64, body| {
        let index = LogIndex::new(state.applied_index().get() + 1);
        let stamp = UnixMillis::new(fixture.clock + ms);
        state.apply(index, &Command { stamp, body, ..tick.clone() }).unwrap().result.unwrap();
    };

    for number in 0..logins {
        let login = make_login(&state, &format!("job{number}"));
        apply(&mut state, 0, login);
    }
    for _ in 0..logins.div_ceil(LOGINS_SWEPT_MAX) {
        apply(&mut state, LIFETIME_MS, CommandBody::Tick);
    }

    assert_eq!(list_records(&state), list_records(&fixture.state));
    assert_eq!(state.audit_head().unwrap().sequence, fixture.state.audit_head().unwrap().sequence + logins as u64);
}
