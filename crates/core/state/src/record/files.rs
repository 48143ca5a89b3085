//! Which access file lists an object. Control only, since feature level 11.

use std::fmt;

use serde::{Deserialize, Serialize};
use types::{AccountId, ConsumerRef, StoreName};

use crate::{Key, MemberRef, TypedKey, format::stored};

/// What an access file can own. Variants are encoded by index, so add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FileObject {
    Store(AccountId, StoreName),
    Consumer(ConsumerRef),
    Member(MemberRef),
}

impl FileObject {
    /// The key of the record that exists for as long as the object does.
    pub fn key(&self) -> Key {
        let key = match self.clone() {
            Self::Store(account, name) => TypedKey::StoreName { account, name },
            Self::Consumer(consumer) => TypedKey::Consumer { consumer },
            Self::Member(member) => TypedKey::Member { member },
        };
        key.encode()
    }

    /// `None` for a member of the cluster, which one file of each account can list.
    pub const fn account(&self) -> Option<AccountId> {
        match self {
            Self::Store(account, _) => Some(*account),
            Self::Consumer(consumer) => Some(consumer.account),
            Self::Member(member) => member.account,
        }
    }
}

/// Audit entries store this text, so its format must not change.
impl fmt::Display for FileObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Store(_, name) => write!(f, "store {name}"),
            Self::Consumer(consumer) => write!(f, "consumer {consumer}"),
            Self::Member(member) => write!(f, "member {}", member.name),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileIdentity {
    pub name: String,
    /// The client's hash of the file's patterns. It tells a file from a copy that has kept the name.
    pub patterns_tag: u64,
}

/// Stored under the account and the hash of the object's key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListingRecord {
    pub object: FileObject,
    pub file: FileIdentity,
}
stored!(ListingRecord, "a record of the file that lists an object");
