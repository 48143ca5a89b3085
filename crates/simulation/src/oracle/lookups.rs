//! Judges the responses of lookups at an edge against the state that the cluster had at the position of the reply.
//!
//! - P3, P6: The value is the one that was current at that position, for a token and a binding that were valid there.
//! - P5: An edge calls something absent, unbound or revoked only if its copy says so. It keeps to the position or the
//!   age that the caller demands, or rejects the lookup. It rejects a lookup for no other reason. The age that it
//!   reports is not younger than the oldest change that it lacks.
//! - P7: A revoked token and a revoked edge serve nothing after the bound in force, one second, and the skew of the
//!   clocks.
//! - P9: An edge serves the candidate of a rollout if, and only if, one of the stages at that position has the edge.

use std::time::Duration;

use lookup::{Age, LookupError};
use state::{
    Propagated, RecordError,
    record::{BindingTarget, ReachedStage},
};
use types::{BindingName, ConsumerRef, NodeId, Position, Scope, SecretId, SecretName, Version};
use wire::{ErrorKind, parse::FreshnessTarget};

use super::{Books, Oracle};
use crate::{clock::elapsed, runtime::lock, shape::STAGED};

/// The skew between clocks that operators are promised.
const SKEW: Duration = Duration::from_secs(2);
/// The time that is allowed on top of a bound.
const MARGIN: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct Ask {
    pub(crate) token: [u8; 32],
    pub(crate) consumer: ConsumerRef,
    pub(crate) binding: BindingName,
    pub(crate) secret: Option<SecretName>,
    pub(crate) freshness: FreshnessTarget,
}

/// The response that the edge's client got.
pub(crate) struct Told {
    pub(crate) outcome: Result<(Vec<u8>, Version, Position, Age), LookupError>,
    /// The position that the edge's readers see. The edge reports its age as `age`.
    pub(crate) shown: Option<Position>,
    pub(crate) age: Age,
    /// True if the edge's disk was made to fail.
    pub(crate) disk_fails: bool,
}

impl Oracle {
    /// Judges a lookup by a client of an edge. Returns whether the client got a value.
    pub(crate) fn looked_up(&self, edge: NodeId, ask: &Ask, told: &Told) -> bool {
        let books = lock(&self.books);
        self.history.count("lookups");
        let judged = match &told.outcome {
            Ok((value, version, position, age)) => {
                self.history.count("lookups answered");
                books.found(edge, ask, told, (value, *version, *position, *age))
            }
            Err(error) => books.rejected(edge, ask, told, error),
        };
        if let Err((promise, what)) = judged {
            let asked = format!("{} {:?} with {:?}", ask.binding, ask.secret, ask.freshness);
            self.history.violated(promise, format_args!("edge {edge} at {:?}, asked for {asked}: {what}", told.shown));
        }
        told.outcome.is_ok()
    }
}

type Judged = Result<(), (&'static str, String)>;

impl Books {
    /// Returns the largest possible difference between the clocks of two nodes.
    fn skew(&self) -> Duration {
        Duration::from_millis(self.skews.1.abs_diff(self.skews.0))
    }

    /// Returns the bound that an age exceeds. A caller's demand counts as exceeded unless it is proven to be kept. The
    /// cluster's bound counts only if it is surely exceeded.
    fn passed_bound(&self, ask: &Ask, age: Age) -> Option<Duration> {
        let demand = ask.freshness.max_age.filter(|bound| !age.within(*bound));
        demand.or(self.offline_max.filter(|bound| !age.may_be_within(*bound)))
    }

    fn found(
        &self,
        edge: NodeId,
        ask: &Ask,
        told: &Told,
        (value, version, position, age): (&[u8], Version, Position, Age),
    ) -> Judged {
        if told.shown != Some(position) {
            return Err(("P3", format!("it answers from {position}")));
        }
        match self.expected(edge, ask, position) {
            Ok((wanted, at)) if (wanted, at) == (value, version) => {}
            Ok((_, at)) if at != version && ask.secret.as_ref().is_some_and(|name| STAGED.contains(&name.as_str())) => {
                return Err(("P9", format!("it answers with version {version}; at its stage, version {at} is right")));
            }
            Ok((_, at)) => {
                return Err(("P3", format!("it answers with version {version}, or other bytes; version {at} is right")));
            }
            Err(kind) => return Err(("P6", format!("it answers with a value; {kind:?} is right"))),
        }
        if self.is_revoked(edge, position) {
            return Err(("P7", "it serves from a state in which it is revoked itself".to_owned()));
        }
        if ask.freshness.min_position.is_some_and(|least| position < least) {
            return Err(("P5", "it answers from before the position that was demanded".to_owned()));
        }
        if let Some(bound) = self.passed_bound(ask, age) {
            return Err(("P5", format!("it answers at an age of {age}, and {bound:?} was the bound")));
        }
        if let Age::Known(age) = age {
            let by_then =
                elapsed().saturating_sub(age).saturating_sub(self.skew()).saturating_sub(Duration::from_millis(2));
            let known = self.acknowledgements.partition_point(|(when, _)| *when <= by_then);
            let due =
                known.checked_sub(1).and_then(|last| self.acknowledgements.get(last)).map(|(_, highest)| *highest);
            if due > Some(position) {
                return Err(("P5", format!("it says that its age is {age:?}, and lacks {due:?}, acknowledged before")));
            }
        }
        self.not_revoked(edge, ask)
    }

    fn not_revoked(&self, edge: NodeId, ask: &Ask) -> Judged {
        let Some(offline_max) = self.offline_max else { return Ok(()) };
        let bound = offline_max + MARGIN + SKEW.max(self.skew());
        let over = |when: Option<&Duration>| when.is_some_and(|when| elapsed() > *when + bound);
        if over(self.revoked_tokens.get(&ask.token)) {
            return Err(("P7", format!("a token serves {bound:?} after its revocation was acknowledged")));
        }
        if over(self.revoked_edges.get(&edge)) {
            return Err(("P7", format!("the edge serves {bound:?} after its revocation was acknowledged")));
        }
        Ok(())
    }

    fn rejected(&self, edge: NodeId, ask: &Ask, told: &Told, error: &LookupError) -> Judged {
        let behind = ask.freshness.min_position > told.shown;
        let was_shown = self.edges.get(&edge).filter(|shown| !shown.lost).and_then(|shown| shown.published);
        let wrong = |what: &str| Err(("P5", format!("{what}: {error}")));
        match error.kind() {
            ErrorKind::NotSynced if told.shown.is_none() && was_shown.is_some() => {
                wrong("it has forgotten what it showed")
            }
            ErrorKind::NotSynced if told.shown.is_none() || behind => Ok(()),
            ErrorKind::NotSynced => wrong("it shows what was asked for"),
            ErrorKind::TooStale => {
                if self.passed_bound(ask, told.age).is_some() {
                    Ok(())
                } else {
                    wrong("no bound was passed")
                }
            }
            ErrorKind::Unavailable if matches!(error, LookupError::NodeRevoked) => {
                if told.shown.is_some_and(|at| self.is_revoked(edge, at)) {
                    Ok(())
                } else {
                    wrong("nobody has revoked it")
                }
            }
            ErrorKind::Unavailable if told.disk_fails => Ok(()),
            kind @ (ErrorKind::Absent | ErrorKind::NotBound | ErrorKind::Revoked | ErrorKind::ScopeNotAllowed) => {
                let Some(at) = told.shown else { return wrong("it has nothing yet, and knows what is not there") };
                if behind {
                    return wrong("it is behind what was demanded, and knows what is not there");
                }
                match self.expected(edge, ask, at) {
                    Err(expected) if expected == kind => Ok(()),
                    Err(expected) => wrong(&format!("{expected:?} is right")),
                    Ok((_, version)) => wrong(&format!("version {version} is there")),
                }
            }
            _ => wrong("there is no reason for this"),
        }
    }

    fn is_revoked(&self, edge: NodeId, at: Position) -> bool {
        self.known(at)
            .is_some_and(|state| state.node(edge).is_ok_and(|node| node.is_some_and(|node| node.revoked.is_some())))
    }

    fn known(&self, at: Position) -> Option<&Propagated> {
        self.chain.get(at.revision.get() as usize).filter(|known| known.position() == at)
    }

    /// Returns the value that a lookup must get from the state at a position, or the kind of its rejection.
    fn expected(&self, edge: NodeId, ask: &Ask, at: Position) -> Result<(&[u8], Version), ErrorKind> {
        let corrupt = |_| ErrorKind::Internal;
        let state = self.known(at).ok_or(ErrorKind::Internal)?;
        let token = state.consumer_by_token(ask.token).map_err(corrupt)?.ok_or(ErrorKind::Revoked)?;
        if token.consumer != ask.consumer {
            return Err(ErrorKind::Internal);
        }
        let binding = state.binding(&ask.consumer, &ask.binding).map_err(corrupt)?.ok_or(ErrorKind::NotBound)?;
        let (secret, named) = match (&binding.target, &ask.secret) {
            (BindingTarget::Secret { store, secret, .. }, None) => {
                (state.secret(*store, *secret).map_err(corrupt)?.map(|record| (*secret, record)), false)
            }
            (BindingTarget::Store { store, .. }, Some(name)) => {
                (state.secret_by_name(*store, name).map_err(corrupt)?, true)
            }
            _ => return Err(ErrorKind::InvalidArgument),
        };
        let (id, secret) = secret.ok_or(ErrorKind::Absent)?;
        if !state.scopes_of(&secret).map_err(corrupt)?.contains(Scope::of_kind(ask.consumer.kind)) {
            return Err(if named { ErrorKind::Absent } else { ErrorKind::ScopeNotAllowed });
        }
        let current = find_candidate(state, id, edge).map_err(corrupt)?.unwrap_or(secret.current);
        let current = secret.version(current).ok_or(ErrorKind::Absent)?;
        let (_, value) = self.values.get(&current.value_id).ok_or(ErrorKind::Internal)?;
        Ok((value, current.version))
    }
}

/// Returns the candidate that an edge must serve. This reads the stages itself, and does not ask the product's rule.
fn find_candidate(state: &Propagated, secret: SecretId, edge: NodeId) -> Result<Option<Version>, RecordError> {
    let (Some(staged), Some(node)) = (state.staged(secret)?, state.node(edge)?) else { return Ok(None) };
    let selection = state.selection(staged.rollout)?.unwrap_or_default();
    let has_edge = |stage: &ReachedStage| match stage {
        ReachedStage::Label { key, value } => node.labels.get(key) == Some(value),
        ReachedStage::Places { last } => staged.reach.place_of(edge) <= *last,
        ReachedStage::Selected => selection.edges.contains_key(&edge),
    };
    Ok((staged.reach.stages.iter().any(has_edge) && !selection.failed.contains(&edge)).then_some(staged.version))
}
