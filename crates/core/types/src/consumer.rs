//! A consumer is a service that reads secrets. It is identified by its account, its kind and its name.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{AccountId, ConsumerName, NameError, WorkerName, WorkerVersionId};

/// The kind of a consumer. Each kind reads secrets of one scope. The number is stored, so new kinds are only added at
/// the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u8", into = "u8")]
pub enum ConsumerKind {
    /// A Worker, scope `workers`.
    Worker = 0,
    /// An AI gateway, scope `ai_gateway`.
    Gateway = 1,
    /// A digital-experience probe, scope `dex`.
    Dex = 2,
    /// An access policy, scope `access`.
    Access = 3,
    /// A container or plain process, scope `containers`.
    Container = 4,
    /// A search connector, scope `websearch`.
    Websearch = 5,
}

/// The text does not name a consumer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseConsumerError {
    /// The kind is unknown. The message leaves out the text, which may be a secret value that was typed in the wrong
    /// place.
    #[error(
        "unknown consumer kind: use one of {}",
        ConsumerKind::all().map(|k| k.name()).collect::<Vec<_>>().join(", ")
    )]
    Kind,
    /// The `/` between kind and name is missing.
    #[error("not a consumer: expected KIND/NAME, such as worker/web")]
    Form,
    /// The name is not allowed.
    #[error(transparent)]
    Name(#[from] NameError),
}

impl ConsumerKind {
    /// All kinds, in the order of their numbers.
    pub fn all() -> impl Iterator<Item = Self> {
        [Self::Worker, Self::Gateway, Self::Dex, Self::Access, Self::Container, Self::Websearch].into_iter()
    }

    /// The kind's name in commands, certificates and messages.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Gateway => "gateway",
            Self::Dex => "dex",
            Self::Access => "access",
            Self::Container => "container",
            Self::Websearch => "websearch",
        }
    }
}

impl TryFrom<u8> for ConsumerKind {
    type Error = ParseConsumerError;
    fn try_from(number: u8) -> Result<Self, ParseConsumerError> {
        Self::all().find(|kind| *kind as u8 == number).ok_or(ParseConsumerError::Kind)
    }
}

impl From<ConsumerKind> for u8 {
    fn from(kind: ConsumerKind) -> Self {
        kind as u8
    }
}

impl FromStr for ConsumerKind {
    type Err = ParseConsumerError;
    fn from_str(text: &str) -> Result<Self, ParseConsumerError> {
        Self::all().find(|kind| kind.name() == text).ok_or(ParseConsumerError::Kind)
    }
}

impl fmt::Display for ConsumerKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name().fmt(f)
    }
}

/// The full name of a consumer. Its text form is `KIND/NAME`, without the account.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ConsumerRef {
    /// The account that the consumer belongs to.
    pub account: AccountId,
    /// The kind of consumer.
    pub kind: ConsumerKind,
    /// The name, unique among the account's consumers of this kind.
    pub name: ConsumerName,
}

impl ConsumerRef {
    /// Parses `KIND/NAME` as a consumer of `account`.
    ///
    /// # Errors
    /// Returns [`ParseConsumerError`], which names the part that is wrong.
    pub fn parse(account: AccountId, text: &str) -> Result<Self, ParseConsumerError> {
        let (kind, name) = text.split_once('/').ok_or(ParseConsumerError::Form)?;
        Ok(Self { account, kind: kind.parse()?, name: name.parse()? })
    }

    /// Returns the consumer that `cinnabar consumer bind worker/NAME` refers to.
    pub fn worker(account: AccountId, worker: &WorkerName) -> Self {
        Self { account, kind: ConsumerKind::Worker, name: ConsumerName::of_worker(worker, None) }
    }

    /// Returns the consumer that identifies one version of a worker.
    pub fn worker_version(account: AccountId, worker: &WorkerName, version: WorkerVersionId) -> Self {
        Self { account, kind: ConsumerKind::Worker, name: ConsumerName::of_worker(worker, Some(version)) }
    }

    /// The inverse of [`Self::worker_version`]. Returns `None` for any other consumer.
    pub fn split_worker_version(&self) -> Option<(WorkerName, WorkerVersionId)> {
        if self.kind != ConsumerKind::Worker {
            return None;
        }
        let (worker, version) = self.name.as_str().split_once('.')?;
        Some((worker.parse().ok()?, version.parse().ok()?))
    }
}

impl fmt::Display for ConsumerRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind, self.name)
    }
}
