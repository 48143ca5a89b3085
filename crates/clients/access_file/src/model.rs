//! One account's access, as a file describes it or as the cluster has it.

use std::collections::{BTreeMap, BTreeSet};

use types::{
    ALL_ENVIRONMENTS, BindingName, ConsumerKind, EnvironmentName, KeyDomain, OWN_SECRETS_STORE, ProjectName, Scope,
    ScopeSet, SecretName, StoreName,
};
use wire::v1;

use crate::{
    names::{ConsumerId, MemberId, ObjectId, Patterns, RuleId, Target},
    problem::Line,
};

#[derive(Clone, Debug)]
pub struct AccessFile {
    /// The file's name in messages.
    pub(crate) name: String,
    pub(crate) account: Placed<String>,
    pub(crate) owns: Patterns,
    /// How the cluster knows the file.
    pub(crate) identity: v1::FileIdentity,
    pub(crate) access: Access,
}

/// A value with the line that declares it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Placed<T> {
    pub(crate) line: Line,
    pub(crate) value: T,
}

impl<T> Placed<T> {
    pub(crate) const fn in_cluster(value: T) -> Self {
        Self { line: 0, value }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Access {
    /// Includes the apps' own stores.
    pub(crate) stores: BTreeMap<StoreName, Store>,
    pub(crate) consumers: BTreeMap<ConsumerId, Consumer>,
    pub(crate) members: BTreeMap<MemberId, Member>,
    pub(crate) rules: BTreeMap<RuleId, Placed<Rule>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) project: Option<ProjectName>,
    pub(crate) environment: Option<EnvironmentName>,
    /// Whether it is said to be for all environments. In the cluster, that needs an account with environments.
    pub(crate) is_for_all: bool,
}

impl Place {
    /// The environment as files and requests name it.
    pub(crate) fn name_environment(&self) -> Option<String> {
        let all = self.is_for_all.then(|| ALL_ENVIRONMENTS.to_owned());
        self.environment.clone().map(String::from).or(all)
    }

    /// Takes the parts that only `other` names. Fails with the name of a part on which they disagree.
    pub(crate) fn merge(&mut self, other: &Self) -> Result<(), &'static str> {
        if self.project.as_ref().zip(other.project.as_ref()).is_some_and(|(own, other)| own != other) {
            return Err("project");
        }
        if self.environment.as_ref().zip(other.environment.as_ref()).is_some_and(|(own, other)| own != other) {
            return Err("environment");
        }

        self.project = self.project.take().or_else(|| other.project.clone());
        self.environment = self.environment.take().or_else(|| other.environment.clone());
        self.is_for_all |= other.is_for_all;
        if self.is_for_all && self.environment.is_some() { Err("environment") } else { Ok(()) }
    }

    pub(crate) fn describe(&self) -> Vec<String> {
        let project = self.project.iter().map(|project| format!("project {project}"));
        project.chain(self.name_environment().map(|environment| format!("environment {environment}"))).collect()
    }
}

/// Role names, each with its line. A member's own roles may have a place, as in `admin@environment=dev`.
pub(crate) type Roles = BTreeMap<String, Line>;

#[derive(Clone, Debug, Default)]
pub(crate) struct Store {
    pub(crate) line: Line,
    /// In a file, the store of an app has the place of that app.
    pub(crate) place: Place,
    pub(crate) scopes: Placed<ScopeSet>,
    /// A file may leave this to the account's default.
    pub(crate) domain: Option<Placed<KeyDomain>>,
    pub(crate) roles: BTreeMap<MemberId, Roles>,
    pub(crate) rollout: Option<Placed<v1::RolloutPlan>>,
    /// By the secrets that rotate together.
    pub(crate) rotations: BTreeMap<BTreeSet<SecretName>, Placed<v1::RotatorSchedule>>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Consumer {
    pub(crate) line: Line,
    pub(crate) app: Option<App>,
    /// Includes an app's binding to its own store.
    pub(crate) bindings: BTreeMap<BindingName, Placed<Target>>,
    /// The members with a read grant that does not expire.
    pub(crate) readers: BTreeMap<MemberId, Line>,
    pub(crate) needs: BTreeMap<String, Line>,
}

#[derive(Clone, Debug)]
pub(crate) struct App {
    pub(crate) store: StoreName,
    pub(crate) place: Place,
    pub(crate) allowed: BTreeSet<String>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Member {
    pub(crate) line: Line,
    /// The roles for the whole account, and for projects and environments.
    pub(crate) roles: Roles,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rule {
    pub(crate) claims: BTreeMap<String, String>,
    pub(crate) gives: Gives,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Gives {
    Consumer(ConsumerId),
    Login(Login),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Login {
    pub(crate) member: MemberId,
    /// 0 leaves the choice to the cluster, whose default depends on the issuer.
    pub(crate) lifetime_ms: u64,
    pub(crate) logins_max: u32,
    pub(crate) logins_per_minute: u32,
}

impl Consumer {
    pub(crate) const fn noun(&self) -> &'static str {
        if self.app.is_some() { "app" } else { "consumer" }
    }

    /// Whether `name` is the binding that every new app gets to its own store. A file need not list it.
    pub(crate) fn is_own_binding(&self, name: &BindingName, target: &Target) -> bool {
        self.app.as_ref().is_some_and(|app| app.store == target.store) && target.has_default_name(name)
    }
}

impl Access {
    /// Lists what a file can own, each with its line.
    pub(crate) fn list_objects(&self) -> impl Iterator<Item = (ObjectId, Line)> {
        let stores = self.stores.iter().map(|(name, store)| (ObjectId::Store(name.clone()), store.line));
        let consumers = self.consumers.iter().map(|(id, consumer)| (ObjectId::Consumer(id.clone()), consumer.line));
        let members = self.members.iter().map(|(id, member)| (ObjectId::Member(id.clone()), member.line));
        consumers.chain(stores).chain(members)
    }

    pub(crate) fn has_object(&self, object: &ObjectId) -> bool {
        match object {
            ObjectId::Store(name) => self.stores.contains_key(name),
            ObjectId::Consumer(id) => self.consumers.contains_key(id),
            ObjectId::Member(id) => self.members.contains_key(id),
        }
    }

    /// Lists the apps whose own store this is. There can be one of each kind.
    pub(crate) fn list_apps_of(&self, store: &StoreName) -> Vec<ConsumerId> {
        let Ok(name) = types::ConsumerName::new(store.as_str()) else { return Vec::new() };
        let candidates = ConsumerKind::all().map(|kind| ConsumerId { name: name.clone(), kind });
        candidates.filter(|id| self.consumers.get(id).is_some_and(|consumer| consumer.app.is_some())).collect()
    }

    /// The scopes of a store for which a file gives none.
    pub(crate) fn default_scopes(&self, store: &StoreName) -> ScopeSet {
        let of_apps = ScopeSet::from_iter(self.list_apps_of(store).iter().map(|app| Scope::of_kind(app.kind)));
        if of_apps.is_empty() { ScopeSet::WORKERS } else { of_apps }
    }
}

impl Patterns {
    pub(crate) fn own_object(&self, object: &ObjectId) -> bool {
        match object {
            ObjectId::Store(name) => self.own_store(name),
            ObjectId::Consumer(id) => self.own_consumer(id),
            ObjectId::Member(id) => self.match_name(id.name.as_str()),
        }
    }

    pub(crate) fn own_store(&self, store: &StoreName) -> bool {
        self.match_name(store.as_str()) && !store.as_str().starts_with(OWN_SECRETS_STORE)
    }

    pub(crate) fn own_consumer(&self, consumer: &ConsumerId) -> bool {
        self.match_name(consumer.name.as_str()) && !consumer.is_worker_version()
    }
}

pub(crate) fn name_scopes(scopes: ScopeSet) -> Vec<String> {
    scopes.iter().map(|scope| scope.name().to_owned()).collect()
}
