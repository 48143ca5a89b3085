//! A rehearsal applies a series of commands to a copy of the state, to find out what they would do. Since feature
//! level 10.
//!
//! Each command yields a hash of its *effects*: the objects that it changes, with their former values. The real
//! command carries that hash in [`Modifier::ExpectEffects`], so it cannot overwrite what somebody has changed in the
//! meantime. The hash leaves out new values, because new ids and timestamps differ between the two runs.
//!
//! A caller who may only read can rehearse too. The copy has a *stand-in* token, which may change exactly what the
//! caller may list. Its errors therefore say little that the caller could not look up.

use types::{Hash, PrincipalName, TokenId, UnixMillis};

use super::{Halt, Verdict, View, call_handler, effects, gate, reject, split_rejection};
use crate::{
    AuditValue, Command, CommandBody, Grant, Key, Keyspace, Modifier, Origin, Principal, Reason, Rejection, Right,
    Role, State, TypedKey,
    digest::{hash_list, hash_parts},
    format::Stored as _,
    key::{self, RecordKey},
    record::OperatorTokenRecord,
};

/// The keyspaces whose changes an audit entry does not describe, or not completely.
const OTHER_KEYSPACES: [Keyspace; 7] = [
    Keyspace::Store,
    Keyspace::Consumer,
    Keyspace::Member,
    Keyspace::Rule,
    Keyspace::DefaultPlan,
    Keyspace::Rotator,
    Keyspace::RotatorDetails,
];

pub struct Rehearsal {
    state: State,
}

impl Rehearsal {
    /// The hash of the stand-in token. No real token has it.
    pub const STAND_IN: [u8; 32] = [0; 32];
    const STAND_IN_ID: TokenId = TokenId::from_bytes([0; 16]);

    /// Begins a rehearsal for a caller with these grants.
    pub fn new(state: &State, grants: &[Grant], now: UnixMillis) -> Result<Self, Halt> {
        let mut state = state.clone();
        state.time = state.time.max(now);

        let stand_in = OperatorTokenRecord {
            token_id: Self::STAND_IN_ID,
            name: PrincipalName::new("the-caller").map_err(|_| Halt::Broken { what: "a constant name is invalid" })?,
            grants: grants.iter().flat_map(widen_grant).collect(),
            created: state.time,
            expires: None,
        };
        state.set_control(make_stand_in_key(), Some(stand_in.to_stored()));
        Ok(Self { state })
    }

    /// The stand-in checks a change that somebody else will make, such as a pipeline that needs no approval.
    pub(crate) fn is_stand_in(operator: &crate::Operator) -> bool {
        operator.token.token_id == Self::STAND_IN_ID
    }

    pub const fn state(&self) -> &State {
        &self.state
    }

    /// Applies a command to the copy. Returns the hash of its effects, which is 0 if it changes nothing.
    pub fn apply(
        &mut self,
        token: [u8; 32],
        body: CommandBody,
        modifiers: Vec<Modifier>,
    ) -> Result<Result<u64, Rejection>, Halt> {
        let principal = Principal::Operator { token };
        let effects = match split_rejection(self.predict_effects(principal, &body, &modifiers))? {
            Ok(effects) => effects,
            rejected => return Ok(rejected),
        };

        let index = self.state.applied.next().ok_or(Halt::Broken { what: "the log index overflowed" })?;
        let level = self.state.feature_level()?;
        let stamp = UnixMillis::default();
        let command = Command { level, principal, stamp, request: None, origin: Origin::default(), body, modifiers };
        Ok(self.state.apply(index, &command)?.result.map(|_| effects))
    }

    fn predict_effects(&self, principal: Principal, body: &CommandBody, modifiers: &[Modifier]) -> Verdict<u64> {
        let mut view = View::new(&self.state, self.state.applied, self.state.time);
        view.modifiers = modifiers;

        let identity = gate::identify_principal(&self.state, principal, view.time)?;
        gate::permit_body(&view, &identity, body)?;
        call_handler(&mut view, &identity, body)?;
        Ok(hash_effects(&view)?)
    }

    /// Returns the state after all commands, without the stand-in.
    pub fn finish(mut self) -> State {
        self.state.set_control(make_stand_in_key(), None);
        self.state
    }
}

fn make_stand_in_key() -> Key {
    key::OperatorToken { hash: Rehearsal::STAND_IN }.encode()
}

/// Lists the roles that can change what `grant` can list.
fn widen_grant(grant: &Grant) -> Vec<Grant> {
    let roles: &[Role] = if grant.has_right(Right::ReadTokens) {
        &[Role::SuperAdministrator]
    } else if grant.has_right(Right::ReadMetadata) {
        &[Role::Admin, Role::Deployer]
    } else {
        &[]
    };
    roles.iter().map(|role| Grant { role: *role, scope: grant.scope.clone() }).collect()
}

/// Rejects a command that has other effects than it expects. Having none is fine: somebody has made the same change.
pub(super) fn check_effects(view: &View<'_>) -> Verdict<()> {
    let [.., Modifier::ExpectEffects(expected)] = view.modifiers else { return Ok(()) };
    let actual = hash_effects(view)?;
    if actual == 0 || actual == *expected { Ok(()) } else { reject(Reason::EffectsNotExpected) }
}

fn hash_effects(view: &View<'_>) -> Result<u64, Halt> {
    let mut hashes = Vec::new();
    for change in effects::list_changes(view)? {
        let before = match change.before {
            Some(AuditValue::Text(text)) => text,
            Some(AuditValue::Time(time)) => time.get().to_string(),
            None => String::new(),
        };
        hashes.push(hash_parts("property", &[change.object.as_bytes(), change.field.as_bytes(), before.as_bytes()]));
    }
    for key in view.list_changed_keys(&OTHER_KEYSPACES) {
        hashes.extend(hash_former_record(view, &key)?);
    }
    if hashes.is_empty() {
        return Ok(0);
    }

    // The order of keys depends on new ids.
    hashes.sort_by_key(|hash| *hash.as_bytes());
    let hash = hash_list("cinnabar effects v1", &[&(hashes.len() as u64).to_be_bytes()], hashes);
    Ok(u64::from_be_bytes(hash.as_bytes().first_chunk().copied().unwrap_or_default()).max(1))
}

/// Hashes the settings that a changed record had. Returns `None` if only its bookkeeping has changed.
fn hash_former_record(view: &View<'_>, key: &Key) -> Result<Option<Hash>, Halt> {
    let unchanged = View::new(view.state, view.index, view.time);
    let before = read_settings(&unchanged, key)?;
    if before == read_settings(view, key)? {
        return Ok(None);
    }

    let keyspace = &key.as_bytes()[..1];
    Ok(Some(hash_parts("record", &[keyspace, &before.unwrap_or_default()])))
}

/// Encodes the part of a record that an operator sets. Returns `None` if there is no such record.
fn read_settings(view: &View<'_>, key: &Key) -> Result<Option<Vec<u8>>, Halt> {
    Ok(match key.decode() {
        Ok(TypedKey::Rule { .. } | TypedKey::DefaultPlan { .. }) => view.stored(key).map(<[u8]>::to_vec),
        Ok(TypedKey::Store { store }) => {
            view.read(key::Store { store })?.map(|record| encode((record.name, record.deleting)))
        }
        Ok(TypedKey::Rotator { store, secret }) => {
            view.read(key::Rotator { store, secret })?.map(|record| encode((record.secrets, record.schedule)))
        }
        Ok(TypedKey::RotatorDetails { secret }) => {
            view.read(key::RotatorDetails { secret })?.and_then(|details| details.options).map(encode)
        }
        // Of a consumer or member, only its existence is left to compare.
        _ => view.stored(key).map(|_| vec![1]),
    })
}

fn encode(settings: impl serde::Serialize) -> Vec<u8> {
    postcard::to_vec(&settings).unwrap_or_default()
}
