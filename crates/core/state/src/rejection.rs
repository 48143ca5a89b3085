//! A rejection explains why a command failed, as structured data: a kind, the number of a [`Reason`], and arguments.
//!
//! | part | example |
//! |---|---|
//! | kind | `precondition` |
//! | reason | 106, `store_not_empty` |
//! | arguments | `store` = `web` |
//! | current wording | the store web is not empty; delete its secrets first, or use force |
//!
//! A rejection is part of the replicated result. The audit chain hashes it, nodes cache it for retries, and the leader
//! sends it to the node that received the request. Since feature level 8, none of these include the wording, so any
//! build can change it.
//!
//! Below level 8, nodes store and send a sentence instead. Those sentences are frozen, and [`Rejection::with_reason`]
//! parses one back into its reason. Callers therefore get the same response at every level, even if the leader runs an
//! older build.
//!
//! | form | bytes, as postcard |
//! |---|---|
//! | sentence | the kind's index, the sentence |
//! | reason | 64 + the kind's index, the number, the arguments as a map from name to text |

mod frozen;
mod kind;
mod reasons;
mod template;

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use types::FeatureLevel;

use crate::Feature;

pub use kind::RejectionKind;
pub use reasons::Reason;

/// Added to the first byte of an encoded rejection to mark it as a structured reason, as opposed to message text.
const REASON_TAG: u8 = 64;
/// An extra argument on any rejection that concerns one binding of a worker.
const WORKER_BINDING: &str = "worker_binding";

/// The arguments of a reason, by name. They hold names, ids and numbers, but never secret values.
pub type Arguments = BTreeMap<String, String>;

/// The response to a failed command. No part of the command has taken effect. `Display` renders the error message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    pub kind: RejectionKind,
    form: Form,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Form {
    Reason(u16, Arguments),
    Sentence(String),
}

impl Rejection {
    const fn new(kind: RejectionKind, number: u16, arguments: Arguments) -> Self {
        Self { kind, form: Form::Reason(number, arguments) }
    }

    /// Returns the stable name of the reason, and its arguments. Returns `None` for a rejection that is stored as
    /// message text. For an unknown reason from a newer build, the name is the reason's number.
    pub fn reason(&self) -> Option<(String, &Arguments)> {
        let Form::Reason(number, arguments) = &self.form else { return None };
        Some((Declaration::find(*number).map_or_else(|| number.to_string(), Declaration::name), arguments))
    }

    /// Parses a rejection that was stored as message text, below feature level 8, back into its structured reason.
    #[must_use]
    pub fn with_reason(self) -> Self {
        let Form::Sentence(sentence) = &self.form else { return self };
        let kind = self.kind;
        frozen::read(sentence).map_or(self, |(number, arguments)| Self::new(kind, number, arguments))
    }

    /// Returns the form in which nodes store and send this rejection while `level` is in effect.
    pub(crate) fn for_level(self, level: FeatureLevel) -> Self {
        match &self.form {
            Form::Reason(number, arguments)
                if !Feature::StoredReasons.is_enabled_at(level)
                    && let Some(sentence) = frozen::write(*number, arguments) =>
            {
                Self { kind: self.kind, form: Form::Sentence(sentence) }
            }
            _ => self,
        }
    }

    /// Overrides the reason's default `RejectionKind`. Used where the same reason needs different handling for
    /// different commands.
    pub(crate) fn with_kind(self, kind: RejectionKind) -> Self {
        Self { kind, ..self }
    }

    /// Adds the worker binding that the rejection concerns.
    pub(crate) fn in_worker_binding(mut self, binding: &str) -> Self {
        if let Form::Reason(_, arguments) = &mut self.form {
            arguments.insert(WORKER_BINDING.to_owned(), binding.to_owned());
        }
        self
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (number, arguments) = match &self.form {
            Form::Reason(number, arguments) => (*number, arguments),
            Form::Sentence(sentence) => return f.write_str(sentence),
        };

        if let Some(binding) = arguments.get(WORKER_BINDING) {
            write!(f, "the binding {binding}: ")?;
        }
        match Declaration::find(number) {
            Some(declared) => f.write_str(&template::fill(declared.wording, arguments)),
            None => write!(f, "rejected for unknown reason {number}; upgrade Cinnabar to see the details"),
        }
    }
}

impl std::error::Error for Rejection {}

impl Serialize for Rejection {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.form {
            Form::Sentence(sentence) => (self.kind as u8, sentence).serialize(serializer),
            Form::Reason(number, arguments) => {
                (REASON_TAG + self.kind as u8, (number, arguments)).serialize(serializer)
            }
        }
    }
}

impl<'de> Deserialize<'de> for Rejection {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(2, RejectionVisitor)
    }
}

struct RejectionVisitor;

impl<'de> de::Visitor<'de> for RejectionVisitor {
    type Value = Rejection;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a refusal")
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, mut fields: A) -> Result<Rejection, A::Error> {
        let malformed = || <A::Error as de::Error>::custom("a refusal is malformed");
        let tag: u8 = fields.next_element()?.ok_or_else(malformed)?;
        let (kind_index, form) = match tag.checked_sub(REASON_TAG) {
            Some(kind_index) => {
                (kind_index, fields.next_element()?.map(|(number, arguments)| Form::Reason(number, arguments)))
            }
            None => (tag, fields.next_element()?.map(Form::Sentence)),
        };

        let kind = *RejectionKind::ALL.get(usize::from(kind_index)).ok_or_else(malformed)?;
        let form = form.ok_or_else(malformed)?;
        Ok(Rejection { kind, form })
    }
}

/// A row of the table of reasons.
pub struct Declaration {
    pub number: u16,
    variant: &'static str,
    pub kind: RejectionKind,
    pub arguments: &'static [&'static str],
    pub wording: &'static str,
}

impl Declaration {
    fn find(number: u16) -> Option<&'static Self> {
        Reason::ALL.iter().find(|declared| declared.number == number)
    }

    /// Returns the name that callers see, such as `store_not_empty`.
    pub fn name(&self) -> String {
        let mut name = String::new();
        for character in self.variant.chars() {
            if character.is_ascii_uppercase() && !name.is_empty() {
                name.push('_');
            }
            name.push(character.to_ascii_lowercase());
        }
        name
    }
}

/// An argument with several items, separated by a comma and a space.
#[derive(Clone, Debug)]
pub struct List(Vec<String>);

impl List {
    pub fn new(items: impl IntoIterator<Item: ToString>) -> Self {
        Self(items.into_iter().map(|item| item.to_string()).collect())
    }

    /// Returns the first `max` items as a list, and the number of omitted items, if any.
    pub fn first(items: &[impl fmt::Display], max: usize) -> (Self, Optional<usize>) {
        (Self::new(items.iter().take(max)), Optional(items.len().checked_sub(max).filter(|more| *more > 0)))
    }

    /// Like [`List::first`], with as many names as fit into the details of an error.
    pub fn fit_names(names: &[types::SecretName]) -> (Self, Optional<usize>) {
        const BYTES_MAX: usize = 800;

        let mut bytes = 0;
        let fitting = names.iter().take_while(|name| {
            bytes += name.as_str().len() + ", ".len();
            bytes <= BYTES_MAX
        });
        Self::first(names, fitting.count())
    }
}

impl fmt::Display for List {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(", "))
    }
}

/// An argument that may be missing.
#[derive(Clone, Debug)]
pub struct Optional<T>(pub Option<T>);

impl<T: fmt::Display> fmt::Display for Optional<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.as_ref().map_or(Ok(()), |value| value.fmt(f))
    }
}

#[cfg(test)]
mod tests;
