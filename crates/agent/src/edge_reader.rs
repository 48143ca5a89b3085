//! Reads the secrets of one consumer from an edge, for `get`, `watch`, `exec` and `render`.
//!
//! A token may be replaced while a command runs. So when the edge rejects the token, it is fetched again, and the call
//! is repeated with the new one. A command that runs for long makes its later reads through [`Following`], which says
//! when they fail and when they work again.

use std::{sync::Arc, time::Duration};

use cli_core::{EdgeArgs, Failure, Output, Session, misused, rejects_caller};
use client::{Client, ClientError, Config, Token};
use parking_lot::Mutex;
use runtime::{
    RealClock,
    follow::{Follower, Notice},
};
use tokio::time::Instant;
use wire::{ErrorKind, PublicError, ReaderKind, v1};
use zeroize::Zeroizing;

use crate::{
    credential::Credential,
    edge_choice::{EdgeChoice, choose_ca, choose_credential, choose_edge},
    github_log::GitHubLog,
};

/// The timeout of a call to a local edge once the reader follows it.
const FOLLOWING_TIMEOUT: Duration = Duration::from_secs(10);
/// Secrets that need several calls are read at most this often, if they change in between.
const READS_MAX: usize = 5;

type Outcome = Result<v1::Found, PublicError>;

pub(crate) struct EdgeReader {
    consumer: v1::ConsumerRef,
    /// Set if the token can change, with the least time between two renewals.
    renewable: Option<(Credential, Duration)>,
    pub(crate) is_remote: bool,
    timeout: Duration,
    github_log: Option<GitHubLog>,
    connection: Mutex<Connection>,
}

struct Connection {
    client: Client,
    /// Without a token, the edge identifies the caller by its user.
    token: Zeroizing<String>,
    last_renewal: Option<(Instant, Result<bool, Failure>)>,
}

impl EdgeReader {
    /// Makes a reader whose calls wait for the edge, for up to `--timeout`. At boot a service may start before its
    /// edge.
    pub(crate) async fn new(
        session: &Session,
        consumer: v1::ConsumerRef,
        source: &EdgeArgs,
        (kind, instance): (ReaderKind, String),
    ) -> Result<Self, Failure> {
        let edge = choose_edge(session, source)?;
        let timeout = session.global.timeout;
        let mut issued = None;
        let is_remote = matches!(edge, EdgeChoice::Remote(_));
        let mut fetch = async |credential: &Credential| {
            Ok::<_, Failure>(
                issued.insert(Box::pin(credential.fetch(&consumer, timeout)).await?).lookup_addresses.clone(),
            )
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
                let credential = choose_credential(session, source, &read_ca().map_err(misused)?)?;
                let addresses = [given, fetch(&credential).await?].into_iter().find(|addresses| !addresses.is_empty());
                let addresses = addresses.ok_or_else(|| {
                    Failure::usage("no edge is known: pass `--edge https://HOST:PORT`, or set CINNABAR_EDGE")
                })?;
                (Config::edges(addresses, read_ca).map_err(misused)?, Some(credential))
            }
        };
        let client =
            Client::new(session.add_patience(config.reader(kind, instance), "the edge".to_owned())).map_err(misused)?;
        let reader = Self {
            consumer,
            renewable: credential
                .and_then(|credential| credential.find_renewal_pause().map(|pause| (credential, pause))),
            is_remote,
            timeout,
            github_log: is_remote.then(|| GitHubLog::open(session.out)).flatten(),
            connection: Mutex::new(Connection { client, token: Zeroizing::default(), last_renewal: None }),
        };
        issued.map(|issued| reader.use_token(issued)).transpose()?;
        Ok(reader)
    }

    /// Call this before a value leaves the process.
    pub(crate) fn mask<'a>(&self, values: impl IntoIterator<Item = &'a v1::Found>) -> Result<(), Failure> {
        let masked = self.github_log.as_ref().map_or(Ok(()), |log| log.mask(values));
        masked.map_err(|error| Failure::failed(format!("cannot mask values in the job's log: {error}")))
    }

    /// Begins to follow the edge, with a read `every` so often. From now on calls no longer wait for an edge that is
    /// away, because [`Following`] must learn of that.
    pub(crate) fn follow(&self, session: &Session, every: Duration) -> Following {
        let client = &mut self.connection.lock().client;
        *client = client.impatient().timeout(if self.is_remote { self.timeout } else { FOLLOWING_TIMEOUT });
        Following { follower: Follower::new(Arc::new(RealClock::new()), every), out: session.out }
    }

    /// Lists the secrets that the consumer may read, all from one state. A new value has a new tag.
    pub(crate) async fn list_bound(&self) -> Result<v1::ListBoundReply, Failure> {
        let request = v1::ListBoundRequest { consumer: Some(self.consumer.clone()), freshness: None };
        self.call(async |client| client.list_bound(request.clone()).await).await
    }

    /// Reads any number of secrets, all from one state. If they need several calls, they are read until two passes
    /// agree.
    pub(crate) async fn get_many(&self, wanted: Vec<v1::Wanted>) -> Result<Vec<Outcome>, Failure> {
        let mut earlier = Vec::new();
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
            if wanted.len() <= wire::GET_MANY_MAX || tags == earlier {
                self.mask(outcomes.iter().flatten())?;
                return Ok(outcomes);
            }
            earlier = tags;
            outcomes.into_iter().flatten().for_each(|found| drop(Zeroizing::new(found.value)));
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

    /// Makes a call. If the edge rejects the token and there is another one by now, it repeats the call with that.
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

    /// Returns whether there is another token.
    async fn renew_token(&self) -> Result<bool, Failure> {
        let Some((credential, pause)) = &self.renewable else { return Ok(false) };
        if let Some((_, outcome)) = self.connection.lock().last_renewal.clone().filter(|(at, _)| at.elapsed() < *pause)
        {
            return outcome.map(|_| false);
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
        self.connection.lock().last_renewal = Some((Instant::now(), outcome.clone()));
        outcome
    }

    /// Keeps the connection, and so the edge. Returns whether the token is new.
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

/// Makes the reads of a command that runs for long.
pub(crate) struct Following {
    follower: Follower<Failure>,
    out: Output,
}

impl Following {
    /// Pauses, and calls `read` until it succeeds. It says once why that fails, and once that it works again, also with
    /// `--quiet`.
    pub(crate) async fn next<T>(&mut self, read: impl AsyncFnMut() -> Result<T, Failure>) -> T {
        let out = self.out;
        let report = |notice: Notice<'_, Failure>| match notice {
            Notice::Lost(failure) => out.warn(&format!("cannot watch for new values; retrying: {failure}")),
            Notice::Regained => out.warn("resumed watching for new values"),
        };
        self.follower.next(read, report).await
    }
}
