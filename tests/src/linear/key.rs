//! The rules for one key with numbered versions.

use super::{Call, NEVER, Op, Outcome, wgl::Operation};

const FIRST_VERSION: u64 = 1;

impl Operation for Call {
    /// The key's version, or `None` if it does not exist.
    type State = Option<u64>;

    fn began(&self) -> u64 {
        self.began
    }

    fn ended(&self) -> u64 {
        if self.outcome == Outcome::Unknown { NEVER } else { self.ended }
    }

    fn is_interchangeable_with(&self, other: &Self) -> bool {
        [self.outcome, other.outcome] == [Outcome::Unknown; 2]
            && matches!((self.op, other.op), (Op::Set { expect: one, .. }, Op::Set { expect: two, .. }) if one == two)
    }

    fn step(&self, key: Self::State) -> Option<Self::State> {
        let written = |version: u64| match self.outcome {
            Outcome::Written { version: returned, .. } if returned == version => Some(Some(version)),
            Outcome::Unknown => Some(Some(version)),
            _ => None,
        };

        match (self.op, key) {
            (Op::Create { .. }, None) => written(FIRST_VERSION),
            (Op::Create { .. }, Some(_)) => (self.outcome == Outcome::Exists).then_some(key),
            (Op::Set { .. } | Op::Delete | Op::Read, None) => (self.outcome == Outcome::Missing).then_some(key),
            (Op::Set { expect: Some(expect), .. }, Some(current)) if expect != current => {
                (self.outcome == Outcome::Mismatch).then_some(key)
            }
            (Op::Set { .. }, Some(current)) => written(current + 1),
            (Op::Delete, Some(_)) => matches!(self.outcome, Outcome::Deleted { .. } | Outcome::Unknown).then_some(None),
            (Op::Read, Some(current)) => (self.outcome == Outcome::Seen(current)).then_some(key),
        }
    }
}
