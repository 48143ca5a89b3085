//! Reads the secrets of one consumer from an edge, for `get`, `watch`, `exec` and `render`.
//!
//! A token may be replaced while a command runs. So when the edge refuses the token, its file is read again, and the call is repeated with
//! the new one. A command that runs for long makes its later reads through [`Following`], which says when they fail and when they work again.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use client::{Client, ClientError, Config, Token};
use parking_lot::Mutex;
use runtime::{
    RealClock,
    follow::{Follower, Notice},
};
use wire::{ErrorKind, PublicError, ReaderKind, v1};
use zeroize::Zeroizing;

use super::Session;
use crate::{Contexts, EdgeContext, Failure, Output, value};

/// An edge listens here unless its configuration says otherwise.
const USUAL_SOCKET: &str = "/run/cinnabar/edge.sock";
/// This variable names the file of a consumer's token, like `--token-file`.
const TOKEN_FILE_VARIABLE: &str = "CINNABAR_CONSUMER_TOKEN_FILE";
/// Secrets that need several calls are read at most this often, if they change in between.
const READS_MAX: usize = 5;

type Outcome = Result<v1::Found, PublicError>;

pub(crate) struct EdgeReader {
    edge: EdgeContext,
    consumer: v1::ConsumerRef,
    /// Without a token, the edge identifies the caller by its user.
    token_file: Option<TokenFile>,
    timeout: Duration,
    /// The settings for calls that do not wait for the edge.
    impatient: Config,
    connection: Mutex<Connection>,
}

struct Connection {
    /// The settings of the client, without the token.
    config: Config,
    token: Option<Zeroizing<String>>,
    client: Client,
}

struct TokenFile {
    path: PathBuf,
    /// Stdin and pipes can be read only once.
    can_be_read_again: bool,
}

impl EdgeReader {
    /// Makes a reader whose calls wait for the edge, for up to `--timeout`. At boot a service may start before its edge.
    pub(crate) fn new(
        session: &Session,
        consumer: v1::ConsumerRef,
        edge: Option<&str>,
        token_file: Option<&Path>,
        (kind, instance): (ReaderKind, String),
    ) -> Result<Self, Failure> {
        let (edge, timeout) = (choose_edge(session, edge)?, session.global.timeout);
        let token_file =
            token_file.map(|path| TokenFile { path: path.into(), can_be_read_again: path != Path::new("-") && path.is_file() });
        let token = token_file.as_ref().map(|file| file.read(timeout)).transpose()?;
        let impatient = Config::unix(&edge.socket).reader(kind, instance);
        let config = session.add_patience(impatient.clone(), "the edge".to_owned());
        let connection = Mutex::new(Connection::new(&edge, config, token)?);
        Ok(Self { edge, consumer, token_file, timeout, impatient, connection })
    }

    /// Begins to follow the edge, with a read `every` so often. From now on calls no longer wait for an edge that is away, because
    /// [`Following`] must learn of that.
    pub(crate) fn follow(&self, session: &Session, every: Duration) -> Result<Following, Failure> {
        let mut connection = self.connection.lock();
        *connection = Connection::new(&self.edge, self.impatient.clone(), connection.token.clone())?;
        Ok(Following { follower: Follower::new(Arc::new(RealClock::new()), every), out: session.out })
    }

    /// Lists the secrets that the consumer may read, all from one state. A new value has a new tag.
    pub(crate) async fn list_bound(&self) -> Result<v1::ListBoundReply, Failure> {
        let request = v1::ListBoundRequest { consumer: Some(self.consumer.clone()), freshness: None };
        self.call(async |client| client.list_bound(request.clone()).await).await
    }

    /// Reads any number of secrets, all from one state. If they need several calls, they are read until two passes agree.
    pub(crate) async fn get_many(&self, wanted: Vec<v1::Wanted>) -> Result<Vec<Outcome>, Failure> {
        let mut earlier = Vec::new();
        for _ in 0..READS_MAX {
            let mut outcomes = Vec::with_capacity(wanted.len());
            for part in wanted.chunks(wire::GET_MANY_MAX) {
                let request = v1::GetManyRequest { consumer: Some(self.consumer.clone()), wanted: part.to_vec(), freshness: None };
                outcomes.extend(self.call(async |client| client.get_many(request.clone()).await).await?);
            }
            let tags: Vec<_> = outcomes.iter().map(|outcome| outcome.as_ref().ok().map(|found| found.tag)).collect();
            if wanted.len() <= wire::GET_MANY_MAX || tags == earlier {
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

    pub(crate) async fn report_result(&self, wanted: v1::Wanted, result: v1::UseResult, reason: Option<&str>) -> Result<(), Failure> {
        let request = v1::GetRequest { consumer: Some(self.consumer.clone()), wanted: Some(wanted), freshness: None };
        self.call(async |client| client.report_result(request.clone(), result, reason).await).await
    }

    /// Makes a call. If the edge refuses the token and the file has another one by now, it repeats the call with that.
    pub(crate) async fn call<T>(&self, send: impl AsyncFn(Client) -> Result<T, ClientError>) -> Result<T, Failure> {
        let client = || self.connection.lock().client.clone();
        match send(client()).await {
            Err(error) if refuses_caller(error.kind()) && self.renew_token()? => Ok(send(client()).await?),
            answer => Ok(answer?),
        }
    }

    /// Reads the token's file again. Returns whether it has another token.
    fn renew_token(&self) -> Result<bool, Failure> {
        let Some(file) = self.token_file.as_ref().filter(|file| file.can_be_read_again) else { return Ok(false) };
        let explain = |failure| Failure::with_code(ErrorKind::Revoked.exit_code(), format!("the edge rejected the token; {failure}"));
        let token = Some(file.read(self.timeout).map_err(explain)?);
        let mut connection = self.connection.lock();
        if connection.token == token {
            return Ok(false);
        }
        *connection = Connection::new(&self.edge, connection.config.clone(), token)?;
        Ok(true)
    }
}

/// Tells if another token could mend an error of this kind.
pub(crate) fn refuses_caller(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Revoked | ErrorKind::Unauthenticated | ErrorKind::Denied)
}

impl Connection {
    fn new(edge: &EdgeContext, config: Config, token: Option<Zeroizing<String>>) -> Result<Self, Failure> {
        let client = match &token {
            Some(text) => Token::new(text.clone()).and_then(|token| Client::new(config.clone().token(token))),
            None => Client::new(config.clone()),
        };
        Ok(Self { client: client.map_err(|error| Failure::usage(format!("cannot reach edge {}: {error}", edge.name)))?, config, token })
    }
}

impl TokenFile {
    fn read(&self, timeout: Duration) -> Result<Zeroizing<String>, Failure> {
        let is_from_variable = runtime::variable(TOKEN_FILE_VARIABLE).is_some_and(|named| Path::new(&named) == self.path);
        let origin = if is_from_variable { format!(" ({TOKEN_FILE_VARIABLE})") } else { String::new() };
        let text = value::read_text(&format!("consumer token{origin}"), &self.path, timeout)?;
        Token::new(text.clone()).map_err(|error| Failure::usage(format!("{}: {error}", self.path.display())))?;
        Ok(text)
    }
}

/// Makes the reads of a command that runs for long.
pub(crate) struct Following {
    follower: Follower<Failure>,
    out: Output,
}

impl Following {
    /// Pauses, and calls `read` until it succeeds. It says once why that fails, and once that it works again, also with `--quiet`.
    pub(crate) async fn next<T>(&mut self, read: impl AsyncFnMut() -> Result<T, Failure>) -> T {
        let out = self.out;
        let report = |notice: Notice<'_, Failure>| match notice {
            Notice::Lost(failure) => out.warn(&format!("cannot watch for new values; retrying: {failure}")),
            Notice::Regained => out.warn("resumed watching for new values"),
        };
        self.follower.next(read, report).await
    }
}

/// Chooses an edge by the path of its socket or by its name in the context. By default this is the first edge of the context. If the context
/// has none, it is the usual socket of this machine, unless the person has named the context: that may be another cluster.
fn choose_edge(session: &Session, wanted: Option<&str>) -> Result<EdgeContext, Failure> {
    if wanted.is_some_and(|wanted| wanted.contains("://")) {
        return Err(Failure::usage("--edge takes an edge name or a socket path, not an address"));
    }
    if let Some(path) = wanted.filter(|wanted| wanted.contains('/')) {
        return Ok(EdgeContext { name: path.to_owned(), socket: path.into() });
    }
    // A systemd service has no HOME, and so no place for a context file.
    let has_contexts = Contexts::path().is_ok() && !session.contexts()?.contexts.is_empty();
    let edges = if has_contexts || session.global.context.is_some() { session.context()?.edges } else { Vec::new() };
    let known = edges.iter().map(|edge| edge.name.as_str()).collect::<Vec<_>>().join(", ");
    let found = edges.into_iter().find(|edge| wanted.is_none_or(|name| edge.name == name));
    match (found, wanted) {
        (Some(edge), _) => Ok(edge),
        (None, Some(path)) if Path::new(path).exists() => Ok(EdgeContext { name: path.to_owned(), socket: path.into() }),
        (None, None) if session.global.context.is_none() => Ok(EdgeContext { name: USUAL_SOCKET.to_owned(), socket: USUAL_SOCKET.into() }),
        (None, _) => {
            let known = if known.is_empty() { "the context has no edges".to_owned() } else { format!("the context has {known}") };
            Err(Failure::usage(format!("no such edge: {known}. You can also pass a socket path, as in `--edge {USUAL_SOCKET}`")))
        }
    }
}
