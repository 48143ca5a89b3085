//! Commands are the entries of the replicated log. [`State::apply`](crate::State::apply) executes them.
//!
//! ```text
//! offset  bytes  content of an encoded command
//! 0       1      format: 1, or 2 if modifiers follow the body
//! 1       4      feature level of the proposer, big-endian
//! 5       2      kind of the body, big-endian
//! 7       n      principal, stamp, request, origin and body, as postcard
//!                then the modifiers, and the body's optional fields
//! ```
//!
//! The feature level and the kind come first, so that an old node can recognise a command that it does not know without
//! decoding the rest. The proposer puts ids, time stamps and sealed bytes into the command, because `apply` has no
//! clock and no randomness.

mod access;
mod account_edit;
mod approval;
mod apps;
mod body;
mod kek_rotation;
mod keys;
mod kind;
mod level;
mod modifier;
mod nodes;
pub mod properties;
mod rollouts;
mod rotators;
mod secret_edit;
mod secrets;
mod store_edit;
pub mod target;
mod workers;

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use types::{FeatureLevel, NodeId, RequestId, UnixMillis};

pub use access::{Admission, IssuerEdit, NewLogin, NewUrls, RuleMatch, TokenHolder};
pub use account_edit::{AccountEdit, LimitsEdit, StorageEdit, WorkerLimitsEdit};
pub use approval::{CarriedValue, CarriedValues, NewProposal, ProposalContent};
pub use apps::{AppEdit, NewApp};
pub use body::CommandBody;
pub use kek_rotation::{KeyEdit, ResealCursor, ResealStep, ResealedValue};
pub use keys::{EnvironmentChange, KekStep, NewDek, NewEpoch, NewRecoveryKey, RecoveryEnvelopes, Rewrap};
pub use kind::CommandKind;
pub use modifier::Modifier;
pub use nodes::{
    AuthorityShare, ChangePhase, EnrolNode, InitCluster, MemberChange, MemberNote, NewJoinToken, NewNode, NewSignerSet,
    NodeEnvelope, RotateAuthority,
};
pub use rollouts::{HealthReport, RolloutAction, RolloutDecision};
pub use rotators::{RotatorChange, RotatorStep, UserSurvey, UserWatch};
pub use secret_edit::{ReminderEdit, SecretEdit};
pub use secrets::{
    CopiedSecret, NewIngredient, NewSecret, NewValue, PointerMove, Reminder, ReportedRead, SealedInput, Stage,
    StoreWrite,
};
pub use store_edit::StoreEdit;
pub use workers::{BindingSource, NewBinding, NewDeployment, WorkerCode, WorkerEdit, WorkerUpload};

use crate::{FEATURE_LEVEL_MAX, format, format::FormatError, limits::CHANGE_SET_BYTES_MAX};

/// The caller, as authenticated by the node that proposed the command. `apply` authenticates the caller again, because
/// the state may have changed since.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Principal {
    /// The holder of an operator token.
    Operator {
        /// SHA-256 of the token.
        token: [u8; 32],
    },
    /// A control node that proposes a command without an operator's request, for example for a background job.
    Node {
        /// The node's id in the registry.
        node: NodeId,
    },
    /// The caller that bootstraps an empty cluster. It may do nothing else.
    System,
    /// An operator whose command is to become a proposal. The command is only tried out, as if it were approved.
    /// [`State::apply`](crate::State::apply) does not accept this caller.
    Proposer { token: [u8; 32] },
}

impl fmt::Debug for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Operator { .. } => f.write_str("Operator"),
            Self::Node { node } => write!(f, "Node({node})"),
            Self::System => f.write_str("System"),
            Self::Proposer { .. } => f.write_str("Proposer"),
        }
    }
}

/// A request's id, with a keyed hash of its content. The hash distinguishes a retry from a different request that
/// reuses the id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestKey {
    pub id: RequestId,
    /// HMAC of the request's content, value included, under a key that only unlocked control nodes have.
    pub fingerprint: [u8; 32],
}

/// The origin of a request, for the audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The peer, such as `10.0.0.7:51020` or `uds:1000`; at most 128 bytes are kept.
    pub peer: String,
    /// The request's label in logs; at most 128 bytes are kept.
    pub request: String,
}

#[derive(Clone, PartialEq, Eq)]
pub struct Command {
    /// The feature level that the proposer assumed to be in effect.
    pub level: FeatureLevel,
    pub principal: Principal,
    /// The time stamp, which the leader sets.
    pub stamp: UnixMillis,
    /// Distinguishes a retry from a new request.
    pub request: Option<RequestKey>,
    pub origin: Origin,
    pub body: CommandBody,
    pub modifiers: Vec<Modifier>,
}

/// A log entry that this build cannot apply. The node must stop before applying it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    #[error(
        "the log has a command of feature level {got}, but this node supports only up to {}: upgrade this node",
        FEATURE_LEVEL_MAX
    )]
    Level { got: FeatureLevel },
    #[error("the log has an unknown command (kind {number}): upgrade this node")]
    Kind { number: u16 },
    #[error("a command has {bytes} bytes; at most {CHANGE_SET_BYTES_MAX} are allowed")]
    TooLarge { bytes: usize },
    #[error(transparent)]
    Format(#[from] FormatError),
}

/// The length of the fixed header (format, feature level and kind) that precedes the postcard data.
const HEADER_BYTES: usize = 7;
const FORMAT: u8 = 1;
const WITH_MODIFIERS: u8 = 2;
const WHAT: &str = "a command";

impl Command {
    /// Reads only the kind of an encoded command.
    pub fn peek_kind(bytes: &[u8]) -> Option<CommandKind> {
        let [.., high, low] = *bytes.first_chunk::<HEADER_BYTES>()?;
        CommandKind::from_number(u16::from_be_bytes([high, low]))
    }

    /// Returns the bytes of the log entry, in the layout described in the module docs.
    pub fn encode(&self) -> Bytes {
        let [l0, l1, l2, l3] = self.level.get().to_be_bytes();
        let [k0, k1] = self.body.kind().number().to_be_bytes();
        let rest = (self.principal, self.stamp, self.request, &self.origin, &self.body);

        let mut bytes = if self.modifiers.is_empty() {
            format::encode_with_header(&[FORMAT, l0, l1, l2, l3, k0, k1], &rest)
        } else {
            format::encode_with_header(&[WITH_MODIFIERS, l0, l1, l2, l3, k0, k1], &(rest, &self.modifiers))
        };
        if let Some(fields) = self.body.optional() {
            bytes = fields.append_to(bytes);
        }
        bytes.into()
    }

    /// Decodes a log entry.
    ///
    /// # Errors
    /// [`CommandError`]. The node must then stop before it applies the entry.
    pub fn decode(bytes: &[u8]) -> Result<Self, CommandError> {
        if bytes.len() > CHANGE_SET_BYTES_MAX {
            return Err(CommandError::TooLarge { bytes: bytes.len() });
        }

        let corrupt = |detail: String| FormatError::Corrupt { what: WHAT, bytes: bytes.len(), detail };
        let (head, rest) =
            bytes.split_first_chunk::<HEADER_BYTES>().ok_or_else(|| corrupt("it is truncated".into()))?;
        let [format, l0, l1, l2, l3, k0, k1] = *head;

        if !matches!(format, FORMAT | WITH_MODIFIERS) {
            return Err(FormatError::Newer { what: WHAT, got: format, known: WITH_MODIFIERS }.into());
        }

        let level = FeatureLevel::new(u32::from_be_bytes([l0, l1, l2, l3]));
        if level > FEATURE_LEVEL_MAX {
            return Err(CommandError::Level { got: level });
        }

        let number = u16::from_be_bytes([k0, k1]);
        let kind = CommandKind::from_number(number).ok_or(CommandError::Kind { number })?;

        type Fields = (Principal, UnixMillis, Option<RequestKey>, Origin, CommandBody);
        let ((principal, stamp, request, origin, body), modifiers) = match format {
            FORMAT => {
                (format::decode_body::<Fields>(WHAT, bytes.len(), rest, |(.., body)| body.optional_mut())?, Vec::new())
            }
            _ => format::decode_body::<(Fields, _)>(WHAT, bytes.len(), rest, |((.., body), _)| body.optional_mut())?,
        };
        if body.kind() != kind {
            return Err(corrupt(format!("the header is {kind}, but the body is {}", body.kind())).into());
        }

        Ok(Self { level, principal, stamp, request, origin, body, modifiers })
    }
}

impl fmt::Display for Command {
    /// Shows only the kind and the length.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({} bytes)", self.body.kind(), self.encode().len())
    }
}

impl fmt::Debug for Command {
    /// Leaves out the body, which holds sealed values and hashes of tokens.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Command")
            .field("kind", &self.body.kind())
            .field("level", &self.level)
            .field("principal", &self.principal)
            .field("stamp", &self.stamp)
            .field("request", &self.request.map(|request| request.id))
            .finish_non_exhaustive()
    }
}
