//! Converts untrusted messages into validated values. Services call these functions first.
//!
//! They take messages by value, to avoid copying strings. An error names the field by its path from the start of the
//! message, such as `secrets[2].name`. A parser knows only its own message, so the caller adds the outer part with
//! [`FieldError::under`].

use std::{fmt, str::FromStr, time::Duration};

use types::{
    AccountId, AccountName, BindingName, ChainId, ClusterId, Comment, ConsumerKind, ConsumerName, Generation, Hash,
    KekEpoch, KeyDomain, Position, PrincipalName, RequestId, Revision, Scope, ScopeSet, SecretId, SecretName,
    SecretScopes, StoreId, StoreName, VALUE_BYTES_MAX, Version, is_visible, prefixes,
};

use crate::{ErrorKind, GET_MANY_MAX, PAGE_MAX, PAGE_USUAL, PublicError, internal, reason, v1};

/// This word alone in a list of scopes means that no service may use the secret.
pub const SCOPES_NONE: &str = "none";
/// This word alone in a list of scopes means that the secret has the scopes of its store.
pub const SCOPES_OF_STORE: &str = "store";

/// A field is missing or not allowed. It becomes [`ErrorKind::InvalidArgument`] or [`ErrorKind::TooLarge`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("field `{field}`: {reason}")]
pub struct FieldError {
    /// The path of the field in the message.
    pub field: String,
    /// What is wrong with the field, and what is expected.
    pub reason: String,
    too_large: bool,
    public_reason: &'static str,
}

impl FieldError {
    /// `reason` continues a sentence about the field, such as "must be positive".
    pub fn new(field: impl Into<String>, reason: impl fmt::Display) -> Self {
        Self { field: field.into(), reason: reason.to_string(), too_large: false, public_reason: reason::FIELD_INVALID }
    }

    /// `error` is a sentence of its own, such as the error of a parser.
    pub fn malformed(field: impl Into<String>, error: impl fmt::Display) -> Self {
        Self { public_reason: reason::FIELD_MALFORMED, ..Self::new(field, error) }
    }

    pub fn missing(field: impl Into<String>) -> Self {
        Self { public_reason: reason::FIELD_EMPTY, ..Self::new(field, "is missing") }
    }

    pub fn too_large(field: impl Into<String>, reason: impl fmt::Display) -> Self {
        Self { too_large: true, ..Self::new(field, reason) }
    }

    /// Prefixes the error's field path with the enclosing field `outer`, so `name` becomes `outer.name`.
    #[must_use]
    pub fn under(mut self, outer: impl fmt::Display) -> Self {
        self.field = format!("{outer}.{}", self.field);
        self
    }
}

impl From<FieldError> for PublicError {
    fn from(error: FieldError) -> Self {
        let kind = if error.too_large { ErrorKind::TooLarge } else { ErrorKind::InvalidArgument };
        let message = error.to_string();
        let public = Self::new(kind, message).with_reason(error.public_reason);
        public.with_argument("field", &error.field).with_argument("problem", error.reason).with_subject(error.field)
    }
}

impl From<FieldError> for tonic::Status {
    fn from(error: FieldError) -> Self {
        PublicError::from(error).into()
    }
}

pub fn required<T>(field: &str, value: Option<T>) -> Result<T, FieldError> {
    value.ok_or_else(|| FieldError::missing(field))
}

/// Parses a text into a checked type of the crate `types`, such as a name.
pub fn name<T: TryFrom<String, Error: fmt::Display>>(field: &str, text: String) -> Result<T, FieldError> {
    // Names are stored unencrypted, and are copied into the audit log.
    if prefixes::contains_token(&text) {
        return Err(FieldError::new(
            field,
            "contains a token. To revoke a token, pipe it to `cinnabar token revoke -`",
        ));
    }

    let is_empty = text.is_empty();
    T::try_from(text).map_err(|error| match is_empty {
        true => FieldError { public_reason: reason::FIELD_EMPTY, ..FieldError::new(field, "is empty") },
        false => FieldError::malformed(field, error),
    })
}

/// Like [`name`], but an empty text is `None`.
pub fn optional_name<T: TryFrom<String, Error: fmt::Display>>(
    field: &str,
    text: String,
) -> Result<Option<T>, FieldError> {
    if text.is_empty() { Ok(None) } else { name(field, text).map(Some) }
}

/// Parses the name of a new operator or pipeline. It must not be mistakable for another name in the audit log.
pub fn new_principal(field: &str, text: String) -> Result<PrincipalName, FieldError> {
    let name: PrincipalName = name(field, text)?;
    if prefixes::has_token_prefix(name.as_str()) || PrincipalName::split_label(name.as_str()).is_some() {
        return Err(FieldError::new(field, "looks like a token or the name of a login: choose another name"));
    }
    if name.is_of_system() {
        return Err(FieldError::new(field, "is reserved for system entries in the audit log: choose another name"));
    }

    match name.as_str().chars().find(|c| !is_visible(*c)) {
        Some(hidden) => Err(FieldError::new(
            field,
            format_args!("contains the invisible character {}: delete it", hidden.escape_unicode()),
        )),
        None => Ok(name),
    }
}

/// Parses an id in hex.
pub fn id<T: FromStr<Err: fmt::Display>>(field: &str, text: &str) -> Result<T, FieldError> {
    text.parse().map_err(|error| FieldError::malformed(field, error))
}

/// Checks that a field has `N` bytes.
pub fn fixed<const N: usize>(field: &str, bytes: &[u8]) -> Result<[u8; N], FieldError> {
    bytes.try_into().map_err(|_| FieldError::new(field, format_args!("has {} bytes, expected {N}", bytes.len())))
}

/// Rejects a revision without a generation, which every replica would seem to have reached. 0.0 asks for nothing.
pub fn check_position(field: &str, position: Position) -> Result<(), FieldError> {
    if position.generation.get() == 0 && position.revision.get() > 0 {
        return Err(FieldError::new(field, "has no generation: pass the whole position from the receipt"));
    }
    Ok(())
}

/// Checks a value that is about to be written. Protobuf cannot distinguish an absent value from an empty one, so an
/// empty one is accepted only on request.
///
/// # Errors
/// Returns [`FieldError`] if the value is too large, or is empty without `allow_empty`.
pub fn new_value(field: &str, bytes: &[u8], allow_empty: bool) -> Result<(), FieldError> {
    if bytes.is_empty() && !allow_empty {
        return Err(FieldError::new(field, "is missing or empty"));
    }
    value(field, bytes)
}

/// A reference to a resource by id or name. If the text is valid as both, the id is tried first.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct IdOrName<I, N> {
    /// The text as an id, if it is a valid one.
    pub id: Option<I>,
    /// The text as a name, if it is a valid one. At least one of the two fields is set.
    pub name: Option<N>,
}

impl<I: FromStr + Copy, N: TryFrom<String, Error: fmt::Display>> IdOrName<I, N> {
    /// Parses a text that must be an id or a name. If it is neither, the error says what is wrong with it as a name.
    pub fn parse(field: &str, text: String) -> Result<Self, FieldError> {
        let id = text.parse().ok();
        match N::try_from(text) {
            Ok(name) => Ok(Self { id, name: Some(name) }),
            Err(_) if id.is_some() => Ok(Self { id, name: None }),
            Err(error) => Err(FieldError::malformed(field, error)),
        }
    }

    /// Parses a text as [`Self::parse`] does, but returns none for an empty one.
    pub fn parse_optional(field: &str, text: String) -> Result<Option<Self>, FieldError> {
        if text.is_empty() { Ok(None) } else { Self::parse(field, text).map(Some) }
    }

    /// Looks up the resource by id, and then by name.
    pub fn resolve<T>(&self, by_id: impl FnOnce(I) -> Option<T>, by_name: impl FnOnce(&N) -> Option<T>) -> Option<T> {
        self.id.and_then(by_id).or_else(|| self.name.as_ref().and_then(by_name))
    }
}

impl<I: fmt::Display, N: fmt::Display> fmt::Display for IdOrName<I, N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.name, &self.id) {
            (Some(name), _) => name.fmt(f),
            (None, Some(id)) => id.fmt(f),
            (None, None) => Ok(()),
        }
    }
}

pub type AccountTarget = IdOrName<AccountId, AccountName>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreTarget {
    /// The account, or `None` to infer it from the caller's credential.
    pub account: Option<AccountTarget>,
    pub store: IdOrName<StoreId, StoreName>,
}

impl TryFrom<v1::StoreRef> for StoreTarget {
    type Error = FieldError;
    fn try_from(message: v1::StoreRef) -> Result<Self, FieldError> {
        let account = IdOrName::parse_optional("account", message.account)?;
        Ok(Self { account, store: IdOrName::parse("store", message.store)? })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretTarget {
    /// The account, or `None` to infer it from the caller's credential.
    pub account: Option<AccountTarget>,
    /// The store. It may be none only if the secret is given by its id.
    pub store: Option<IdOrName<StoreId, StoreName>>,
    pub secret: IdOrName<SecretId, SecretName>,
}

impl TryFrom<v1::SecretRef> for SecretTarget {
    type Error = FieldError;
    fn try_from(message: v1::SecretRef) -> Result<Self, FieldError> {
        let account = IdOrName::parse_optional("account", message.account)?;
        let store = IdOrName::parse_optional("store", message.store)?;
        let secret: IdOrName<SecretId, SecretName> = IdOrName::parse("secret", message.secret)?;
        if store.is_none() && secret.id.is_none() {
            return Err(FieldError::new("store", "is missing: specify the store, or use the secret's id"));
        }
        Ok(Self { account, store, secret })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ConsumerTarget {
    /// The account, or `None` to infer it from the caller's credential.
    pub account: Option<AccountTarget>,
    pub kind: ConsumerKind,
    pub name: ConsumerName,
}

impl TryFrom<v1::ConsumerRef> for ConsumerTarget {
    type Error = FieldError;
    fn try_from(message: v1::ConsumerRef) -> Result<Self, FieldError> {
        let account = IdOrName::parse_optional("account", message.account)?;
        Ok(Self { account, kind: consumer_kind("kind", message.kind)?, name: name("name", message.name)? })
    }
}

/// Parses the number of a consumer kind. 0 counts as missing.
pub fn consumer_kind(field: &str, number: i32) -> Result<ConsumerKind, FieldError> {
    match v1::ConsumerKind::try_from(number) {
        Ok(v1::ConsumerKind::Worker) => Ok(ConsumerKind::Worker),
        Ok(v1::ConsumerKind::Gateway) => Ok(ConsumerKind::Gateway),
        Ok(v1::ConsumerKind::Dex) => Ok(ConsumerKind::Dex),
        Ok(v1::ConsumerKind::Access) => Ok(ConsumerKind::Access),
        Ok(v1::ConsumerKind::Container) => Ok(ConsumerKind::Container),
        Ok(v1::ConsumerKind::Websearch) => Ok(ConsumerKind::Websearch),
        Ok(v1::ConsumerKind::Unspecified) => Err(FieldError::missing(field)),
        Err(_) => Err(FieldError::malformed(field, format_args!("unknown consumer kind {number}"))),
    }
}

/// Parses a list of scope names. An empty list or the word `none` lets no service use the secret. The word `store`
/// makes the secret inherit its store's scopes.
pub fn scopes(field: &str, names: &[String]) -> Result<SecretScopes, FieldError> {
    match names {
        [one] if one == SCOPES_NONE => Ok(SecretScopes::Own(ScopeSet::default())),
        [one] if one == SCOPES_OF_STORE => Ok(SecretScopes::OfStore),
        names => names.iter().enumerate().map(|(index, name)| scope_at(field, index, name)).collect(),
    }
}

/// Parses one entry in a list of scope names.
fn scope_at(field: &str, index: usize, name: &str) -> Result<Scope, FieldError> {
    let path = || format!("{field}[{index}]");
    match name {
        SCOPES_NONE | SCOPES_OF_STORE => {
            Err(FieldError::new(path(), format_args!("is `{name}`, which cannot be combined with other scopes")))
        }
        "" => Err(FieldError::new(path(), format_args!("is empty; use `{SCOPES_NONE}` to deny all consumers"))),
        _ => name.parse::<Scope>().map_err(|error| FieldError::malformed(path(), error)),
    }
}

/// Parses the scopes of a new secret. With an empty list, the secret inherits its store's scopes.
pub fn new_scopes(field: &str, names: &[String]) -> Result<SecretScopes, FieldError> {
    if names.is_empty() { Ok(SecretScopes::OfStore) } else { scopes(field, names) }
}

/// Parses the scopes of a store. Rejects the keyword `store`, because only a secret can inherit scopes.
pub fn store_scopes(field: &str, names: &[String]) -> Result<ScopeSet, FieldError> {
    match scopes(field, names)? {
        SecretScopes::Own(scopes) => Ok(scopes),
        SecretScopes::OfStore => Err(FieldError::new(
            field,
            "cannot be `store`: list the scopes that the store itself should have, such as `workers`",
        )),
    }
}

/// Parses the id that deduplicates retries: 32 hex digits, a UUID, or empty for none.
pub fn request_id(text: &str) -> Result<Option<RequestId>, FieldError> {
    if text.split('-').map(str::len).eq([8, 4, 4, 4, 12]) {
        return id("request_id", &text.replace('-', "").to_ascii_lowercase()).map(Some);
    }
    if text.is_empty() { Ok(None) } else { id("request_id", text).map(Some) }
}

/// Checks that a plaintext is no longer than any quota can allow. Any content is allowed.
pub fn value(field: &str, bytes: &[u8]) -> Result<(), FieldError> {
    if bytes.len() <= VALUE_BYTES_MAX {
        return Ok(());
    }
    Err(FieldError::too_large(field, format_args!("has {} bytes, at most {VALUE_BYTES_MAX} are allowed", bytes.len())))
}

/// The checked fields of a new secret, without its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewSecret {
    pub name: SecretName,
    pub scopes: SecretScopes,
    pub comment: Comment,
}

/// Checks a new secret. Returns its fields and the plaintext.
pub fn new_secret(message: v1::NewSecret) -> Result<(NewSecret, Vec<u8>), FieldError> {
    new_value("value", &message.value, message.allow_empty)?;
    let secret = NewSecret {
        name: name("name", message.name)?,
        scopes: new_scopes("scopes", &message.scopes)?,
        comment: name("comment", message.comment)?,
    };
    Ok((secret, message.value))
}

/// The requested page of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageTarget {
    /// The most entries to return, 1 to [`PAGE_MAX`].
    pub size: usize,
    /// The token returned with the previous page, or `None` for the first page.
    pub token: Option<String>,
}

impl From<Option<v1::Page>> for PageTarget {
    fn from(message: Option<v1::Page>) -> Self {
        let v1::Page { size, token } = message.unwrap_or_default();
        let size =
            if size == 0 { PAGE_USUAL } else { usize::try_from(size).map_or(PAGE_MAX, |size| size.min(PAGE_MAX)) };
        Self { size, token: (!token.is_empty()).then_some(token) }
    }
}

/// The version that a lookup reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum VersionChoice {
    Current,
    Previous,
    Exact(Version),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LookupTarget {
    pub binding: BindingName,
    /// The secret to read if the binding is to a store.
    pub secret: Option<SecretName>,
    pub which: VersionChoice,
}

impl TryFrom<v1::Wanted> for LookupTarget {
    type Error = FieldError;
    fn try_from(message: v1::Wanted) -> Result<Self, FieldError> {
        let secret = if message.secret.is_empty() { None } else { Some(name("secret", message.secret)?) };
        let which = match message.which {
            None => VersionChoice::Current,
            Some(v1::wanted::Which::Version(0)) => return Err(FieldError::new("version", "is 0; versions start at 1")),
            Some(v1::wanted::Which::Version(version)) => VersionChoice::Exact(Version::new(version)),
            Some(v1::wanted::Which::Pointer(number)) => match v1::Pointer::try_from(number) {
                Ok(v1::Pointer::Unspecified | v1::Pointer::Current) => VersionChoice::Current,
                Ok(v1::Pointer::Previous) => VersionChoice::Previous,
                Err(_) => return Err(FieldError::malformed("pointer", format_args!("unknown pointer {number}"))),
            },
        };
        Ok(Self { binding: name("binding", message.binding)?, secret, which })
    }
}

/// Limits the staleness of the state that serves a lookup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FreshnessTarget {
    /// The state must have reached this position.
    pub min_position: Option<Position>,
    /// The state must be at most this old.
    pub max_age: Option<Duration>,
}

impl From<Option<v1::Freshness>> for FreshnessTarget {
    fn from(message: Option<v1::Freshness>) -> Self {
        let v1::Freshness { min_position, max_age_ms } = message.unwrap_or_default();
        Self { min_position: min_position.map(Position::from), max_age: max_age_ms.map(Duration::from_millis) }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetTarget {
    /// The consumer, if the caller named one.
    pub consumer: Option<ConsumerTarget>,
    pub wanted: LookupTarget,
    pub freshness: FreshnessTarget,
}

impl TryFrom<v1::GetRequest> for GetTarget {
    type Error = FieldError;
    fn try_from(message: v1::GetRequest) -> Result<Self, FieldError> {
        let wanted =
            LookupTarget::try_from(required("wanted", message.wanted)?).map_err(|error| error.under("wanted"))?;
        Ok(Self { consumer: optional_consumer(message.consumer)?, wanted, freshness: message.freshness.into() })
    }
}

/// A validated `GetMany` request. An invalid entry of `wanted` fails only its own lookup, not the whole request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetManyTarget {
    /// The consumer, if the caller named one.
    pub consumer: Option<ConsumerTarget>,
    /// The entries in the order of the request.
    pub wanted: Vec<Result<LookupTarget, FieldError>>,
    pub freshness: FreshnessTarget,
}

impl TryFrom<v1::GetManyRequest> for GetManyTarget {
    type Error = FieldError;
    fn try_from(message: v1::GetManyRequest) -> Result<Self, FieldError> {
        let count = message.wanted.len();
        if count > GET_MANY_MAX {
            return Err(FieldError::too_large(
                "wanted",
                format_args!("has {count} entries, at most {GET_MANY_MAX} are allowed"),
            ));
        }

        let parse = |(index, wanted): (usize, v1::Wanted)| {
            LookupTarget::try_from(wanted).map_err(|error| error.under(format_args!("wanted[{index}]")))
        };
        let wanted = message.wanted.into_iter().enumerate().map(parse).collect();
        Ok(Self { consumer: optional_consumer(message.consumer)?, wanted, freshness: message.freshness.into() })
    }
}

fn optional_consumer(message: Option<v1::ConsumerRef>) -> Result<Option<ConsumerTarget>, FieldError> {
    message.map(|consumer| ConsumerTarget::try_from(consumer).map_err(|error| error.under("consumer"))).transpose()
}

/// A validated `Hello`, in which a subscriber of the feed reports its position and keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HelloTarget {
    pub cluster: ClusterId,
    pub chain: ChainId,
    /// The position that is durable on the subscriber, and the chain hash there. It is none if the subscriber holds
    /// nothing.
    pub holds: Option<(Position, Hash)>,
    /// The key epochs whose KEKs the subscriber has unwrapped.
    pub epochs: Vec<(KeyDomain, KekEpoch)>,
}

impl TryFrom<&internal::Hello> for HelloTarget {
    type Error = FieldError;
    fn try_from(message: &internal::Hello) -> Result<Self, FieldError> {
        let cluster = ClusterId::from_bytes(fixed("cluster", &message.cluster)?);
        let holds = match message.position {
            None if message.chain_hash.is_empty() => None,
            None => return Err(FieldError::new("chain_hash", "needs a position")),
            Some(position) => Some((position.into(), Hash::from_bytes(fixed("chain_hash", &message.chain_hash)?))),
        };

        let epoch = |(index, key): (usize, &internal::KeyEpoch)| {
            let domain = KeyDomain::new(key.domain.clone())
                .map_err(|error| FieldError::malformed(format!("holds[{index}].domain"), error))?;
            Ok((domain, KekEpoch::new(key.epoch)))
        };
        let epochs = message.holds.iter().enumerate().map(epoch).collect::<Result<_, FieldError>>()?;
        Ok(Self { cluster, chain: ChainId::new(message.chain), holds, epochs })
    }
}

impl From<v1::Position> for Position {
    fn from(message: v1::Position) -> Self {
        Self::new(Generation::new(message.generation), Revision::new(message.revision))
    }
}

impl From<internal::FeedPosition> for Position {
    fn from(message: internal::FeedPosition) -> Self {
        Self::new(Generation::new(message.generation), Revision::new(message.revision))
    }
}

/// Splits a loopback redirect URI into its host, its port (0 for any) and its path.
pub fn redirect_uri(uri: &str) -> Result<(&str, u16, &str), FieldError> {
    let is_plain = uri.len() <= 255 && uri.bytes().all(|byte| byte.is_ascii_alphanumeric() || b":/.-_".contains(&byte));
    let rest = if is_plain { uri.strip_prefix("http://").unwrap_or_default() } else { "" };
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));

    match authority.split_once(':').map_or((authority, Ok(0)), |(host, port)| (host, port.parse())) {
        (host @ ("localhost" | "127.0.0.1"), Ok(port)) => Ok((host, port, path)),
        _ => Err(FieldError::new(
            "redirect_uri",
            "must be like http://localhost:8250/callback, on localhost or 127.0.0.1",
        )),
    }
}

#[cfg(test)]
mod tests;
