//! Decides which variables a consumer gets. Edges, control nodes and `exec` all call [`resolve`], so they agree.
//!
//! Each secret that a consumer can read is a [`Source`] of one variable. If several have the same name, the first
//! [`Origin`] wins:
//!
//! ```text
//! source            origin         result
//! DB (-> ops/PG)    binding        passed as DB
//! shop/DB           own store      hidden
//! shop/PORT         own store      passed as PORT
//! shared/PORT       shared store   hidden
//! shared/DSN        shared store   conflict: DSN is not passed
//! metrics/DSN       shared store   conflict
//! ```
//!
//! **Invariants**
//! 1. Sources of the same origin have no fixed order. Otherwise one store's writer could replace another store's value.
//!    An app [prefers](Variable::prefer) the shared store that had the name first.
//! 2. A hidden source never takes over from a withheld, denied or conflicting one.
//! 3. Only a secret in an app's own store can use a name that the app has allowed.

mod risk;

use std::collections::{BTreeMap, BTreeSet};

pub use risk::NameRisk;

/// How a consumer reaches a secret, in order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// A binding to this one secret.
    Binding,
    /// The store of the app itself.
    OwnStore,
    /// Any other bound store.
    SharedStore,
}

/// A secret that a consumer can read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source<T> {
    /// The name of the binding if the origin is [`Origin::Binding`], and otherwise the name of the secret.
    pub name: String,
    /// How the consumer reaches the secret.
    pub origin: Origin,
    /// The tag of the secret's value. Tags are random, so two sources have the same one only if they are one secret.
    pub tag: u64,
    /// The caller's own description of the secret.
    pub secret: T,
}

/// Whether a program gets a variable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// The program gets it.
    Passed,
    /// Several secrets have this name, and none takes precedence.
    Conflict,
    /// The name changes how programs run, and is not allowed.
    Withheld(NameRisk),
    /// The secret that takes precedence lacks the consumer's scope.
    Denied,
}

/// All sources of one name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Variable<T> {
    /// The name in the program's environment.
    pub name: String,
    /// Whether the program gets the variable.
    pub status: Status,
    /// The source that takes precedence. In a conflict, this is the first of the competing sources.
    pub source: Source<T>,
    /// The other secrets with the same origin as `source`.
    pub rivals: Vec<Source<T>>,
    /// The secrets with a later origin, and those of the shared stores that are not preferred.
    pub hidden: Vec<Source<T>>,
}

impl<T> Variable<T> {
    /// Returns the source of the value, if the program gets the variable.
    pub fn passed_source(&self) -> Option<&Source<T>> {
        (self.status == Status::Passed).then_some(&self.source)
    }

    /// Returns `source` and its rivals.
    pub fn contenders(&self) -> impl Iterator<Item = &Source<T>> {
        std::iter::once(&self.source).chain(&self.rivals)
    }

    /// Settles a conflict among shared stores for the sources with the lowest rank. Nothing changes if none has a rank.
    pub fn prefer(&mut self, rank: impl Fn(&Source<T>) -> Option<usize>) {
        if self.status != Status::Conflict || self.source.origin != Origin::SharedStore {
            return;
        }
        let Some(best) = self.contenders().filter_map(&rank).min() else { return };
        let is_best = |source: &Source<T>| rank(source) == Some(best);

        if !is_best(&self.source)
            && let Some(preferred) = self.rivals.iter_mut().find(|rival| is_best(rival))
        {
            std::mem::swap(&mut self.source, preferred);
        }
        self.hidden.extend(self.rivals.extract_if(.., |rival| !is_best(rival)));
        if self.rivals.is_empty() {
            self.status = Status::Passed;
        }
    }

    /// Puts a secret that the consumer may not read in front of all sources.
    pub fn deny(&mut self, source: Source<T>) {
        let first = std::mem::replace(&mut self.source, source);
        self.hidden.splice(..0, std::iter::once(first).chain(self.rivals.drain(..)));
        self.status = Status::Denied;
    }

    /// Whether several secrets of the first origin have the name, even if one of them is preferred.
    pub fn is_contested(&self) -> bool {
        match self.status {
            Status::Passed => self.hidden.iter().any(|other| other.origin == self.source.origin),
            Status::Conflict => true,
            Status::Withheld(_) | Status::Denied => false,
        }
    }
}

/// Decides the variables, sorted by name. `allowed` holds the risky names that the app has allowed.
pub fn resolve<T>(sources: impl IntoIterator<Item = Source<T>>, allowed: &BTreeSet<String>) -> Vec<Variable<T>> {
    let mut by_name: BTreeMap<String, Vec<Source<T>>> = BTreeMap::new();
    for source in sources {
        by_name.entry(name_variable(&source.name)).or_default().push(source);
    }
    by_name.into_iter().filter_map(|(name, sources)| resolve_name(name, sources, allowed)).collect()
}

fn resolve_name<T>(name: String, mut sources: Vec<Source<T>>, allowed: &BTreeSet<String>) -> Option<Variable<T>> {
    // A secret that is reachable in several ways counts once, with its best origin.
    sources.sort_by_key(|source| source.origin);
    let mut seen = BTreeSet::new();
    let mut distinct = sources.into_iter().filter(|source| seen.insert(source.tag));

    let source = distinct.next()?;
    let (rivals, hidden): (Vec<_>, Vec<_>) = distinct.partition(|other| other.origin == source.origin);

    let status = match (NameRisk::of(&name), source.origin) {
        (Some(risk), origin) if !is_trusted(risk, origin, allowed.contains(&name)) => Status::Withheld(risk),
        _ if rivals.is_empty() => Status::Passed,
        _ => Status::Conflict,
    };
    Some(Variable { name, status, source, rivals, hidden })
}

fn is_trusted(risk: NameRisk, origin: Origin, is_allowed: bool) -> bool {
    match origin {
        // Whoever made the binding chose its name deliberately.
        Origin::Binding => risk == NameRisk::Setting,
        Origin::OwnStore => is_allowed && risk != NameRisk::Reserved,
        Origin::SharedStore => false,
    }
}

/// Returns the variable's name for a secret or binding. Each character that a shell does not allow becomes `_`.
pub fn name_variable(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect()
}

#[cfg(test)]
mod tests {
    use super::{Origin::*, *};

    /// Each source is a name, an origin and a tag. Returns the only variable's status and the tag of its source.
    fn decide(sources: &[(&str, Origin, u64)], allowed: &[&str]) -> (Status, u64) {
        let sources = sources.iter().map(|&(name, origin, tag)| Source { name: name.into(), origin, tag, secret: () });
        let variables = resolve(sources, &allowed.iter().map(|name| (*name).to_owned()).collect());
        assert_eq!(variables.len(), 1);
        (variables[0].status, variables[0].source.tag)
    }

    #[test]
    fn binding_precedes_own_store_which_precedes_shared_stores() {
        let sources = [("DB", SharedStore, 1), ("DB", SharedStore, 2), ("DB", OwnStore, 3), ("DB", Binding, 4)];
        assert_eq!(decide(&sources, &[]), (Status::Passed, 4));
        assert_eq!(decide(&sources[..3], &[]), (Status::Passed, 3));
        assert_eq!(decide(&sources[..2], &[]).0, Status::Conflict);
    }

    #[test]
    fn two_spellings_of_a_name_conflict() {
        assert_eq!(decide(&[("api-key", OwnStore, 1), ("api_key", OwnStore, 2)], &[]).0, Status::Conflict);
    }

    #[test]
    fn secret_bound_twice_does_not_conflict_with_itself() {
        assert_eq!(decide(&[("DB", SharedStore, 1), ("DB", SharedStore, 1)], &[]), (Status::Passed, 1));
    }

    #[test]
    fn allowed_name_is_passed_only_from_the_own_store() {
        let withheld = Status::Withheld(NameRisk::Runtime);
        for (origin, status) in [(OwnStore, Status::Passed), (SharedStore, withheld), (Binding, withheld)] {
            assert_eq!(decide(&[("NODE_OPTIONS", origin, 1)], &["NODE_OPTIONS"]).0, status, "{origin:?}");
        }
        assert_eq!(decide(&[("NODE-OPTIONS", OwnStore, 1)], &[]).0, withheld);
        assert_eq!(decide(&[("ENV", Binding, 1)], &[]).0, Status::Passed);

        let reserved = decide(&[("CINNABAR_EDGE", OwnStore, 1)], &["CINNABAR_EDGE"]);
        assert_eq!(reserved.0, Status::Withheld(NameRisk::Reserved));
    }

    #[test]
    fn names_are_classified_without_regard_to_case() {
        for (name, risk) in [
            ("PATHOLOGY", None),
            ("NODE_ENV", None),
            ("npm_token", None),
            ("LD_SDK_KEY", None),
            ("AWS_ENDPOINT_URL_S3", Some(NameRisk::Setting)),
            ("COMPOSE_FILE", Some(NameRisk::Setting)),
            ("DOCKER_CONTEXT", Some(NameRisk::Setting)),
            ("STORAGE_OPTS", Some(NameRisk::Setting)),
            ("BUILDAH_RUNTIME", Some(NameRisk::Setting)),
            ("CONTAINERS_CONF", Some(NameRisk::Setting)),
            ("DOCKER_HUB_TOKEN", None),
            ("CONTAINER_PORT", None),
            ("https_proxy", Some(NameRisk::Runtime)),
            ("LD_CLIENT_ID", Some(NameRisk::Runtime)),
            ("LD_PRELOAD", Some(NameRisk::System)),
            ("path", Some(NameRisk::System)),
        ] {
            assert_eq!(NameRisk::of(name), risk, "{name}");
        }
    }
}
