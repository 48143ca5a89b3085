//! Makes one attempt to hand a notice to a chat, a webhook, a command or stdout.
//!
//! The files with a URL or keys are read for each attempt, so they can be replaced without a restart. No message has a
//! URL's path, because that is the secret of a chat.

use std::{
    ffi::OsString,
    path::Path,
    process::Stdio,
    time::{Duration, UNIX_EPOCH},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use cli_core::{Failure, NotifyArgs, Session, failed, value::read_text};
use hmac::{Hmac, KeyInit as _, Mac as _};
use http_body_util::Full;
use hyper::{
    Request, StatusCode, Uri,
    header::{CONTENT_TYPE, HeaderMap, RETRY_AFTER},
};
use runtime::{
    RealClock,
    child::{self, Role},
    http::{HttpClient, describe_error},
};
use sha2::Sha256;
use tokio::{io::AsyncWriteExt as _, time::timeout};
use wire::v1;
use zeroize::Zeroizing;

use super::notice;

const COMMAND_TIMEOUT: Duration = Duration::from_mins(10);
const RETRY_AFTER_MAX: Duration = Duration::from_hours(1);
const KEY_PREFIX: &str = "whsec_";
const KEY_BYTES: std::ops::RangeInclusive<usize> = 24..=64;

pub(super) enum Undelivered {
    /// The next attempt comes no sooner than `wait`.
    ForNow {
        cause: String,
        wait: Duration,
    },
    ForGood(Failure),
}

fn retry(cause: impl ToString) -> Undelivered {
    Undelivered::ForNow { cause: cause.to_string(), wait: Duration::ZERO }
}

pub(super) struct Receiver<'a> {
    session: &'a Session,
    kind: Kind<'a>,
}

enum Kind<'a> {
    Stdout,
    Chat { client: HttpClient, url_file: &'a Path },
    Webhook { client: HttpClient, url: Uri, key_file: &'a Path },
    Command { program: &'a OsString, arguments: &'a [OsString] },
}

impl<'a> Receiver<'a> {
    /// Checks now what can be checked, because the first notice may come at night.
    pub(super) fn new(session: &'a Session, options: &'a NotifyArgs) -> Result<Self, Failure> {
        let client = || HttpClient::new(None).map_err(failed);
        let kind = if let Some(url_file) = &options.chat_url_file {
            read_url(session, url_file)?;
            Kind::Chat { client: client()?, url_file }
        } else if let Some((url, key_file)) = options.webhook.as_ref().zip(options.key_file.as_deref()) {
            read_keys(session, key_file)?;
            Kind::Webhook { client: client()?, url: parse_url("--webhook", url)?, key_file }
        } else if let Some((program, arguments)) = options.command.split_first() {
            let explain = |error| Failure::usage(format!("cannot run {}: {error}", program.display()));
            child::find_program(program, None).map_err(explain)?;
            Kind::Command { program, arguments }
        } else {
            Kind::Stdout
        };
        Ok(Self { session, kind })
    }

    pub(super) async fn send(&self, event: &v1::Event) -> Result<(), Undelivered> {
        match &self.kind {
            Kind::Stdout => self.session.out.line(&notice::to_json(event)).map_err(Undelivered::ForGood),
            Kind::Chat { client, url_file } => {
                let url = read_url(self.session, url_file).map_err(retry)?;
                self.post(client, Request::post(url), notice::to_chat(event)).await
            }
            Kind::Webhook { client, url, key_file } => {
                let body = notice::to_json(event);
                let timestamp = RealClock::wall_millis() / 1000;
                let keys = read_keys(self.session, key_file).map_err(retry)?;
                let request = Request::post(url)
                    .header("webhook-id", &event.id)
                    .header("webhook-timestamp", timestamp)
                    .header("webhook-signature", sign(&keys, &format!("{}.{timestamp}.{body}", event.id)));
                self.post(client, request, body).await
            }
            Kind::Command { program, arguments } => {
                let run = timeout(COMMAND_TIMEOUT, run_command(program, arguments, event)).await;
                match run.map_err(|_| retry("the command has run for ten minutes, and was killed"))?.map_err(retry)? {
                    status if status.success() => Ok(()),
                    status => Err(retry(format!("the command has failed ({status})"))),
                }
            }
        }
    }

    async fn post(
        &self,
        client: &HttpClient,
        request: hyper::http::request::Builder,
        body: String,
    ) -> Result<(), Undelivered> {
        let request = request.header(CONTENT_TYPE, "application/json").body(Full::from(body)).map_err(retry)?;
        let host = request.uri().host().unwrap_or_default().to_owned();
        let response = timeout(self.session.global.timeout, client.request(request)).await;
        let response = response.map_err(|_| retry(format!("{host} did not respond in time")))?;
        let response = response.map_err(|error| retry(format!("{host}: {}", describe_error(&error))))?;

        let cause = format!("{host} has responded with {}", response.status());
        match response.status() {
            status if status.is_success() => Ok(()),
            StatusCode::GONE => {
                Err(Undelivered::ForGood(Failure::failed(format!("{cause}, so it wants no more notices"))))
            }
            _ => Err(Undelivered::ForNow { cause, wait: read_retry_after(response.headers()).unwrap_or_default() }),
        }
    }
}

fn read_retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?;
    let now = UNIX_EPOCH + Duration::from_millis(RealClock::wall_millis());
    let until_date = || httpdate::parse_http_date(text).ok()?.duration_since(now).ok();
    Some(text.parse().ok().map(Duration::from_secs).or_else(until_date)?.min(RETRY_AFTER_MAX))
}

async fn run_command(
    program: &OsString,
    arguments: &[OsString],
    event: &v1::Event,
) -> std::io::Result<std::process::ExitStatus> {
    let variables = [
        ("CINNABAR_EVENT_ID", event.id.clone()),
        ("CINNABAR_EVENT_TYPE", notice::name_type(event)),
        ("CINNABAR_EVENT_POSITION", display::format_position(event.position)),
    ];
    let mut command = tokio::process::Command::from(child::prepare(program, Role::Hook, variables)?);
    let mut running = command.args(arguments).stdin(Stdio::piped()).kill_on_drop(true).spawn()?;

    if let Some(mut input) = running.stdin.take() {
        // A command need not read its input.
        let _ = input.write_all((notice::to_json(event) + "\n").as_bytes()).await;
    }
    running.wait().await
}

fn read_url(session: &Session, file: &Path) -> Result<Uri, Failure> {
    parse_url("--chat-url-file", &read_text("the chat's URL", file, session.global.timeout)?)
}

fn parse_url(option: &str, text: &str) -> Result<Uri, Failure> {
    let url = text.trim().parse::<Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("https" | "http")));
    match url {
        Some(url) if url.authority().is_some_and(|host| !host.as_str().contains('@')) => Ok(url),
        _ => Err(Failure::usage(format!("{option} needs a URL that begins with https://, without a user name"))),
    }
}

fn read_keys(session: &Session, file: &Path) -> Result<Vec<Zeroizing<Vec<u8>>>, Failure> {
    let decode = |line: &str| {
        let key = Zeroizing::new(STANDARD.decode(line.strip_prefix(KEY_PREFIX)?).ok()?);
        KEY_BYTES.contains(&key.len()).then_some(key)
    };
    let text = read_text("the signing key", file, session.global.timeout)?;
    let keys: Option<Vec<_>> = text.split_whitespace().map(decode).collect();

    keys.filter(|keys| !keys.is_empty()).ok_or_else(|| {
        Failure::usage(format!(
            "{} must hold `{KEY_PREFIX}` and 24 to 64 bytes in Base64. Make a key with `echo {KEY_PREFIX}$(openssl rand -base64 32)`",
            file.display()
        ))
    })
}

fn sign(keys: &[Zeroizing<Vec<u8>>], content: &str) -> String {
    let macs = keys.iter().filter_map(|key| Hmac::<Sha256>::new_from_slice(key).ok());
    let signatures =
        macs.map(|mac| format!("v1,{}", STANDARD.encode(mac.chain_update(content).finalize().into_bytes())));
    Vec::from_iter(signatures).join(" ")
}
