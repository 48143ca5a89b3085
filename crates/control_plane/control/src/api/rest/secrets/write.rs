//! Creates, updates and deletes secrets with `Secrets.Write`. Cloudflare's API has a route for each of these jobs, so an
//! error is reported with that route's code, and with the names of its fields.

use state::Reason;
use types::SecretName;
use wire::{ErrorKind, PublicError, v1};

use super::fingerprint;
use crate::{
    api::rest::{request::RestRequest, response::Failure},
    error::from_rejection,
    operations::secrets::{WRITE, check_count},
};

pub(crate) const CREATE: &str = "secrets.create";
pub(crate) const SET_VALUE: &str = "secrets.set_value";
pub(crate) const EDIT: &str = "secrets.edit";
pub(crate) const DELETE: &str = "secrets.delete";

pub(super) async fn create(
    request: &mut RestRequest,
    secrets: Vec<v1::NewSecret>,
) -> Result<(Vec<v1::Secret>, Option<v1::Receipt>), Failure> {
    check_count("secrets", secrets.len(), "is empty: specify at least one secret")?;
    let first_name = secrets.first().map(|secret| secret.name.clone()).unwrap_or_default();

    let wanted = fingerprint::Create { store: Some(request.store()), secrets };
    request.identify_by(CREATE, &wanted);

    let put = wanted.secrets.into_iter().map(|secret| v1::SecretPut {
        name: secret.name,
        value: secret.value,
        must_not_exist: true,
        scopes: Some(v1::ScopeList { scopes: secret.scopes }),
        comment: Some(secret.comment),
        // This keeps a locked node from forwarding the write to 0.4.0, which would not recognise its retries.
        reminder: Some(v1::Reminder::default()),
        ..Default::default()
    });
    let message = v1::WriteSecretsRequest { store: wanted.store, put: put.collect(), ..Default::default() };
    let report = |error| Failure::for_operation(CREATE, explain_failed_creation(error, first_name));
    let reply = request.run_and_report(&WRITE, message, report).await?;

    Ok((reply.secrets.into_iter().filter_map(|written| written.secret).collect(), reply.receipt))
}

/// Sets the error's subject to what Cloudflare's message contains: the name that is taken, or the quota.
fn explain_failed_creation(error: PublicError, first_name: String) -> PublicError {
    if error.reason == "condition_failed"
        && let Some(Ok(secret)) =
            error.argument("secrets").and_then(|names| names.split(", ").next()).map(SecretName::new)
    {
        let subject = secret.to_string();
        let taken = from_rejection(Reason::SecretExists { secret }.into());
        return taken.with_subject(subject).with_request_id(error.request_id).into_public();
    }

    match error.kind {
        _ if error.reason == "secret_named_twice" => {
            let message = error.message.replace("put[", "secrets[");
            PublicError { kind: ErrorKind::AlreadyExists, message, ..error }.with_subject(first_name)
        }
        // An identical request has just created all of them.
        ErrorKind::AlreadyExists => error.with_subject(first_name),
        ErrorKind::QuotaExceeded => {
            let max = error.argument("max").unwrap_or_default().to_owned();
            error.with_subject(max)
        }
        _ => rename_field(error, |field| Some(format!("secrets[{}", field.strip_prefix("put[")?))),
    }
}

pub(super) async fn set_value(
    request: &mut RestRequest,
    wanted: fingerprint::SetValue,
    leave_outdated: bool,
) -> Result<(Option<v1::Secret>, Option<v1::Receipt>), Failure> {
    request.identify_by(SET_VALUE, &wanted);

    let fingerprint::SetValue { value, expect_version, comment, scopes, plan, etag, .. } = wanted;
    let secret = request.secret().secret;
    let put = v1::SecretPut { secret, value, expect_version, scopes, comment, etag, ..Default::default() };
    let message = v1::WriteSecretsRequest {
        store: Some(request.store()),
        put: vec![put],
        plan,
        leave_outdated,
        ..Default::default()
    };
    let rename = |field: &str| field.strip_prefix("put[0].").map(str::to_owned);
    let report = |error| Failure::for_operation(SET_VALUE, rename_field(error, rename));

    let mut reply = request.run_and_report(&WRITE, message, report).await?;
    Ok((reply.secrets.pop().and_then(|written| written.secret), reply.receipt))
}

pub(super) async fn delete(
    request: &mut RestRequest,
    secrets: Vec<String>,
    etags: Vec<String>,
    force: bool,
) -> Result<Option<v1::Receipt>, Failure> {
    check_count("secrets", secrets.len(), "is empty: specify the secrets to delete")?;

    let wanted = fingerprint::Delete { store: Some(request.store()), secrets, force, etags };
    request.identify_by(DELETE, &wanted);

    let etag = wanted.etags.concat();
    let to_deletion = |secret| v1::SecretDeletion { secret, etag: etag.clone(), ..Default::default() };
    let delete = wanted.secrets.into_iter().map(to_deletion).collect();
    let message = v1::WriteSecretsRequest { store: Some(request.store()), delete, force, ..Default::default() };
    let rename = |field: &str| Some(format!("secrets[{}", field.strip_prefix("delete[")?.split_once('.')?.0));
    let report = |error| Failure::for_operation(DELETE, rename_field(error, rename));
    Ok(request.run_and_report(&WRITE, message, report).await?.receipt)
}

/// Changes the path of the field that an error is about, if `rename` returns a new one.
fn rename_field(mut error: PublicError, rename: impl Fn(&str) -> Option<String>) -> PublicError {
    let Some(path) = error.argument("field").and_then(rename) else { return error };
    error.message = error.message.replacen(&error.subject, &path, 1);
    error.with_argument("field", &path).with_subject(path)
}
