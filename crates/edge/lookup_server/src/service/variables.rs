//! Serves `/v1/variables`: all of a consumer's variables as one JSON object, and a long poll for their changes.

use std::{collections::BTreeMap, time::Duration};

use base64::prelude::{BASE64_STANDARD, Engine};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use lookup::{
    Caller, Lookup, LookupError, OpenConnection, VariableWatch, Variables, VariablesHead, VariablesTag, VariablesUse,
};
use parking_lot::Mutex;
use serde::Serialize;
use tonic::body::Body;
use wire::{ReaderKind, parse::FieldError};
use zeroize::Zeroizing;

use super::{
    Credential, Service,
    http::{HttpError, POLL_INTERVAL, UrlTarget, held_body, json_response},
    permits::PermitOwner,
};

/// A rollout advances only after a report from beyond its soak time, so a reader with a candidate must poll often.
const CANDIDATE_WAIT_MAX: Duration = Duration::from_secs(1);

/// The decrypted values. A value counts as text if an environment variable can hold it, and it is UTF-8.
#[derive(Default, Serialize)]
pub(super) struct OpenedVariables<'a> {
    #[serde(rename = "variables")]
    pub(super) text: BTreeMap<&'a str, String>,
    base64: BTreeMap<&'a str, String>,
}

impl<'a> OpenedVariables<'a> {
    /// These are copies of the plaintext for one response. Guarantee P2 documents that exception.
    pub(super) fn decrypt(lookup: &Lookup, variables: &'a Variables) -> Result<Self, LookupError> {
        let mut opened = Self::default();
        for (name, authorized) in &variables.values {
            let found = lookup.decrypt(authorized)?;
            match str::from_utf8(found.value.expose()) {
                Ok(text) if !text.contains('\0') => opened.text.insert(name, text.to_owned()),
                _ => opened.base64.insert(name, BASE64_STANDARD.encode(found.value.expose())),
            };
        }
        Ok(opened)
    }
}

#[derive(Serialize)]
struct VariablesBody<'a> {
    #[serde(flatten)]
    values: OpenedVariables<'a>,
    candidates: &'a [String],
    skipped: &'a BTreeMap<String, String>,
}

impl Service {
    pub(super) async fn serve_variables(
        &self,
        mut credential: Credential,
        mut target: UrlTarget,
        headers: &HeaderMap,
        on_long_poll: &(dyn Fn() + Sync),
    ) -> Result<Response<Body>, HttpError> {
        let received = headers.get(header::IF_NONE_MATCH).and_then(|tag| VariablesTag::parse(tag.to_str().ok()?));
        if target.using.is_some() && credential.kind != ReaderKind::Requests {
            // The values outlive a process such as curl, so only the instance's name can identify their holder.
            credential.forget_process();
        }
        if received.is_some() {
            self.drop_unreachable_position(&credential, &mut target).await?;
        }

        let connection = credential.observe_connection();
        let said = read_use(&credential, &target, received, connection.as_ref())?;
        let caller = self.find_http_caller(&credential, &target).await?;
        let responding = self.respond_with_variables(&credential, &caller, &target, received, said, on_long_poll);
        Ok(responding.await.map_err(|error| self.lookup.deny(&caller, None, error))?)
    }

    /// A follower's position only keeps it from going back, so it must not stop the follower after a restore.
    async fn drop_unreachable_position(
        &self,
        credential: &Credential,
        target: &mut UrlTarget,
    ) -> Result<(), LookupError> {
        let began = self.lookup.serving().now();
        let _waiting = self.begin_wait_if_behind(credential, target.freshness)?;
        self.lookup.wait_for_position(target.freshness, credential.position_timeout(&self.options)).await;
        target.freshness.min_position.take_if(|position| self.is_unreachable(*position, began));
        Ok(())
    }

    async fn respond_with_variables(
        &self,
        credential: &Credential,
        caller: &Caller,
        target: &UrlTarget,
        received: Option<VariablesTag>,
        said: Option<VariablesUse<'_>>,
        on_long_poll: &(dyn Fn() + Sync),
    ) -> Result<Response<Body>, LookupError> {
        let consumer = self.lookup.identify_reader(caller, target.freshness)?;
        let owner = || PermitOwner::Consumer(consumer.clone());
        let _permit = self.watches.take(owner, 1)?;
        let watch = VariableWatch::new(self.lookup.clone(), caller.clone(), consumer.clone(), target.freshness);

        if received.is_some() {
            let head = watch.refresh().await?;
            said.inspect(|said| watch.record_use(*said));

            let head = Mutex::new(head);
            let is_unchanged = || Some(head.lock().tag) == received;
            if let Some(wait) = target.wait
                && is_unchanged()
            {
                let VariablesHead { tag, names, .. } = *head.lock();
                let wait = if said.is_some() && tag.has_candidates() { wait.min(CANDIDATE_WAIT_MAX) } else { wait };

                on_long_poll();
                let _names = self.watched_names.take(owner, names)?;
                let _waiting = credential.begin_wait()?;
                let look_again = || async {
                    self.authenticator.confirm_caller(caller, self.lookup.serving())?;
                    let newest = watch.refresh().await?;
                    *head.lock() = newest;
                    Ok(is_unchanged())
                };
                self.wait_while(self.limit_long_poll(wait), POLL_INTERVAL, look_again).await?;
            }
            if is_unchanged() {
                let mut response = Response::new(Body::empty());
                *response.status_mut() = StatusCode::NOT_MODIFIED;
                return Ok(add_head(response, head.into_inner()));
            }
        }

        let variables = watch.authorize(said.is_some()).await?;
        let bytes = variables.values.iter().map(|(name, value)| name.len() + value.value_bytes()).sum();
        let permit = self.acquire_reply_permit(caller, bytes)?;
        let values = OpenedVariables::decrypt(&self.lookup, &variables)?;
        said.inspect(|said| watch.record_use(*said));

        let body = VariablesBody { values, candidates: &variables.candidates, skipped: &variables.skipped };
        let mut json = Zeroizing::new(serde_json::to_vec(&body).unwrap_or_default());
        json.push(b'\n');
        Ok(add_head(json_response(StatusCode::OK, held_body(bytes::Bytes::from_owner(json), permit)), variables.head))
    }
}

/// Returns `None` for a reader that does not report what it uses.
fn read_use<'a>(
    credential: &Credential,
    target: &'a UrlTarget,
    received: Option<VariablesTag>,
    connection: Option<&'a OpenConnection>,
) -> Result<Option<VariablesUse<'a>>, FieldError> {
    let failure = target.failure.as_deref();
    let using = match target.using.as_deref() {
        _ if failure.is_some() && received.is_none() => {
            return Err(FieldError::new("failure", "needs the ETag of the failed values in If-None-Match"));
        }
        None if failure.is_some() => return Err(FieldError::new("failure", "needs the parameter `using`")),
        None => return Ok(None),
        Some(_) if credential.instance.is_none() => {
            return Err(FieldError::new("using", "needs a name for this instance in the header Cinnabar-Instance"));
        }
        Some("") => None,
        Some(tag) => Some(VariablesTag::parse(tag).ok_or_else(|| FieldError::new("using", "is not an ETag"))?),
    };
    Ok(Some(VariablesUse { using, outdated: &target.outdated, received, failure, program: target.program, connection }))
}

fn add_head(mut response: Response<Body>, head: VariablesHead) -> Response<Body> {
    let headers = [
        (header::ETAG, Some(format!("\"{}\"", head.tag))),
        (HeaderName::from_static("cinnabar-position"), Some(head.position.to_string())),
        (HeaderName::from_static("cinnabar-age-ms"), head.age.millis().map(|age| age.to_string())),
    ];
    let valid = headers.into_iter().filter_map(|(name, text)| Some((name, HeaderValue::try_from(text?).ok()?)));
    response.headers_mut().extend(valid);
    response
}
