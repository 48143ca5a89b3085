//! Describes records by the properties that matter to an auditor. A record that does not exist has none.

use std::collections::BTreeSet;

use types::{
    AccountId, BindingName, Comment, ConsumerRef, KeyDomain, LogIndex, NodeId, Scope, ScopeSet, SecretId, SecretScopes,
    StoreId, UnixMillis, WorkerName,
};

use super::{access, find_store_name};
use crate::{
    AccessItem, AuditChange, AuditValue, Feature, Grant, GrantScope, Keyspace, MemberRef, Modifier, Prefix, Rights,
    RuleRef, TypedKey,
    apply::{Halt, View, access::ownership},
    audit::fields::{AuditField, EXPIRES, NODE_ROLE, ObjectKind, name_binding},
    key,
    limits::VERSIONS_MAX,
    record::{BindingTarget, DomainSet, NodeRole, RuleResult, SecretSummary, StoreOptions, StoreRecord, Urgency},
    state::own_account,
};

pub(super) const DESCRIBED_KEYSPACES: [Keyspace; 37] = [
    Keyspace::Protection,
    Keyspace::FormerName,
    Keyspace::Store,
    Keyspace::Secret,
    Keyspace::Reminder,
    Keyspace::Rotator,
    Keyspace::StoreScopes,
    Keyspace::StoreDomain,
    Keyspace::Binding,
    Keyspace::App,
    Keyspace::OperatorToken,
    Keyspace::ConsumerToken,
    Keyspace::JoinToken,
    Keyspace::ReadGrant,
    Keyspace::Member,
    Keyspace::Rule,
    Keyspace::Issuer,
    Keyspace::OtherUrls,
    Keyspace::IssuerOptions,
    Keyspace::Quota,
    Keyspace::Limits,
    Keyspace::WorkerLimits,
    Keyspace::Worker,
    Keyspace::Node,
    Keyspace::Settings,
    Keyspace::KeySettings,
    Keyspace::ClusterName,
    Keyspace::JsonObject,
    Keyspace::VaultMounts,
    Keyspace::VersionLimit,
    Keyspace::StorageLimits,
    Keyspace::ClusterBytesMax,
    Keyspace::Listing,
    Keyspace::StorePlace,
    Keyspace::Environment,
    Keyspace::NodeDomains,
    Keyspace::JoinTokenDomains,
];

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Property {
    scope: GrantScope,
    secret: Option<SecretId>,
    object: String,
    field: &'static str,
    pub(super) value: AuditValue,
    unlogged: Option<Unlogged>,
}

/// What is compared, but never logged.
#[derive(Clone, PartialEq, Eq)]
enum Unlogged {
    /// People paste secrets into comments, and the log cannot be edited.
    Comment(Comment),
    /// Other claims give a rule's access to other people.
    RuleEdition(LogIndex),
}

impl Property {
    /// Whether `old` is an earlier value of this property, which the same auditors may see.
    pub(super) fn replaces(&self, old: &Self) -> bool {
        self.field == old.field && self.scope == old.scope && self.secret == old.secret
    }

    pub(super) fn in_scope(self, scope: GrantScope) -> Self {
        Self { scope, ..self }
    }

    pub(super) fn given_by_rule(self, made: LogIndex) -> Self {
        Self { unlogged: Some(Unlogged::RuleEdition(made)), ..self }
    }

    pub(super) fn into_addition(self) -> AuditChange {
        let Self { scope, secret, object, field, value, .. } = self;
        AuditChange { scope, secret, object, field: field.to_owned(), before: None, after: Some(value) }
    }
}

/// Builds the properties of one object.
pub(super) struct Object {
    pub(super) scope: GrantScope,
    pub(super) name: String,
}

impl Object {
    fn property(&self, field: &'static str, value: AuditValue) -> Property {
        Property { scope: self.scope.clone(), secret: None, object: self.name.clone(), field, value, unlogged: None }
    }

    pub(super) fn text(&self, field: &'static str, value: impl ToString) -> Property {
        self.property(field, AuditValue::Text(value.to_string()))
    }

    /// Leaves out the numbers that are not set.
    fn numbers(&self, fields: &[(&'static str, Option<u64>)]) -> Vec<Property> {
        fields.iter().filter_map(|(field, value)| Some(self.text(field, (*value)?))).collect()
    }

    fn expiry(&self, expires: Option<UnixMillis>) -> Property {
        self.property(EXPIRES, expires.map_or_else(|| AuditValue::Text("never".to_owned()), AuditValue::Time))
    }

    /// Each role is visible to the auditors of the account or store that it applies to.
    fn roles(&self, view: &View<'_>, grants: &[Grant]) -> Result<Vec<Property>, Halt> {
        grants
            .iter()
            .map(|grant| {
                Ok(self.text(AuditField::ROLE.name, view.state.name_grant(grant)?).in_scope(grant.scope.clone()))
            })
            .collect()
    }
}

pub(super) type Properties = Result<Vec<Property>, Halt>;

pub(super) fn describe_record(view: &View<'_>, key: &TypedKey) -> Properties {
    match key.clone() {
        TypedKey::Secret { store, secret } => describe_secret(
            view,
            secret,
            view.read(key::Secret { store, secret })?.map(SecretSummary::from).as_ref(),
            true,
        ),
        TypedKey::Reminder { store, secret } => describe_reminder(view, store, secret),
        TypedKey::JsonObject { store, secret } => describe_json_mark(view, store, secret),
        TypedKey::VaultMounts { account } => describe_vault_mounts(view, account),
        TypedKey::Rotator { store, secret } => describe_rotator(view, store, secret),
        TypedKey::Store { store } => describe_store_options(view, store),
        TypedKey::StoreScopes { store } => {
            let scopes = view.read(key::StoreScopes { store })?.unwrap_or(ScopeSet::WORKERS);
            describe_store(view, store, AuditField::STORE_SCOPES.name, join_scopes(scopes))
        }
        TypedKey::StoreDomain { store } => {
            let domain = view.read(key::StoreDomain { store })?.unwrap_or_else(KeyDomain::global);
            describe_store(view, store, "key_domain", domain.into())
        }
        TypedKey::VersionLimit { store } => {
            let versions = view.read(key::VersionLimit { store })?.unwrap_or(VERSIONS_MAX as u64);
            describe_store(view, store, AuditField::STORE_VERSIONS.name, versions.to_string())
        }
        TypedKey::Binding { consumer, name } => describe_binding(view, consumer, name),
        TypedKey::App { consumer } => describe_app(view, consumer),
        TypedKey::OperatorToken { hash } => describe_operator_token(view, hash),
        TypedKey::ConsumerToken { hash } => describe_consumer_token(view, hash),
        TypedKey::JoinToken { hash } => describe_join_token(view, hash),
        TypedKey::ReadGrant { consumer, member } => describe_read_grant(view, consumer, member),
        TypedKey::Member { member } => describe_member(view, member),
        TypedKey::FormerName { consumer } => {
            let object =
                Object { scope: GrantScope::Account(consumer.account), name: ObjectKind::App.name_object(&consumer) };
            let present = view.read(key::FormerName { consumer })?;
            Ok(Vec::from_iter(present.map(|name| object.text(AuditField::RENAMED_TO.name, name))))
        }
        TypedKey::StorePlace { store } => describe_place(view, store),
        TypedKey::Environment { account, name } => {
            let domain = view.read(key::Environment { account, name: name.clone() })?;
            let object =
                Object { scope: GrantScope::Account(account), name: ObjectKind::Environment.name_object(name) };
            Ok(Vec::from_iter(domain.map(|domain| object.text("key_domain", domain))))
        }
        TypedKey::Protection { account, name } => {
            let protection = view.read(key::Protection { account, name: name.clone() })?.unwrap_or_default();
            let object =
                Object { scope: GrantScope::Account(account), name: ObjectKind::Environment.name_object(name) };
            let parties = [
                ("approver", protection.approvers),
                ("rotator", protection.rotators),
                ("pipeline", protection.pipelines),
            ];
            let names =
                parties.into_iter().flat_map(|(field, named)| named.into_values().map(move |name| (field, name)));
            Ok(names.map(|(field, name)| object.text(field, name)).collect())
        }
        TypedKey::NodeDomains { node } => {
            let Some(record) = view.read(key::Node { node })? else { return Ok(Vec::new()) };
            let name = ObjectKind::Node.name_object(record.name);
            describe_environments(view, name, view.read(key::NodeDomains { node })?.unwrap_or_default())
        }
        TypedKey::JoinTokenDomains { token } => {
            let domains = view.read(key::JoinTokenDomains { token })?.unwrap_or_default();
            describe_environments(view, format!("join-token {token}"), domains)
        }
        TypedKey::Rule { rule } => describe_rule(view, rule),
        TypedKey::Issuer { issuer } => access::describe_issuer(view, issuer),
        TypedKey::OtherUrls { issuer } => access::describe_other_urls(view, issuer),
        TypedKey::IssuerOptions { issuer } => access::describe_issuer_options(view, issuer),
        TypedKey::Listing { account, object } => describe_listing(view, account, object),
        TypedKey::Worker { account, worker } => describe_worker(view, account, worker),
        TypedKey::Node { node } => describe_node(view, node),
        _ => describe_settings(view, key),
    }
}

fn name_secret(view: &View<'_>, record: &SecretSummary) -> Result<Object, Halt> {
    let name = [ObjectKind::Secret.prefix(), &find_store_name(view, record.store)?, "/", record.name.as_str()].concat();
    Ok(Object { scope: GrantScope::Store(record.account, record.store), name })
}

pub(super) fn describe_secret(
    view: &View<'_>,
    secret: SecretId,
    record: Option<&SecretSummary>,
    with_scopes: bool,
) -> Properties {
    let Some(record) = record.filter(|record| !record.deleting) else { return Ok(Vec::new()) };
    let object = name_secret(view, record)?;

    let mut properties = vec![object.text(AuditField::VERSION.name, record.current.get())];
    if with_scopes {
        let scopes = view.scopes_in(record.store, record.scopes)?;
        let origin = if record.scopes == SecretScopes::from(scopes) { "" } else { " (inherited)" };
        properties.push(object.property(AuditField::SCOPES.name, AuditValue::Text(join_scopes(scopes) + origin)));
    }
    properties.extend(record.candidate.map(|candidate| object.text(AuditField::CANDIDATE.name, candidate.get())));

    // Only the view after the command has its modifiers. The field's name is part of the value, so it is not logged.
    for modifier in view.modifiers {
        if let Modifier::MergedFrom(base) = modifier
            && view.supports(Feature::AuditedAccess)?
        {
            properties.push(object.text("one_field_changed_from_version", base.get()));
        }
    }
    if view.has(key::PlanExempt { secret }) {
        properties.push(object.text("ignores_default_plan", true));
    }
    if !record.comment.as_str().is_empty() {
        let length = object.text(AuditField::COMMENT.name, format!("{} bytes", record.comment.as_str().len()));
        properties.push(Property { unlogged: Some(Unlogged::Comment(record.comment.clone())), ..length });
    }
    Ok(properties)
}

fn describe_json_mark(view: &View<'_>, store: StoreId, secret: SecretId) -> Properties {
    match view.live_secret(store, secret)? {
        Some(record) if view.has(key::JsonObject { store, secret }) => {
            Ok(vec![name_secret(view, &record.into())?.text("json_object", true)])
        }
        _ => Ok(Vec::new()),
    }
}

fn describe_vault_mounts(view: &View<'_>, account: AccountId) -> Properties {
    let mounts = view.read(key::VaultMounts { account })?.unwrap_or_default().mounts;
    let describe = |(path, version)| {
        Object { scope: GrantScope::Account(account), name: format!("vault-mount {path}") }.text("kv_version", version)
    };
    Ok(mounts.into_iter().map(describe).collect())
}

fn describe_reminder(view: &View<'_>, store: StoreId, secret: SecretId) -> Properties {
    let Some(record) = view.live_secret(store, secret)? else { return Ok(Vec::new()) };
    let Some(reminder) = view.read(key::Reminder { store, secret })?.map(|record| record.reminder) else {
        return Ok(Vec::new());
    };

    let object = name_secret(view, &record.into())?;
    let mut properties = object.numbers(&[("rotate_every_ms", reminder.rotate_every_ms)]);
    properties.extend(reminder.expires.map(|expires| object.expiry(Some(expires))));
    Ok(properties)
}

/// A repair skips the store's rollout plan, so the request for one must be audited.
fn describe_rotator(view: &View<'_>, store: StoreId, secret: SecretId) -> Properties {
    let requested = view.read(key::Rotator { store, secret })?.and_then(|rotator| rotator.requested);
    Ok(match (view.live_secret(store, secret)?, requested) {
        (Some(record), Some(Urgency::Repair)) => vec![name_secret(view, &record.into())?.text("repair", "requested")],
        _ => Vec::new(),
    })
}

fn describe_store(view: &View<'_>, store: StoreId, field: &'static str, value: String) -> Properties {
    let Some(record) = view.read(key::Store { store })? else { return Ok(Vec::new()) };
    Ok(vec![name_store(store, &record).text(field, value)])
}

fn describe_place(view: &View<'_>, store: StoreId) -> Properties {
    let Some(record) = view.read(key::Store { store })? else { return Ok(Vec::new()) };
    let object = name_store(store, &record);
    let place = view.read(key::StorePlace { store })?.unwrap_or_default();

    let project = place.project.map(|project| object.text(AuditField::STORE_PROJECT.name, project));
    let environment = place.environment.map(|name| object.text(AuditField::STORE_ENVIRONMENT.name, name));
    Ok(project.into_iter().chain(environment).collect())
}

/// Describes the environments among the key domains of an edge or join token. Each is in its account's scope.
fn describe_environments(view: &View<'_>, name: String, domains: DomainSet) -> Properties {
    let object = Object { scope: GrantScope::Cluster, name };
    let created = view.list_writes(Keyspace::Environment).filter_map(|(key, _)| key.decode().ok());
    let all = Prefix::keyspace(Keyspace::Environment);

    let mut properties = Vec::new();
    for key in BTreeSet::from_iter(view.state.keys(&all).chain(created)) {
        if let TypedKey::Environment { account, name } = key
            && view.read(key::Environment { account, name: name.clone() })?.is_some_and(|own| domains.contains(&own))
        {
            properties
                .push(object.text(AuditField::NODE_ENVIRONMENT.name, name).in_scope(GrantScope::Account(account)));
        }
    }
    Ok(properties)
}

fn describe_member(view: &View<'_>, member: MemberRef) -> Properties {
    let object = Object { scope: member.home(), name: ObjectKind::Member.name_object(&member.name) };
    let Some(record) = view.read(key::Member { member })? else { return Ok(Vec::new()) };
    let record = record.at_time(view.time);

    let mut properties = object.roles(view, &record.grants)?;
    for (grant, expires) in record.extras.expiries.unwrap_or_default() {
        properties.push(object.property("role_expires", AuditValue::Time(expires)).in_scope(grant.scope));
    }
    Ok(properties)
}

fn describe_store_options(view: &View<'_>, store: StoreId) -> Properties {
    let Some(record) = view.read(key::Store { store })? else { return Ok(Vec::new()) };
    let object = name_store(store, &record);

    // The pattern has no `..`, so that no option is left out of the audit log by accident.
    let StoreOptions {
        #[cfg(test)]
        probe,
    } = record.options;
    Ok(object.numbers(&[
        #[cfg(test)]
        ("probe", probe),
    ]))
}

fn name_store(store: StoreId, record: &StoreRecord) -> Object {
    Object { scope: GrantScope::Store(record.account, store), name: ObjectKind::Store.name_object(&record.name) }
}

fn describe_binding(view: &View<'_>, consumer: ConsumerRef, name: BindingName) -> Properties {
    let Some(binding) = view.read(key::Binding { consumer: consumer.clone(), name: name.clone() })? else {
        return Ok(Vec::new());
    };
    let object = Object {
        scope: GrantScope::Store(consumer.account, binding.target.store()),
        name: name_binding(&consumer, &name),
    };

    Ok(vec![match binding.target {
        BindingTarget::Store { name, .. } => object.text(AuditField::BINDING_TARGET.name, name),
        BindingTarget::Secret { store, secret, name } => Property {
            secret: Some(secret),
            ..object.text(AuditField::BINDING_TARGET.name, format!("{}/{name}", find_store_name(view, store)?))
        },
    }])
}

fn describe_app(view: &View<'_>, consumer: ConsumerRef) -> Properties {
    let Some(app) = view.read(key::App { consumer: consumer.clone() })? else { return Ok(Vec::new()) };
    let object =
        Object { scope: GrantScope::Store(consumer.account, app.store), name: ObjectKind::App.name_object(&consumer) };

    let mut properties = Vec::from_iter(app.project.map(|project| object.text("project", project)));
    properties.extend(app.environment.map(|environment| object.text("environment", environment)));
    properties.extend(app.allowed.iter().map(|name| object.text(AuditField::ALLOWED_VARIABLE.name, name)));
    for (name, order) in app.extras.store_orders.unwrap_or_default() {
        let Some(original) = order.first() else { continue };
        // The auditor of the app's store may not know the shared stores.
        let property = object.text("original_store", format!("{name} from {}", find_store_name(view, *original)?));
        properties.push(property.in_scope(GrantScope::whole(object.scope.account())));
    }
    Ok(properties)
}

fn describe_operator_token(view: &View<'_>, hash: [u8; 32]) -> Properties {
    // Skip an expired token, which another account's command may evict to make room.
    let record = view
        .read(key::OperatorToken { hash })?
        .filter(|record| record.expires.is_none_or(|expires| view.time < expires));
    let Some(record) = record else { return Ok(Vec::new()) };
    let token = record.token_id;
    let terms = view.read(key::TokenTerms { token })?;
    let member = terms.as_ref().and_then(|terms| terms.member.clone());
    let object = Object {
        scope: GrantScope::whole(own_account(&record.grants, member.as_ref())),
        name: ObjectKind::Token.name_object(format_args!("{} {token}", record.name)),
    };

    let joined = view.read(key::JoinedRules { token })?.unwrap_or_default();
    let members: Vec<_> = member.into_iter().chain(joined.rules.into_iter().map(|(_, member)| member)).collect();
    let mut grants = record.grants;
    for member in &members {
        grants.extend(read_roles(view, member.clone())?);
    }
    grants.sort_unstable();
    grants.dedup();
    if let Some(terms) = terms {
        grants = Rights::new(terms.permission, grants, &terms.reach, view).grants().to_vec();
    }

    let mut properties = object.roles(view, &grants)?;
    properties.push(object.expiry(record.expires));
    if view.has(key::UsesReadGrants { token }) {
        properties.push(object.text("uses_read_grants", true));
    }
    if view.has(key::UsesReadGrants { token }) || view.has(key::Login { token }) {
        properties.extend(access::describe_granted_stores(view, &object, &members)?);
    }
    Ok(properties)
}

fn describe_consumer_token(view: &View<'_>, hash: [u8; 32]) -> Properties {
    let Some(record) = view.read(key::ConsumerToken { hash })? else { return Ok(Vec::new()) };
    let object = Object {
        scope: GrantScope::Account(record.consumer.account),
        name: ObjectKind::ConsumerToken.name_object(format_args!("{} {}", record.consumer, record.token_id)),
    };

    let name = ownership::read_name(view, &AccessItem::ConsumerToken(record.consumer.clone(), record.token_id))?;
    let mut properties = Vec::from_iter(name.map(|name| object.text("name", name)));
    properties.push(object.expiry(record.expires));
    properties.extend(access::describe_bound_stores(view, &object, &[record.consumer])?);
    Ok(properties)
}

fn describe_read_grant(view: &View<'_>, consumer: ConsumerRef, member: MemberRef) -> Properties {
    let object = Object {
        scope: GrantScope::Account(consumer.account),
        name: ObjectKind::ReadGrant.name_object(format_args!("{consumer} {}", member.name)),
    };
    let Some(grant) = view.read(key::ReadGrant { consumer: consumer.clone(), member })? else { return Ok(Vec::new()) };

    let mut properties = vec![object.expiry(grant.expires)];
    properties.extend(access::describe_bound_stores(view, &object, &[consumer])?);
    Ok(properties)
}

fn describe_join_token(view: &View<'_>, hash: [u8; 32]) -> Properties {
    let Some(record) = view.read(key::JoinToken { hash })?.filter(|record| record.is_usable(view.time)) else {
        return Ok(Vec::new());
    };
    let object = Object { scope: GrantScope::Cluster, name: format!("join-token {}", record.token_id) };
    Ok(vec![
        object.text(NODE_ROLE, name_node_role(record.role)),
        object.text("uses_left", record.uses_left),
        object.expiry(Some(record.expires)),
    ])
}

fn describe_rule(view: &View<'_>, rule: RuleRef) -> Properties {
    let object = Object { scope: GrantScope::Cluster, name: ObjectKind::Rule.name_object(&rule) };
    let Some(record) = view.read(key::Rule { rule })? else { return Ok(Vec::new()) };

    let mut properties = match &record.result {
        RuleResult::Login(terms) => {
            vec![object.text("member", &terms.member.name), object.text("lifetime_ms", terms.lifetime_ms)]
        }
        RuleResult::Consumer(consumer) => vec![object.text("consumer", consumer)],
        RuleResult::Edge(_) => vec![object.text(NODE_ROLE, "edge")],
    };
    properties.extend(access::describe_rule(view, &object, &record)?);
    Ok(properties)
}

fn describe_listing(view: &View<'_>, account: AccountId, object: [u8; 32]) -> Properties {
    let Some(listing) = view.read(key::Listing { account, object })? else { return Ok(Vec::new()) };
    let object = Object { scope: GrantScope::Account(account), name: format!("listed {}", listing.object) };
    Ok(vec![object.text("file", listing.file.name)])
}

fn describe_worker(view: &View<'_>, account: AccountId, worker: WorkerName) -> Properties {
    let object = Object { scope: GrantScope::Account(account), name: format!("worker {worker}") };
    let Some(record) = view.read(key::Worker { account, worker })? else { return Ok(Vec::new()) };

    let mut properties = vec![object.text("newest_version", record.newest)];
    properties.extend(record.deployed().map(|version| object.text("deployed", version)));
    properties.extend(record.routes.iter().map(|route| object.text("route", route)));
    Ok(properties)
}

fn describe_node(view: &View<'_>, node: NodeId) -> Properties {
    let Some(record) = view.read(key::Node { node })?.filter(|record| record.revoked.is_none()) else {
        return Ok(Vec::new());
    };
    let object = Object { scope: GrantScope::Cluster, name: ObjectKind::Node.name_object(&record.name) };
    Ok(vec![object.text(NODE_ROLE, name_node_role(record.role))])
}

/// Describes the records that hold only numbers. A setting that is absent has its default.
fn describe_settings(view: &View<'_>, key: &TypedKey) -> Properties {
    let settings = |account| Object { scope: GrantScope::whole(account), name: "settings".to_owned() };
    let properties = match *key {
        TypedKey::Quota { account } => view.read(key::Quota { account })?.map(|quota| {
            let object = settings(Some(account));
            vec![
                object.text("secrets", quota.secrets),
                object.text("stores", quota.stores),
                object.text("value_bytes", quota.value_bytes),
            ]
        }),
        TypedKey::Limits { account } => view.read(key::Limits { account })?.map(|limits| {
            settings(account).numbers(&[
                ("tokens", limits.tokens.map(u64::from)),
                ("undelete_window_ms", limits.undelete_window_ms),
                ("undelete_secrets", limits.undelete_secrets.map(u64::from)),
                ("undelete_bytes", limits.undelete_bytes),
            ])
        }),
        TypedKey::StorageLimits { account } => view.read(key::StorageLimits { account })?.map(|limits| {
            settings(account).numbers(&[("bytes", limits.bytes), ("store_versions", limits.store_versions)])
        }),
        TypedKey::ClusterBytesMax => {
            view.read(key::ClusterBytesMax)?.map(|max| vec![settings(None).text("cluster_bytes", max)])
        }
        TypedKey::WorkerLimits { account } => view.read(key::WorkerLimits { account })?.map(|limits| {
            let object = settings(Some(account));
            vec![
                object.text("worker_version_bytes", limits.version_bytes),
                object.text("worker_versions", limits.versions),
            ]
        }),
        TypedKey::KeySettings => view.read(key::KeySettings)?.map(|record| {
            let object = settings(None);
            vec![
                object.text("rotate_kek_every_ms", record.kek_every_ms.unwrap_or(0)),
                object.text("reseal_after_rotation", record.reseal_after_rotation),
            ]
        }),
        TypedKey::ClusterName => {
            view.read(key::ClusterName)?.map(|record| vec![settings(None).text("cluster_name", record.name)])
        }
        TypedKey::Settings => view
            .read(key::Settings)?
            .map(|record| vec![settings(None).text("feature_level", record.feature_level.get())]),
        _ => None,
    };
    Ok(properties.unwrap_or_default())
}

pub(super) fn read_roles(view: &View<'_>, member: MemberRef) -> Result<Vec<Grant>, Halt> {
    Ok(view.read(key::Member { member })?.map(|record| record.at_time(view.time).grants).unwrap_or_default())
}

fn join_scopes(scopes: ScopeSet) -> String {
    if scopes.is_empty() {
        return "none".to_owned();
    }
    Vec::from_iter(scopes.iter().map(Scope::name)).join(",")
}

const fn name_node_role(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Control => "control",
        NodeRole::Edge => "edge",
        NodeRole::Relay => "relay",
    }
}
