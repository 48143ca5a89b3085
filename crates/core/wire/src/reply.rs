//! Converts validated values into response messages.

use types::{ConsumerKind, ConsumerRef, Position, SecretScopes};

use crate::{PublicError, internal, parse::SCOPES_OF_STORE, v1};

impl From<Position> for v1::Position {
    fn from(position: Position) -> Self {
        Self { generation: position.generation.get(), revision: position.revision.get() }
    }
}

impl From<Position> for internal::FeedPosition {
    fn from(position: Position) -> Self {
        Self { generation: position.generation.get(), revision: position.revision.get() }
    }
}

impl From<Position> for v1::Receipt {
    fn from(position: Position) -> Self {
        Self { position: Some(position.into()) }
    }
}

impl From<ConsumerKind> for v1::ConsumerKind {
    fn from(kind: ConsumerKind) -> Self {
        match kind {
            ConsumerKind::Worker => Self::Worker,
            ConsumerKind::Gateway => Self::Gateway,
            ConsumerKind::Dex => Self::Dex,
            ConsumerKind::Access => Self::Access,
            ConsumerKind::Container => Self::Container,
            ConsumerKind::Websearch => Self::Websearch,
        }
    }
}

impl From<ConsumerRef> for v1::ConsumerRef {
    fn from(consumer: ConsumerRef) -> Self {
        Self {
            account: consumer.account.to_string(),
            kind: v1::ConsumerKind::from(consumer.kind).into(),
            name: consumer.name.into(),
        }
    }
}

impl v1::Secret {
    /// Returns the version to pass as `expect_version` when writing a new value. That is the candidate during a
    /// rollout, and otherwise the current version.
    pub const fn version_to_replace(&self) -> u64 {
        if self.staged_version == 0 { self.current_version } else { self.staged_version }
    }
}

impl v1::VariableSource {
    /// Names the secret for a message, as `STORE/NAME` if the caller may see it.
    pub fn describe(&self) -> String {
        match self.origin() {
            _ if !self.secret_name.is_empty() => format!("{}/{}", self.store_name, self.secret_name),
            v1::VariableOrigin::Binding => "a single binding".to_owned(),
            v1::VariableOrigin::OwnStore => "the app's own secret".to_owned(),
            _ => "another store's secret".to_owned(),
        }
    }
}

impl v1::OutdatedValue {
    /// Says which value contains which version.
    pub fn describe(&self) -> String {
        let secret = if self.secret.is_empty() { "a secret of another store" } else { &self.secret };
        format!("{secret} still contains {}", self.describe_ingredient())
    }

    /// Names the version that the value contains.
    pub fn describe_ingredient(&self) -> String {
        if self.ingredient.is_empty() {
            return "an old value from another store".to_owned();
        }
        format!("version {} of {}", self.version, self.ingredient)
    }
}

impl v1::NameInStores {
    /// Whether one of the stores lacks the name, and its app does not get it from elsewhere either.
    pub fn is_missing_somewhere(&self) -> bool {
        (0..self.versions.len()).any(|store| self.versions[store] == 0 && !self.is_shared_in(store))
    }

    /// Whether the app of the store at this index gets the name from another store.
    pub fn is_shared_in(&self, store: usize) -> bool {
        self.shared.get(store).is_some_and(|is_shared| *is_shared)
    }
}

impl v1::Warning {
    /// `reason` is from [`crate::reason`].
    pub fn new(reason: &str, message: impl Into<String>) -> Self {
        Self { reason: reason.to_owned(), message: message.into(), secret: String::new() }
    }
}

impl v1::Warnings {
    /// Reads the warnings of any encoded reply.
    pub fn read_from(reply: &[u8]) -> Vec<v1::Warning> {
        <Self as prost::Message>::decode(reply).unwrap_or_default().warnings
    }

    /// Encodes warnings so that they can be appended to any encoded reply.
    pub fn encode_list(warnings: Vec<v1::Warning>) -> Vec<u8> {
        prost::Message::encode_to_vec(&Self { warnings })
    }
}

impl v1::WaitLiveReply {
    /// Builds the error of a wait that this reply does not meet. `problem` continues "committed at 1.42, but".
    pub fn reject(&self, reason: &str, problem: &str) -> PublicError {
        let position = types::Position::from(self.position.unwrap_or_default());
        PublicError::new(crate::ErrorKind::NotLive, format!("committed at {position}, but {problem}"))
            .with_reason(reason)
            .with_argument("position", position)
            .with_argument("edges_live", self.edges_live)
            .with_argument("edges_known", self.edges_known)
    }

    /// Whether every edge has the position. False if there is no edge, or if a control node did not respond, because
    /// its edges are then unknown.
    pub const fn is_everywhere(&self) -> bool {
        self.edges_known > 0 && self.edges_live >= self.edges_known && self.controls_unheard == 0
    }
}

/// Lists the scopes in alphabetical order.
impl From<SecretScopes> for v1::ScopeList {
    fn from(scopes: SecretScopes) -> Self {
        let scopes = match scopes {
            SecretScopes::OfStore => vec![SCOPES_OF_STORE.to_owned()],
            SecretScopes::Own(own) => own.iter().map(|scope| scope.name().to_owned()).collect(),
        };
        Self { scopes }
    }
}

impl From<Result<v1::Found, PublicError>> for v1::Outcome {
    fn from(result: Result<v1::Found, PublicError>) -> Self {
        let outcome = match result {
            Ok(found) => v1::outcome::Outcome::Found(found),
            Err(error) => v1::outcome::Outcome::Error(error.detail()),
        };
        Self { outcome: Some(outcome) }
    }
}

impl v1::Outcome {
    /// Returns the value, or the error of this lookup. It is [`crate::ErrorKind::Internal`] if the server sent neither.
    pub fn into_result(self) -> Result<v1::Found, PublicError> {
        match self.outcome {
            Some(v1::outcome::Outcome::Found(found)) => Ok(found),
            Some(v1::outcome::Outcome::Error(detail)) => Err(PublicError::from_detail(detail)),
            None => Err(PublicError::new(crate::ErrorKind::Internal, "the server returned an empty outcome")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;

    #[test]
    fn lookup_outcome_converts_to_a_result() {
        let found = v1::Found { value: b"v".to_vec(), version: 2, ..Default::default() };
        assert_eq!(v1::Outcome::from(Ok(found.clone())).into_result(), Ok(found));
        let error = PublicError::new(ErrorKind::NotBound, "worker/web has no binding API_KEY");
        assert_eq!(v1::Outcome::from(Err(error.clone())).into_result(), Err(error));
        assert_eq!(v1::Outcome::default().into_result().unwrap_err().kind, ErrorKind::Internal);
    }

    #[test]
    fn position_round_trips() {
        let position: Position = "3.42".parse().unwrap();
        assert_eq!(Position::from(v1::Position::from(position)), position);
        assert_eq!(Position::from(internal::FeedPosition::from(position)), position);
    }
}
