//! Reads the secrets of one consumer from an edge, for `get`, `exec` and `render`.
//!
//! A token may be replaced while a command runs, so when the edge rejects it, the reader fetches the token again and
//! retries. Long-running commands poll through [`Following`], which warns while reads fail and when they
//! recover.

use std::time::Duration;

use cli_core::{EdgeArgs, Failure, Following, Session, misused, rejects_caller};
use client::{Client, ClientError, Config, Token};
use parking_lot::Mutex;
use tokio::time::Instant;
use wire::{ErrorKind, PublicError, ReaderKind, v1};
use zeroize::Zeroizing;

use crate::{
    credential::Credential,
    edge_choice::{EdgeChoice, choose_addresses, choose_ca, choose_credential, choose_edge, choose_proxy},
    github_log::GitHubLog,
};

/// The timeout for each call to a local edge while a long-running command polls for changes.
const FOLLOWING_TIMEOUT: Duration = Duration::from_secs(10);
/// How many times `get_many` may read the secrets to get a consistent result. It reads them repeatedly only if they do
/// not fit in one call.
const READS_MAX: usize = 5;

type Outcome = Result<v1::Found, PublicError>;

pub(crate) struct EdgeReader {
    consumer: v1::ConsumerRef,
    /// The source of new tokens, or `None` if the token cannot change.
    renewable: Option<RenewableCredential>,
    pub(crate) is_remote: bool,
    timeout: Duration,
    github_log: Option<GitHubLog>,
    connection: Mutex<Connection>,
}

struct RenewableCredential {
    credential: Credential,
    min_interval: Duration,
}

#[derive(Clone)]
struct Renewal {
    at: Instant,
    /// Whether the token changed.
    outcome: Result<bool, Failure>,
}

struct Connection {
    client: Client,
    /// The token in use. If it is empty, the edge identifies the caller by its uid.
    token: Zeroizing<String>,
    last_renewal: Option<Renewal>,
}

impl EdgeReader {
    /// Creates a reader whose calls wait up to `--timeout` for the edge, because at boot a service may start before its
    /// edge.
    pub(crate) async fn new(
        session: &Session,
        consumer: v1::ConsumerRef,
        source: &EdgeArgs,
        kind: ReaderKind,
        instance: String,
    ) -> Result<Self, Failure> {
        let edge = choose_edge(session, source)?;
        let timeout = session.global.timeout;
        let is_remote = matches!(edge, EdgeChoice::Remote(_));

        // An edge knows the machine of a local caller, but not of a remote one.
        let is_remote_unit = is_remote && kind == ReaderKind::Exec && !instance.is_empty();
        let instance = if is_remote_unit { crate::in_use::add_machine_name(&instance) } else { instance };

        // `fetch` keeps the token in `issued`, and returns any edge addresses that came with it.
        let mut issued = None;
        let mut fetch = async |credential: &Credential| {
            let reply = Box::pin(credential.fetch(&consumer, timeout)).await?;
            Ok::<_, Failure>(issued.insert(reply).lookup_addresses.clone())
        };
        let (config, credential) = match edge {
            EdgeChoice::Socket(path) => {
                let credential = source.token_file.clone().map(Credential::File);
                if let Some(credential) = &credential {
                    fetch(credential).await?;
                }
                (Config::unix(path), credential)
            }
            EdgeChoice::Remote(given) => {
                let read_ca = choose_ca(session, source)?;
                let ca = read_ca().map_err(misused)?;
                let credential = choose_credential(session, source, &ca)?;
                let addresses = choose_addresses(session, given, fetch(&credential).await?).await?;
                (
                    Config::edges(addresses, read_ca).map_err(misused)?.proxy(choose_proxy(session, &ca)?),
                    Some(credential),
                )
            }
        };

        let client =
            Client::new(session.with_retries_until_timeout(config.reader(kind, instance), "the edge".to_owned()))
                .map_err(misused)?;
        let renewable = credential.and_then(|credential| {
            let min_interval = credential.min_renewal_interval()?;
            Some(RenewableCredential { credential, min_interval })
        });
        let reader = Self {
            consumer,
            renewable,
            is_remote,
            timeout,
            github_log: if is_remote { GitHubLog::open(session.out) } else { None },
            connection: Mutex::new(Connection { client, token: Zeroizing::default(), last_renewal: None }),
        };

        if let Some(issued) = issued {
            reader.use_token(issued)?;
        }
        Ok(reader)
    }

    /// Returns `KIND/NAME`.
    pub(crate) fn name_consumer(&self) -> String {
        display::format_consumer(self.consumer.kind, &self.consumer.name)
    }

    /// Masks the values in a GitHub Actions log. Call this before a value leaves the process.
    pub(crate) fn mask<'a>(&self, values: impl IntoIterator<Item = &'a v1::Found>) -> Result<(), Failure> {
        let Some(log) = &self.github_log else { return Ok(()) };
        log.mask(values).map_err(|error| Failure::failed(format!("cannot mask values in the job's log: {error}")))
    }

    /// Switches to polling at `interval`. Calls no longer wait for an unavailable edge, because [`Following`] must see
    /// the failure to report it.
    pub(crate) fn follow(&self, session: &Session, interval: Duration) -> Following {
        let client = &mut self.connection.lock().client;
        *client = client.impatient().timeout(if self.is_remote { self.timeout } else { FOLLOWING_TIMEOUT });
        Following::new(session, interval, "watch for new values", "resumed watching for new values")
    }

    /// Lists the secrets that the consumer may read, from one consistent state. Each has a tag, which changes when the
    /// secret's value does.
    pub(crate) async fn list_bound(&self) -> Result<v1::ListBoundReply, Failure> {
        let request = v1::ListBoundRequest { consumer: Some(self.consumer.clone()), freshness: None };
        self.call(async |client| client.list_bound(request.clone()).await).await
    }

    /// Reads any number of secrets as they were at one moment. If that takes several calls, a secret may change between
    /// the calls. All secrets are then read again until two consecutive results are equal.
    pub(crate) async fn get_many(&self, wanted: Vec<v1::Wanted>) -> Result<Vec<Outcome>, Failure> {
        let mut previous_tags = Vec::new();
        for _ in 0..READS_MAX {
            let mut outcomes = Vec::with_capacity(wanted.len());
            for part in wanted.chunks(wire::GET_MANY_MAX) {
                let request = v1::GetManyRequest {
                    consumer: Some(self.consumer.clone()),
                    wanted: part.to_vec(),
                    freshness: None,
                };
                outcomes.extend(self.call(async |client| client.get_many(request.clone()).await).await?);
            }

            let tags: Vec<_> = outcomes.iter().map(|outcome| outcome.as_ref().ok().map(|found| found.tag)).collect();
            if wanted.len() <= wire::GET_MANY_MAX || tags == previous_tags {
                self.mask(outcomes.iter().flatten())?;
                return Ok(outcomes);
            }

            previous_tags = tags;
            for found in outcomes.into_iter().flatten() {
                drop(Zeroizing::new(found.value));
            }
        }
        Err(Failure::with_kind(ErrorKind::Busy, "the secrets kept changing while being read: try again"))
    }

    pub(crate) async fn report_use(&self, report: v1::ReportUseRequest) -> Result<v1::ReportUseReply, Failure> {
        let request = v1::ReportUseRequest { consumer: Some(self.consumer.clone()), ..report };
        self.call(async |client| client.report_use(request.clone()).await).await
    }

    pub(crate) async fn report_result(
        &self,
        wanted: v1::Wanted,
        result: v1::UseResult,
        reason: Option<&str>,
    ) -> Result<(), Failure> {
        let request = v1::GetRequest { consumer: Some(self.consumer.clone()), wanted: Some(wanted), freshness: None };
        self.call(async |client| client.report_result(request.clone(), result, reason).await).await
    }

    /// Calls the edge. If it rejects the token and a new token is available, retries once.
    pub(crate) async fn call<T>(&self, send: impl AsyncFn(Client) -> Result<T, ClientError>) -> Result<T, Failure> {
        let client = || self.connection.lock().client.clone();
        let sent = self.connection.lock().token.clone();

        match send(client()).await {
            Err(error) if rejects_caller(error.kind()) || error.error.reason == wire::reason::SIGNING_KEY_UNKNOWN => {
                let was_renewed = self.connection.lock().token != sent;
                if was_renewed || Box::pin(self.renew_token()).await? {
                    Ok(send(client()).await?)
                } else {
                    Err(error.into())
                }
            }
            response => Ok(response?),
        }
    }

    /// Fetches the token from its source again, and returns whether the token changed.
    async fn renew_token(&self) -> Result<bool, Failure> {
        let Some(RenewableCredential { credential, min_interval }) = &self.renewable else { return Ok(false) };
        if let Some(last) = self.connection.lock().last_renewal.clone()
            && last.at.elapsed() < *min_interval
        {
            return last.outcome.map(|_| false);
        }

        let explain = |failure: Failure| match failure.kind() {
            Some(_) => failure,
            None => {
                Failure::with_code(ErrorKind::Revoked.exit_code(), format!("the edge rejected the token; {failure}"))
            }
        };
        let outcome = credential
            .fetch(&self.consumer, self.timeout)
            .await
            .and_then(|issued| self.use_token(issued))
            .map_err(explain);

        self.connection.lock().last_renewal = Some(Renewal { at: Instant::now(), outcome: outcome.clone() });
        outcome
    }

    /// Switches tokens without reconnecting, so the reader stays on the same edge. Returns whether the token changed.
    fn use_token(&self, v1::ReadTokenReply { token: text, receipt, .. }: v1::ReadTokenReply) -> Result<bool, Failure> {
        let token = if self.is_remote {
            Token::for_edge(&text).map_err(Failure::usage)?
        } else {
            Token::new(text.clone()).map_err(misused)?
        };

        let mut connection = self.connection.lock();
        connection.client = connection.client.token(token);
        connection.client.require_position(receipt.and_then(|receipt| receipt.position));
        Ok(std::mem::replace(&mut connection.token, text.into()) != connection.token)
    }
}
