//! Exposes the parsers of REST requests for fuzzing.

use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri};
use serde::Serialize;
use serde_json::{Value, json};
use types::{BindingName, Comment, SecretName, SecretScopes, StoreName};
use wire::{
    parse::{self, ConsumerTarget, SecretTarget, StoreTarget},
    v1,
};
use zeroize::Zeroizing;

use super::{
    bindings, body, headers::RetryHeaders, instant::instant_in_query, normalize_slashes, objects, query::Query,
    secrets, stores, versions,
};
use crate::{
    error::ApiError,
    request::{
        call::{Credential, read_token},
        resolve::parse_required,
    },
};

/// A part of a request, with its parser.
#[derive(Clone, Copy, Debug)]
pub struct Form {
    pub name: &'static str,
    /// Parses the part, or returns an error message.
    pub read: fn(&[u8]) -> Result<Read, String>,
}

#[derive(Debug)]
pub struct Read {
    /// A summary of the parsed input. It contains only what a response could show, so never a secret value.
    pub said: String,
    /// The parsed input, encoded again for a round-trip check. Parsing these bytes must give the same `said`.
    pub again: Option<Vec<u8>>,
}

const FORMS: &[Form] = &[
    Form { name: "a store to be made", read: |bytes| store(bytes).map_err(into_message) },
    Form { name: "secrets to be made", read: |bytes| new_secrets(bytes).map_err(into_message) },
    Form { name: "a change of a secret", read: |bytes| edits(bytes).map_err(into_message) },
    Form { name: "a copy of a secret", read: |bytes| copy(bytes).map_err(into_message) },
    Form { name: "secrets to be deleted", read: |bytes| ids(bytes).map_err(into_message) },
    Form { name: "a binding to be made", read: |bytes| binding(bytes).map_err(into_message) },
    Form { name: "a version to roll back to", read: |bytes| rollback(bytes).map_err(into_message) },
    Form { name: "a query", read: |bytes| query(bytes).map_err(into_message) },
    Form { name: "headers", read: |bytes| headers(bytes).map_err(into_message) },
    Form { name: "an address", read: address },
    Form { name: "a write as JSON", read: |bytes| json_write(bytes).map_err(into_message) },
];

pub const fn forms() -> &'static [Form] {
    FORMS
}

fn into_message(error: ApiError) -> String {
    error.into_public().message
}

fn to_json(response: impl Serialize) -> Value {
    serde_json::to_value(response).unwrap_or_default()
}

fn read(said: String, again: &Value) -> Read {
    Read { said, again: Some(again.to_string().into_bytes()) }
}

fn json_write(bytes: &[u8]) -> Result<Read, ApiError> {
    let write = crate::api::json::parse_write(bytes)?;
    Ok(Read { said: format!("{} puts and {} deletions", write.put.len(), write.delete.len()), again: None })
}

fn store(bytes: &[u8]) -> Result<Read, ApiError> {
    let (_, parsed) = stores::read_new_store(bytes)?;
    let name: StoreName = parse::name("name", parsed.name)?;
    let response = objects::Store::from(v1::Store { name: name.to_string(), ..Default::default() });
    Ok(read(name.to_string(), &to_json(response)))
}

fn secret(name: &SecretName, scopes: SecretScopes, comment: &Comment) -> (String, Value) {
    let secret = v1::Secret { name: name.to_string(), comment: comment.as_str().to_owned(), ..Default::default() };
    let said = format!("{:?} {scopes:?} {:?}", secret.name, secret.comment);
    let mut response = to_json(objects::Secret::from(secret));
    response["scopes"] = json_scopes(scopes);
    (said, response)
}

/// Converts scopes to the JSON that a client would send.
fn json_scopes(scopes: SecretScopes) -> Value {
    match scopes {
        SecretScopes::OfStore => Value::Null,
        SecretScopes::Own(own) => own.iter().map(|scope| scope.name()).collect(),
    }
}

fn new_secrets(bytes: &[u8]) -> Result<Read, ApiError> {
    let (_, parsed) = secrets::read_new_secrets(bytes)?;

    let mut all = String::new();
    let mut again = Vec::new();
    for message in secrets::new_secrets(parsed)? {
        let (new, value) = parse::new_secret(message)?;
        drop(Zeroizing::new(value));
        let (said, mut response) = secret(&new.name, new.scopes, &new.comment);
        response["value"] = json!("hidden");
        all.push_str(&said);
        again.push(response);
    }
    Ok(read(all, &Value::Array(again)))
}

fn edits(bytes: &[u8]) -> Result<Read, ApiError> {
    let secrets::Edits { scopes, comment, expect_version, expires, rotate_every_ms, .. } = body::secret_json(bytes)?;
    let scopes = scopes.map(|names| parse::scopes("scopes", &names)).transpose()?;
    let comment: Option<Comment> = comment.map(|text| parse::name("comment", text)).transpose()?;
    let comment = comment.as_ref().map(Comment::as_str);
    let expires = expires
        .as_deref()
        .map(secrets::parse_expiry)
        .transpose()?
        .map(|end| if end == 0 { String::new() } else { objects::time(end) });

    let said = format!("{scopes:?} {comment:?} {expect_version:?} {expires:?} {rotate_every_ms:?}");
    let mut again = json!({ "expect_version": expect_version, "expires": expires, "rotate_every_ms": rotate_every_ms });
    // Omit `comment` and `scopes` if they are unchanged, because `null` would reset them.
    if let Some(comment) = comment {
        again["comment"] = json!(comment);
    }
    if let Some(scopes) = scopes {
        again["scopes"] = json_scopes(scopes);
    }
    Ok(read(said, &again))
}

fn copy(bytes: &[u8]) -> Result<Read, ApiError> {
    let secrets::DuplicateBody { name, scopes, comment } = body::json(bytes)?;
    let name: SecretName = parse::name("name", name)?;
    let comment: Comment = parse::name("comment", comment.unwrap_or_default())?;
    let (said, response) = secret(&name, parse::scopes("scopes", &secrets::scope_names(scopes))?, &comment);
    Ok(read(said, &response))
}

fn ids(bytes: &[u8]) -> Result<Read, ApiError> {
    let body::Ids { ids } = body::ids(bytes)?;
    Ok(read(format!("{ids:?}"), &json!({ "ids": ids })))
}

fn binding(bytes: &[u8]) -> Result<Read, ApiError> {
    let v1::BindRequest { consumer, name, target, .. } = bindings::read_binding("acme".to_owned(), bytes)?;
    let consumer: ConsumerTarget = parse_required("consumer", consumer)?;
    let name: BindingName = parse::name("name", name)?;
    let (store_id, secret_name) = match target {
        Some(v1::bind_request::Target::Secret(secret)) => {
            let target: SecretTarget = parse_required("secret", Some(secret))?;
            (target.store.map(|store| store.to_string()).unwrap_or_default(), Some(target.secret.to_string()))
        }
        Some(v1::bind_request::Target::Store(store)) => {
            (parse_required::<StoreTarget, _>("store", Some(store))?.store.to_string(), None)
        }
        None => return Err(parse::FieldError::missing("target").into()),
    };

    let said = format!("{}/{} {name} {store_id} {secret_name:?}", consumer.kind, consumer.name);
    let mut response = to_json(bindings::Binding::from(v1::Binding {
        consumer_kind: v1::ConsumerKind::from(consumer.kind).into(),
        consumer_name: consumer.name.to_string(),
        name: name.to_string(),
        store_id,
        ..Default::default()
    }));
    response["secret_name"] = json!(secret_name);
    Ok(read(said, &response))
}

fn rollback(bytes: &[u8]) -> Result<Read, ApiError> {
    let parsed: versions::Rollback = body::version_json(bytes)?;
    Ok(read(format!("{parsed:?}"), &json!({ "version": parsed.version })))
}

/// Parses every query parameter that any route uses.
fn query(bytes: &[u8]) -> Result<Read, ApiError> {
    let query = Query::from_text(&String::from_utf8_lossy(bytes))?;
    let descending = query.is_descending()?;
    let force = query.flag("force")?;
    let numbers = [query.number("limit")?, query.number("wait_seconds")?];
    let instants = [query.get("since"), query.get("before")]
        .map(|text| text.map(|text| instant_in_query("since", text)).transpose());
    let [since, before] = instants;
    let times = [since?, before?].map(|time| time.map(|time| objects::time(time.get())));

    let consumer = query.get("consumer").map(|text| bindings::parse_consumer(text, String::new())).transpose()?;
    let consumer = consumer.map(|named| parse_required::<ConsumerTarget, _>("consumer", Some(named))).transpose()?;
    let consumer = consumer.map(|named| format!("{}/{}", named.kind, named.name));

    let order = query.get("order");
    let search = query.get("search");
    let scopes = query.all("scopes");
    let page = query.page;
    let per_page = query.per_page;
    let said = format!(
        "{page} {per_page} {descending} {force} {numbers:?} {times:?} {consumer:?} {order:?} {search:?} {scopes:?}"
    );

    let mut again = form_urlencoded::Serializer::new(String::new());
    again
        .append_pair("direction", if descending { "desc" } else { "asc" })
        .append_pair("force", if force { "true" } else { "false" });
    let [limit, wait] = numbers.map(|number| number.map(|number| number.to_string()));
    let [since, before] = times;
    let numbers = [
        ("page", Some(page.to_string())),
        ("per_page", Some(per_page.to_string())),
        ("limit", limit),
        ("wait_seconds", wait),
    ];
    let texts = [("since", since), ("before", before), ("consumer", consumer)];
    let others = [("order", order.map(str::to_owned)), ("search", search.map(str::to_owned))];
    let scopes = scopes.into_iter().map(|scope| ("scopes", Some(scope)));

    for (key, text) in numbers.into_iter().chain(texts).chain(others).chain(scopes) {
        if let Some(text) = text {
            again.append_pair(key, &text);
        }
    }
    Ok(Read { said, again: Some(again.finish().into_bytes()) })
}

/// Reads headers from lines with a name, a colon and a value.
fn headers(bytes: &[u8]) -> Result<Read, ApiError> {
    let mut map = HeaderMap::new();
    for line in bytes.split(|byte| *byte == b'\n') {
        let mut parts = line.splitn(2, |byte| *byte == b':');
        let (Some(name), Some(value)) = (parts.next(), parts.next()) else { continue };
        if let (Ok(name), Ok(value)) = (HeaderName::from_bytes(name), HeaderValue::from_bytes(value.trim_ascii())) {
            map.append(name, value);
        }
    }

    let RetryHeaders { id, count } = RetryHeaders::from_headers(&map)?;
    let token = match read_token(&map) {
        None => "no token",
        Some(Credential::Token(_)) => "a token",
        Some(_) => "no good token",
    };

    let mut again = Vec::new();
    let ids = id.map(|id| format!("idempotency-key: {id}\n"));
    let counts = count.map(|count| format!("x-stainless-retry-count: {count}\n"));
    for line in [ids, counts].into_iter().flatten() {
        again.extend_from_slice(line.as_bytes());
    }
    let again = (token == "no token").then_some(again);
    Ok(Read { said: format!("{id:?} {count:?} {token}"), again })
}

/// Normalizes slashes, which is idempotent.
fn address(bytes: &[u8]) -> Result<Read, String> {
    let uri = Uri::try_from(bytes).map_err(|error| error.to_string())?;
    let single = normalize_slashes(&uri).unwrap_or(uri).to_string();
    Ok(Read { again: Some(single.clone().into_bytes()), said: single })
}
