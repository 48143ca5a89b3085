//! Checks an edge's lookup responses against the state that the cluster had at the response's position.
//!
//! - P3, P6: The value is the one that was current at that position, for a token and a binding that were valid there.
//! - P5: An edge reports an object as absent, unbound or revoked only if it is so in the replica. It satisfies the
//!   requested position and age or rejects the lookup, and rejects for no other reason. The reported age is at least
//!   that of the oldest missing change.
//! - P7: A revoked token or edge stops working within the configured bound, plus one second and the clock skew. An
//!   edge enforces each revocation that it has verified, even if it could not store it.
//! - P9: An edge serves a rollout's candidate if and only if a stage reached at that position includes the edge.

use std::time::Duration;

use lookup::{Age, LookupError};
use state::{
    Propagated, RecordError,
    record::{BindingTarget, ReachedStage},
};
use types::{BindingName, ConsumerRef, NodeId, Position, Scope, SecretId, SecretName, Version};
use wire::{ErrorKind, parse::FreshnessTarget};

use super::{Model, Oracle};
use crate::{clock::elapsed, runtime::lock, shape::STAGED};

/// The clock skew that the guarantees allow for.
const SKEW: Duration = Duration::from_secs(2);
/// The extra time allowed for a revocation to take effect, on top of the configured bound.
const MARGIN: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct LookupRequest {
    pub(crate) token: [u8; 32],
    pub(crate) consumer: ConsumerRef,
    pub(crate) binding: BindingName,
    pub(crate) secret: Option<SecretName>,
    pub(crate) freshness: FreshnessTarget,
}

/// The result of a successful lookup.
pub(crate) struct ServedValue {
    pub(crate) value: Vec<u8>,
    pub(crate) version: Version,
    pub(crate) position: Position,
    pub(crate) age: Age,
}

/// The response to a lookup, and the edge's condition at that moment.
pub(crate) struct LookupResponse {
    pub(crate) outcome: Result<ServedValue, LookupError>,
    /// The position that the edge has published.
    pub(crate) published: Option<Position>,
    /// A later position that the edge has verified but could not store.
    pub(crate) unstored: Option<Position>,
    pub(crate) age: Age,
    /// Whether a disk fault was active.
    pub(crate) disk_fails: bool,
}

impl Oracle {
    /// Checks a lookup at an edge. Returns true if the client received a value.
    pub(crate) fn check_lookup(&self, edge: NodeId, request: &LookupRequest, response: &LookupResponse) -> bool {
        let model = lock(&self.model);
        self.history.count("lookups");

        let verdict = match &response.outcome {
            Ok(served) => {
                self.history.count("lookups answered");
                model.check_value(edge, request, response, served)
            }
            Err(error) => model.check_rejection(edge, request, response, error),
        };

        if let Err((guarantee, message)) = verdict {
            let target = format!("{} {:?} with {:?}", request.binding, request.secret, request.freshness);
            self.history.violated(
                guarantee,
                format_args!("edge {edge} at {:?}, asked for {target}: {message}", response.published),
            );
        }
        response.outcome.is_ok()
    }
}

/// The error names the violated guarantee and describes the violation.
type Verdict = Result<(), (&'static str, String)>;

impl Model {
    /// Returns the largest possible difference between the clocks of two nodes.
    fn skew(&self) -> Duration {
        Duration::from_millis(self.skew_max_ms.abs_diff(self.skew_min_ms))
    }

    /// Returns the limit on the replica's age that `age` exceeds, if any. If the age is uncertain, the caller's
    /// `max_age` counts as exceeded, and the cluster's `offline_max` counts as met.
    fn exceeded_bound(&self, request: &LookupRequest, age: Age) -> Option<Duration> {
        let requested = request.freshness.max_age.filter(|bound| !age.within(*bound));
        requested.or(self.offline_max.filter(|bound| !age.may_be_within(*bound)))
    }

    fn check_value(
        &self,
        edge: NodeId,
        request: &LookupRequest,
        response: &LookupResponse,
        served: &ServedValue,
    ) -> Verdict {
        let ServedValue { version, position, age, .. } = *served;
        if response.published != Some(position) {
            return Err(("P3", format!("it answers from {position}")));
        }

        match self.expected_despite(edge, request, position, response.unstored) {
            Ok((wanted, at)) if wanted == served.value.as_slice() && at == version => {}
            Ok((_, at))
                if at != version && request.secret.as_ref().is_some_and(|name| STAGED.contains(&name.as_str())) =>
            {
                return Err(("P9", format!("it answers with version {version}; at its stage, version {at} is right")));
            }
            Ok((_, at)) => {
                return Err((
                    "P3",
                    format!("it answers with version {version}, or other bytes; version {at} is right"),
                ));
            }
            Err(kind) => return Err(("P6", format!("it answers with a value; {kind:?} is right"))),
        }

        if let Some(unstored) = response.unstored
            && let Err(kind @ (ErrorKind::Revoked | ErrorKind::NotBound)) = self.expected(edge, request, unstored)
        {
            return Err(("P7", format!("it returns a value; at {unstored}, which it has verified, {kind:?} is right")));
        }
        if self.is_revoked(edge, position) {
            return Err(("P7", "it serves from a state in which it is revoked itself".to_owned()));
        }
        if request.freshness.min_position.is_some_and(|minimum| position < minimum) {
            return Err(("P5", "it answers from before the position that was demanded".to_owned()));
        }
        if let Some(bound) = self.exceeded_bound(request, age) {
            return Err(("P5", format!("it answers at an age of {age}, and {bound:?} was the bound")));
        }

        // The replica must contain every write that was acknowledged longer ago than its reported age.
        if let Age::Known(age) = age {
            let cutoff =
                elapsed().saturating_sub(age).saturating_sub(self.skew()).saturating_sub(Duration::from_millis(2));
            let known = self.acknowledgements.partition_point(|(when, _)| *when <= cutoff);
            let due =
                known.checked_sub(1).and_then(|last| self.acknowledgements.get(last)).map(|(_, highest)| *highest);
            if due > Some(position) {
                return Err(("P5", format!("it says that its age is {age:?}, and lacks {due:?}, acknowledged before")));
            }
        }

        self.check_revocation_bound(edge, request)
    }

    fn check_revocation_bound(&self, edge: NodeId, request: &LookupRequest) -> Verdict {
        let Some(offline_max) = self.offline_max else { return Ok(()) };
        let bound = offline_max + MARGIN + SKEW.max(self.skew());
        let is_overdue = |when: Option<&Duration>| when.is_some_and(|when| elapsed() > *when + bound);

        if is_overdue(self.revoked_tokens.get(&request.token)) {
            return Err(("P7", format!("a token serves {bound:?} after its revocation was acknowledged")));
        }
        if is_overdue(self.revoked_edges.get(&edge)) {
            return Err(("P7", format!("the edge serves {bound:?} after its revocation was acknowledged")));
        }
        Ok(())
    }

    fn check_rejection(
        &self,
        edge: NodeId,
        request: &LookupRequest,
        response: &LookupResponse,
        error: &LookupError,
    ) -> Verdict {
        let is_behind = request.freshness.min_position > response.published;
        let last_published =
            self.edges.get(&edge).filter(|known| !known.has_lost_log).and_then(|known| known.published);
        let violation = |message: &str| Err(("P5", format!("{message}: {error}")));

        match error.kind() {
            ErrorKind::NotSynced if response.published.is_none() && last_published.is_some() => {
                violation("it has forgotten what it showed")
            }
            ErrorKind::NotSynced if response.published.is_none() || is_behind => Ok(()),
            ErrorKind::NotSynced => violation("it shows what was asked for"),
            ErrorKind::TooStale => {
                if self.exceeded_bound(request, response.age).is_some() {
                    Ok(())
                } else {
                    violation("no bound was passed")
                }
            }
            ErrorKind::Unavailable if matches!(error, LookupError::NodeRevoked) => {
                if response.published.is_some_and(|at| self.is_revoked(edge, at)) {
                    Ok(())
                } else {
                    violation("nobody has revoked it")
                }
            }
            ErrorKind::Unavailable if response.disk_fails => Ok(()),
            kind @ (ErrorKind::Absent | ErrorKind::NotBound | ErrorKind::Revoked | ErrorKind::ScopeNotAllowed) => {
                let Some(at) = response.published else {
                    return violation("it has nothing yet, and knows what is not there");
                };
                if is_behind {
                    return violation("it is behind what was demanded, and knows what is not there");
                }
                if response.unstored.is_some_and(|unstored| self.was_withdrawn(edge, request, at, unstored)) {
                    return Ok(());
                }
                match self.expected(edge, request, at) {
                    Err(expected) if expected == kind => Ok(()),
                    Err(expected) => violation(&format!("{expected:?} is right")),
                    Ok((_, version)) => violation(&format!("version {version} is there")),
                }
            }
            _ => violation("there is no reason for this"),
        }
    }

    /// Whether the lookup was denied or rebound at any position after `published`, up to `unstored`.
    fn was_withdrawn(&self, edge: NodeId, request: &LookupRequest, published: Position, unstored: Position) -> bool {
        let find_binding = |at| self.state_at(at)?.binding(&request.consumer, &request.binding).ok()?;
        let revisions = published.revision.get() + 1..=unstored.revision.get();
        revisions
            .map(|revision| Position { revision: types::Revision::new(revision), ..published })
            .any(|at| self.expected(edge, request, at).is_err() || find_binding(at) != find_binding(published))
    }

    fn is_revoked(&self, edge: NodeId, at: Position) -> bool {
        self.state_at(at)
            .is_some_and(|state| state.node(edge).is_ok_and(|node| node.is_some_and(|node| node.revoked.is_some())))
    }

    fn state_at(&self, at: Position) -> Option<&Propagated> {
        self.chain.get(at.revision.get() as usize).filter(|state| state.position() == at)
    }

    /// Returns the value that a lookup must get from the state at a position, or the kind of its rejection.
    fn expected(&self, edge: NodeId, request: &LookupRequest, at: Position) -> Result<(&[u8], Version), ErrorKind> {
        self.expected_despite(edge, request, at, None)
    }

    /// Like `expected`, for an edge that knows which candidates were dropped up to `unstored`.
    fn expected_despite(
        &self,
        edge: NodeId,
        request: &LookupRequest,
        at: Position,
        unstored: Option<Position>,
    ) -> Result<(&[u8], Version), ErrorKind> {
        let corrupt = |_| ErrorKind::Internal;
        let state = self.state_at(at).ok_or(ErrorKind::Internal)?;

        let token = state.consumer_by_token(request.token).map_err(corrupt)?.ok_or(ErrorKind::Revoked)?;
        if token.consumer != request.consumer {
            return Err(ErrorKind::Internal);
        }

        let binding =
            state.binding(&request.consumer, &request.binding).map_err(corrupt)?.ok_or(ErrorKind::NotBound)?;
        let (secret, named) = match (&binding.target, &request.secret) {
            (BindingTarget::Secret { store, secret, .. }, None) => {
                (state.secret(*store, *secret).map_err(corrupt)?.map(|record| (*secret, record)), false)
            }
            (BindingTarget::Store { store, .. }, Some(name)) => {
                (state.secret_by_name(*store, name).map_err(corrupt)?, true)
            }
            _ => return Err(ErrorKind::InvalidArgument),
        };

        let (id, secret) = secret.ok_or(ErrorKind::Absent)?;
        if !state.scopes_of(&secret).map_err(corrupt)?.contains(Scope::of_kind(request.consumer.kind)) {
            return Err(if named { ErrorKind::Absent } else { ErrorKind::ScopeNotAllowed });
        }

        let newer = unstored.and_then(|unstored| self.state_at(unstored));
        let is_kept = |version: &Version| newer.is_none_or(|newer| matches!(newer.dropped(id, *version), Ok(None)));
        let current = find_candidate(state, id, edge).map_err(corrupt)?.filter(is_kept).unwrap_or(secret.current);
        let current = state.version(id, &secret, current).map_err(corrupt)?.ok_or(ErrorKind::Absent)?;
        let value = self.values.get(&current.value_id).ok_or(ErrorKind::Internal)?;
        Ok((value.plaintext.as_slice(), current.version))
    }
}

/// Returns the candidate that an edge must serve. It evaluates the stages independently of the product's code.
fn find_candidate(state: &Propagated, secret: SecretId, edge: NodeId) -> Result<Option<Version>, RecordError> {
    let staged = state.staged(secret)?;
    let Some(node) = state.node(edge)? else { return Ok(None) };
    let Some(staged) = staged else { return Ok(None) };

    let selection = state.selection(staged.rollout)?.unwrap_or_default();
    let has_edge = |stage: &ReachedStage| match stage {
        ReachedStage::Label { key, value } => node.labels.get(key) == Some(value),
        ReachedStage::Ranks { last } => staged.reach.rank_of(edge) <= *last,
        ReachedStage::Selected => selection.edges.contains_key(&edge),
    };
    Ok((staged.reach.stages.iter().any(has_edge) && !selection.failed.contains(&edge)).then_some(staged.version))
}
