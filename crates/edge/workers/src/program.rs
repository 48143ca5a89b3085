//! A program is everything that one process runs: one version of a worker, and a copy of each worker that it calls.
//!
//! `workerd` connects service bindings only within a process. So if `web` calls `api`, and `api` calls `auth`, there
//! are three programs:
//!
//! ```text
//! auth.1          api.7 -> auth.1          web.3 -> api.7 -> auth.1
//! ```
//!
//! The copies and their bindings are taken from programs that have already started. So if a program fails to start, the
//! cause is known to be its main version or that version's bindings.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use zeroize::Zeroizing;

use crate::plan::VersionPlan;

/// A version of a worker. `workerd` knows it as `WORKER.VERSION`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Service {
    pub(crate) worker: String,
    pub(crate) version: String,
}

/// What a version needs besides its plan: the modules and per-Worker secrets fetched from the edge.
#[derive(Clone, Default)]
pub(crate) struct Contents {
    /// The content of each module, by its hash.
    pub(crate) modules: HashMap<String, Bytes>,
    /// The worker's own secrets, by their names in `env`.
    pub(crate) secrets: HashMap<String, Zeroizing<Vec<u8>>>,
    /// The effective compatibility date. It is earlier than the plan's date if `workerd` does not support that date.
    pub(crate) compatibility_date: String,
}

#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) plan: Arc<VersionPlan>,
    /// The version that each service binding calls, by worker name. Workers that are not running are omitted.
    pub(crate) calls: BTreeMap<String, Service>,
    /// The modules and secrets, cached by the first successful start. A restart therefore works without the edge, and
    /// after the plan has dropped the version.
    pub(crate) contents: Arc<OnceLock<Arc<Contents>>>,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Program {
    /// The version that receives incoming requests. The other members only serve service bindings.
    pub(crate) main: Service,
    pub(crate) members: BTreeMap<Service, Member>,
}

impl Service {
    pub(crate) fn new(worker: &str, version: &str) -> Self {
        Self { worker: worker.to_owned(), version: version.to_owned() }
    }
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.worker, self.version)
    }
}

/// Ignores `contents`, which is determined by `plan`.
impl PartialEq for Member {
    fn eq(&self, other: &Self) -> bool {
        self.plan == other.plan && self.calls == other.calls
    }
}

impl Eq for Member {}

impl Program {
    /// Builds a program from `member` and all versions that it calls transitively, except those that `must_stop`.
    ///
    /// Each version is copied from the program that `find_program` returns for it, or else from its caller's program.
    pub(crate) fn link<'a>(
        main: &Service,
        member: Member,
        find_program: impl Fn(&Service) -> Option<&'a Self>,
        must_stop: impl Fn(&Service, &VersionPlan) -> bool,
    ) -> Self {
        let mut pending: Vec<(Service, Option<&Self>)> =
            member.calls.values().map(|called| (called.clone(), None)).collect();
        let mut members = BTreeMap::from([(main.clone(), member)]);

        while let Some((service, caller_program)) = pending.pop() {
            let source = find_program(&service).or(caller_program);
            let found = source.and_then(|program| program.members.get(&service));
            if let Some(member) = found
                && !members.contains_key(&service)
                && !must_stop(&service, &member.plan)
            {
                pending.extend(member.calls.values().map(|called| (called.clone(), source)));
                members.insert(service, member.clone());
            }
        }

        // Remove bindings to versions that were left out.
        let present: Vec<Service> = members.keys().cloned().collect();
        for member in members.values_mut() {
            member.calls.retain(|_, called| present.contains(called));
        }

        Self { main: main.clone(), members }
    }

    /// Returns this program without the called versions that `must_stop`.
    pub(crate) fn without(&self, must_stop: impl Fn(&Service, &VersionPlan) -> bool) -> Self {
        Self::link(&self.main, self.main_member().clone(), |_| Some(self), must_stop)
    }

    pub(crate) fn main_member(&self) -> &Member {
        &self.members[&self.main]
    }

    pub(crate) fn has_member(&self, predicate: impl Fn(&Service, &VersionPlan) -> bool) -> bool {
        self.members.iter().any(|(service, member)| predicate(service, &member.plan))
    }
}
