//! Reads the tables of stores, apps, consumers, members and rules. `docs/access.schema.json` describes the
//! same keys, and a test compares the two.

use std::collections::{BTreeMap, BTreeSet};

use types::{
    ALL_ENVIRONMENTS, BindingName, Scope, SecretName, StoreName, name_store_binding,
    variables::{NameRisk, name_variable},
};
use wire::{defaults, v1};

use super::node::{Fields, Node};
use crate::{
    model::{App, Consumer, Gives, Login, Member, Place, Placed, Roles, Rule, Store},
    names::Target,
    problem::{Line, Problem, find_similar},
};

pub(super) const STORE_KEYS: [&str; 5] = ["roles", "scopes", "domain", "rollout", "rotations"];
pub(super) const CONSUMER_KEYS: [&str; 4] = ["needs", "stores", "bindings", "readers"];
pub(super) const PLACE_KEYS: [&str; 2] = ["project", "environment"];
pub(super) const APP_KEYS: [&str; 1] = ["allow"];
pub(super) const MEMBER_KEYS: [&str; 1] = ["roles"];
pub(super) const RULE_KEYS: [&str; 6] = ["claims", "consumer", "member", "lifetime", "logins_max", "logins_per_minute"];
pub(super) const ROLLOUT_KEYS: [&str; 5] = ["stages", "soak", "failures", "silent_edges", "strict"];
pub(super) const ROTATION_KEYS: [&str; 6] = ["secrets", "every", "overlap", "quiet_period", "window", "deadline"];

/// The roles that can be limited to an account or store.
pub(super) const ROLES: [&str; 8] =
    ["reporter", "reviewer", "auditor", "admin", "deployer", "reader", "rotator", "super-administrator"];

/// As in `cinnabar rotator enable`.
const DEFAULT_OVERLAP_MS: u64 = 60 * 60 * 1000;

pub(super) fn read_store(line: Line, fields: &Fields<'_>) -> Result<Store, Problem> {
    let mut store = Store { line, place: read_place(fields)?, ..Store::default() };

    if let Some(scopes) = fields.get("scopes") {
        let value = scopes.items()?.into_iter().map(Node::name::<Scope>).collect::<Result<_, _>>()?;
        store.scopes = Placed { line: scopes.line, value };
    }
    store.domain = fields.read("domain", |domain| Ok(Placed { line: domain.line, value: domain.name()? }))?;
    store.rollout = fields.read("rollout", read_rollout)?;

    for member in fields.entries("roles")? {
        store.roles.entry(member.key_as_name()?).or_default().extend(read_roles(member, false)?);
    }
    store.roles.retain(|_, roles| !roles.is_empty());

    for rotation in fields.items("rotations")? {
        let (secrets, schedule) = read_rotation(rotation)?;
        if store.rotations.keys().any(|other| !other.is_disjoint(&secrets)) {
            return Err(rotation.problem("a secret can be in only one rotation: merge the two"));
        }
        store.rotations.insert(secrets, Placed { line: rotation.line, value: schedule });
    }
    Ok(store)
}

fn read_place(fields: &Fields<'_>) -> Result<Place, Problem> {
    let is_for_all = fields.read("environment", Node::text)? == Some(ALL_ENVIRONMENTS);
    let environment = if is_for_all { None } else { fields.read("environment", Node::name)? };
    Ok(Place { project: fields.read("project", Node::name)?, environment, is_for_all })
}

fn read_roles(node: Node<'_>, may_name_place: bool) -> Result<Roles, Problem> {
    if node.entries().is_ok() {
        return Err(node.problem("expected a role or a list of roles. A member's name with a dot needs double quotes"));
    }

    let mut roles = Roles::new();
    for item in node.one_or_more()? {
        let text = item.text()?;
        let (role, place) = match text.split_once('@').filter(|_| may_name_place) {
            Some((role, place)) => (role, format!("@{}", read_place_of_role(item, place)?)),
            None => (text, String::new()),
        };
        if !ROLES.contains(&role) {
            return Err(item.problem(match find_similar(role, ROLES) {
                Some(similar) => format!("unknown role: did you mean {similar}?"),
                None if role.contains('@') => "write only the role. Its table says where it applies".to_owned(),
                None => format!("unknown role: use one of {}", ROLES.join(", ")),
            }));
        }
        roles.insert(format!("{role}{place}"), item.line);
    }
    Ok(roles)
}

/// Returns the place in its usual spelling.
fn read_place_of_role(item: Node<'_>, text: &str) -> Result<String, Problem> {
    let grant = v1::TokenGrant::default().with_place(text).map_err(|error| item.problem(error))?;
    for name in [&grant.project, &grant.environment].into_iter().filter(|name| !name.is_empty()) {
        types::ProjectName::new(name.as_str()).map_err(|error| item.problem(error))?;
    }
    Ok(grant.describe_place())
}

fn read_rollout(node: Node<'_>) -> Result<Placed<v1::RolloutPlan>, Problem> {
    let fields = node.fields(&ROLLOUT_KEYS)?;
    let stages = fields.require("stages", "[\"canary=true\", \"10%\"]")?;

    let plan = v1::RolloutPlan {
        stages: stages.items()?.into_iter().map(Node::name).collect::<Result<_, _>>()?,
        soak_ms: fields.read("soak", Node::positive_millis)?.unwrap_or(defaults::SOAK_MS),
        failures: fields.read("failures", |failures| failures.number(1))?.unwrap_or(1),
        silent_edges: fields.read("silent_edges", |edges| edges.number(0))?.unwrap_or(0),
        strict: fields.read("strict", Node::flag)?.unwrap_or(false),
    };
    if plan.stages.is_empty() {
        return Err(stages.problem("a rollout needs a stage: add one, or remove `rollout`"));
    }
    Ok(Placed { line: node.line, value: plan })
}

fn read_rotation(node: Node<'_>) -> Result<(BTreeSet<SecretName>, v1::RotatorSchedule), Problem> {
    let fields = node.fields(&ROTATION_KEYS)?;
    let listed = fields.require("secrets", "[\"DB_USER\", \"DB_PASSWORD\"]")?;
    let secrets: BTreeSet<_> = listed.items()?.into_iter().map(Node::name).collect::<Result<_, _>>()?;
    if secrets.is_empty() {
        return Err(listed.problem("a rotation needs a secret: add its name"));
    }

    let schedule = v1::RotatorSchedule {
        every_ms: fields.require("every", "\"30d\"")?.millis()?,
        overlap_ms: fields.read("overlap", Node::millis)?.unwrap_or(DEFAULT_OVERLAP_MS),
        deadline_ms: fields.read("deadline", Node::millis)?,
        quiet_period_ms: Some(fields.read("quiet_period", Node::positive_millis)?.unwrap_or(0)),
        window: fields.read("window", Node::name)?.unwrap_or_default(),
    };
    Ok((secrets, schedule))
}

pub(super) fn read_app(store: StoreName, fields: &Fields<'_>) -> Result<App, Problem> {
    let mut allowed = BTreeSet::new();
    for item in fields.items("allow")? {
        let name = name_variable(item.name::<SecretName>()?.as_str());
        if NameRisk::of(&name).is_none() {
            return Err(item.problem("`allow` is only for risky names such as NODE_OPTIONS: move this to `needs`"));
        }
        allowed.insert(name);
    }

    Ok(App { store, place: read_place(fields)?, allowed })
}

pub(super) fn read_consumer(line: Line, fields: &Fields<'_>, app: Option<App>) -> Result<Consumer, Problem> {
    let mut consumer = Consumer { line, app, ..Consumer::default() };

    for item in fields.items("stores")? {
        bind_whole_store(&mut consumer, item.line, &item.name()?)?;
    }
    for entry in fields.entries("bindings")? {
        add_binding(&mut consumer, entry.line, entry.key_as_name()?, entry.name()?)?;
    }
    if let Some(own) = consumer.app.as_ref().map(|app| Target::whole(&app.store))
        && consumer.bindings.values().all(|bound| bound.value != own)
    {
        bind_whole_store(&mut consumer, line, &own.store)?;
    }

    for item in fields.items("readers")? {
        consumer.readers.insert(item.name()?, item.line);
    }
    for item in fields.items("needs")? {
        consumer.needs.insert(name_variable(item.name::<SecretName>()?.as_str()), item.line);
    }
    Ok(consumer)
}

fn bind_whole_store(consumer: &mut Consumer, line: Line, store: &StoreName) -> Result<(), Problem> {
    let name = BindingName::new(name_store_binding(store.as_str()));
    let name = name.map_err(|error| Problem::new(line, error.to_string()))?;
    add_binding(consumer, line, name, Target::whole(store))
}

fn add_binding(consumer: &mut Consumer, line: Line, name: BindingName, target: Target) -> Result<(), Problem> {
    match consumer.bindings.insert(name.clone(), Placed { line, value: target.clone() }) {
        Some(other) if other.value != target => {
            let message = format!("the binding {name} is taken by line {}: rename one in `bindings`", other.line);
            Err(Problem::new(line, message))
        }
        _ => Ok(()),
    }
}

pub(super) fn read_member(node: Node<'_>) -> Result<Member, Problem> {
    let roles = node.fields(&MEMBER_KEYS)?.read("roles", |roles| read_roles(roles, true))?.unwrap_or_default();
    Ok(Member { line: node.line, roles })
}

pub(super) fn read_rule(node: Node<'_>) -> Result<Rule, Problem> {
    let fields = node.fields(&RULE_KEYS)?;

    let mut claims = BTreeMap::new();
    for claim in fields.require("claims", "{ repository_id = \"4711\" }")?.entries()? {
        claims.insert(claim.key.to_owned(), claim.scalar()?);
    }

    let gives = match (fields.get("consumer"), fields.get("member")) {
        (Some(consumer), None) => {
            if let Some(option) = ["lifetime", "logins_max", "logins_per_minute"].iter().find_map(|key| fields.get(key))
            {
                return Err(option.problem(format!("`{}` applies only to a rule with `member`: remove it", option.key)));
            }
            Gives::Consumer(consumer.name()?)
        }
        (None, Some(member)) => Gives::Login(Login {
            member: member.name()?,
            lifetime_ms: fields.read("lifetime", Node::positive_millis)?.unwrap_or(0),
            logins_max: fields.read("logins_max", |max| max.number(1))?.unwrap_or(defaults::LOGINS_MAX),
            logins_per_minute: fields
                .read("logins_per_minute", |rate| rate.number(1))?
                .unwrap_or(defaults::LOGINS_PER_MINUTE),
        }),
        _ => return Err(node.problem("a rule needs either `consumer`, to read secrets, or `member`, to log in")),
    };
    Ok(Rule { claims, gives })
}
