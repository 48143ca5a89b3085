//! The session of a command: its context, clients and confirmation prompts.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use client::{Client, Config, ConfigError, Proxy, Retries, Tls, Token};
use futures::future::LocalBoxFuture;
use runtime::{
    config::{LogConfig, LogFormat},
    telemetry,
};
use types::Position;
use wire::{ErrorKind, reason, v1};

use crate::{Context, Contexts, Failure, Global, Output, arguments::reject_value, trust, variable_context};

/// A control node that does not respond in this time is considered down, if the context has another one.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates a client with a short timeout.
pub fn make_quick_client(context: &Context, addresses: Vec<String>) -> Result<Client, Failure> {
    let token = if context.token.is_empty() { None } else { Some(read_token(context)?) };
    let config = configure(context, addresses, token)?.only_configured_addresses();
    Client::new(config.timeout(RESPONSE_TIMEOUT)).map_err(explain_bad_context)
}

fn configure(context: &Context, addresses: Vec<String>, token: Option<Token>) -> Result<Config, Failure> {
    let config = Config::tls(addresses, Tls { ca_pem: context.ca.clone(), ..Tls::default() });
    let config = config.proxy(read_proxy(context.proxy.as_deref())?);
    Ok(match token {
        Some(token) => config.token(token),
        None => config,
    })
}

/// Reads the URL from `--proxy` or a context. The word `none` means no proxy.
pub fn read_proxy(url: Option<&str>) -> Result<Option<Proxy>, Failure> {
    url.filter(|url| !["", "none"].contains(url)).map(Proxy::new).transpose().map_err(Failure::usage)
}

fn read_token(context: &Context) -> Result<Token, Failure> {
    if context.token.is_empty() {
        return Err(Failure::with_kind(
            ErrorKind::Unauthenticated,
            "the context has no token yet: sign in with `cinnabar login`, or `cinnabar login --oidc` for SSO",
        ));
    }
    Token::new(context.token.clone()).map_err(explain_bad_context)
}

pub struct Session {
    pub global: Global,
    pub out: Output,
    /// True once a control node has applied a write from this session.
    pub changed: Arc<AtomicBool>,
    /// The time until the token expires. Stays zero until a control node reports that it expires soon.
    pub token_expires_in_ms: Arc<AtomicU64>,
    /// The id of the proposal that `--propose` has saved.
    pub proposed: Arc<OnceLock<String>>,
    /// Whether the session belongs to a command that keeps running.
    is_lasting: bool,
}

impl Session {
    /// Runs `command` in a new session. On success, prints any pending notices.
    ///
    /// The future is boxed so that a command is compiled only in its own crate. Every crate that awaits an `async fn`
    /// compiles it again.
    pub fn run<'a>(
        global: &'a Global,
        command: impl AsyncFnOnce(&Session) -> Result<(), Failure> + 'a,
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            if global.verbose {
                trace_calls()?;
            }

            let session = Self::new(global);
            command(&session).await.map_err(|failure| failure.with_options_of(global))?;

            session.print_changed_cluster();
            session.warn_of_token_expiry();
            Ok(())
        })
    }

    /// Reads the user's context file.
    pub fn contexts(&self) -> Result<Contexts, Failure> {
        Ok(Contexts::load(&Contexts::path()?)?)
    }

    /// Whether environment variables take the place of a saved context.
    pub fn uses_variables(&self) -> bool {
        self.global.context.is_none() && variable_context::is_set()
    }

    /// Returns the context that `--context` names, or that of the variables, or the current one.
    /// `--proxy` overrides its proxy.
    pub fn context(&self) -> Result<Context, Failure> {
        let context = match self.uses_variables() {
            true => variable_context::read(self.global.timeout)?,
            false => self.contexts()?.choose(self.global.context.as_deref())?.1.clone(),
        };
        Ok(Context { proxy: self.global.proxy.clone().or(context.proxy), ..context })
    }

    pub fn context_name(&self) -> Result<String, Failure> {
        if self.uses_variables() {
            return Ok(variable_context::NAME.to_owned());
        }

        let contexts = self.contexts()?;
        let (name, context) = contexts.choose(self.global.context.as_deref())?;
        if self.global.context.is_none() {
            variable_context::check_same_cluster(name, context)?;
        }
        variable_context::check_one_token(name)?;
        Ok(name.to_owned())
    }

    /// Like [`Self::context_name`], for a command that changes the context.
    pub fn saved_context_name(&self) -> Result<String, Failure> {
        if self.uses_variables() {
            let message =
                "this command changes a context: name one with -c, or unset CINNABAR_TOKEN and CINNABAR_TOKEN_FILE";
            return Err(Failure::usage(message));
        }
        self.context_name()
    }

    /// Creates a session that keeps the current context even if `context use` later selects another.
    pub fn pin_context(&self) -> Result<Self, Failure> {
        let context = if self.uses_variables() { None } else { Some(self.context_name()?) };
        Ok(Self::new(&Global { context, ..self.global.clone() }))
    }

    /// Returns a session for a command that keeps running. Its messages never block.
    #[must_use]
    pub fn for_service(&self) -> Self {
        Self { out: self.out.never_blocking(), is_lasting: true, ..Self::new(&self.global) }
    }

    pub fn new(global: &Global) -> Self {
        Self {
            global: global.clone(),
            out: Output::new(global),
            changed: Arc::default(),
            token_expires_in_ms: Arc::default(),
            proposed: Arc::default(),
            is_lasting: false,
        }
    }

    /// Fails if `--propose` was given. Call this before the first of several changes, which `what` describes.
    pub fn forbid_proposal(&self, what: &str) -> Result<(), Failure> {
        match self.global.propose {
            Some(_) => Err(Failure::usage(format!("a proposal holds one change, but {what}. Nothing was done"))),
            None => Ok(()),
        }
    }

    /// Creates a client for the context's control nodes.
    pub fn control(&self) -> Result<Client, Failure> {
        self.control_as(Some(read_token(&self.context()?)?))
    }

    /// Fetches the cluster's CAs. This also works if the context has no token.
    pub async fn fetch_authorities(&self) -> Result<v1::ShowAuthorityReply, Failure> {
        let client = if self.context()?.token.is_empty() { self.control_as(None)? } else { self.control()? };
        Ok(client.fetch_authorities().await?)
    }

    /// Returns the address of a control node that responds, for programs that accept only one address. Falls back to
    /// the context's primary address.
    pub async fn find_live_address(&self) -> Result<String, Failure> {
        let context = self.context()?;
        let addresses = context.addresses();
        if addresses.len() <= 1 {
            return Ok(context.control);
        }

        for address in &addresses {
            let response = make_quick_client(&context, vec![address.clone()])?.who_am_i(v1::WhoAmIRequest {}).await;
            // A rejection also shows that the node is up.
            let is_down = response
                .is_err_and(|error| matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::DeadlineExceeded));
            if !is_down {
                return Ok(address.clone());
            }
        }
        Ok(context.control)
    }

    /// Creates a client for the context's control nodes with a different token, or none.
    pub fn control_as(&self, token: Option<Token>) -> Result<Client, Failure> {
        let out = self.out;
        // A change has the same warnings as the plan before it.
        let printed = std::sync::Mutex::new(std::collections::BTreeSet::new());
        let config = self.configure_control(token)?.on_warning(move |warning| {
            if printed.lock().is_ok_and(|mut printed| printed.insert(warning.to_owned())) {
                out.relay_warning(warning);
            }
        });
        Client::new(config).map_err(explain_bad_context)
    }

    /// Like [`Self::control`], for dry runs of changes that the command will not make.
    pub fn control_without_warnings(&self) -> Result<Client, Failure> {
        Client::new(self.configure_control(Some(read_token(&self.context()?)?))?).map_err(explain_bad_context)
    }

    fn configure_control(&self, token: Option<Token>) -> Result<client::Config, Failure> {
        let name = self.context_name()?;
        let context = self.context()?;

        // Behind load balancers, the other addresses may be the user's too, so no response may replace them.
        let is_direct = context.members.contains(&context.control);
        let addresses = if is_direct { vec![context.control.clone()] } else { context.addresses() };
        let config = self.configure_learning(&context, addresses, token)?;
        let config = self.with_retries_until_timeout(config, format!("the control node of context {name}"));
        let config = match &self.global.propose {
            Some(note) => config.propose(note.clone(), self.proposed.clone()),
            None => config,
        };
        Ok(config.changes_seen(self.changed.clone()).expiry_seen(self.token_expires_in_ms.clone()))
    }

    /// Configures a client that follows the cluster's control nodes and CA, and saves them in the context.
    fn configure_learning(
        &self,
        context: &Context,
        addresses: Vec<String>,
        token: Option<Token>,
    ) -> Result<Config, Failure> {
        let config = configure(context, addresses, token)?.members(context.members.clone()).control_only();
        if self.uses_variables() {
            return Ok(config);
        }
        Ok(config.on_update(trust::save_updates(self.context_name()?, context, self.out, self.is_lasting)))
    }

    /// Creates one client per control node, paired with its address. The clients do not retry.
    pub fn each_control(&self, attempt_timeout: Duration) -> Result<Vec<(String, Client)>, Failure> {
        let context = self.context()?;

        let mut clients = Vec::new();
        for address in context.addresses() {
            let config = self.configure_learning(&context, vec![address.clone()], Some(read_token(&context)?))?;
            let config = config
                .only_configured_addresses()
                .retries(Retries::NONE)
                .timeout(attempt_timeout.min(self.global.timeout));
            clients.push((address, Client::new(config).map_err(explain_bad_context)?));
        }
        Ok(clients)
    }

    /// Makes a client keep retrying until `--timeout`. Once the default retries have failed, after about a second,
    /// prints what the command is waiting for.
    pub fn with_retries_until_timeout(&self, config: Config, server_name: String) -> Config {
        let out = self.out;
        let has_notified = AtomicBool::new(false);

        config.timeout(self.global.timeout).patience(move |error| {
            let public = &error.error;
            let cause = error.error.argument("cause");
            // Do not retry certificate errors or a forbidden connection, because waiting does not fix them.
            let is_final = [reason::CERTIFICATE_INVALID, reason::ISSUER_UNKNOWN, reason::CONNECTION_FORBIDDEN]
                .contains(&public.reason.as_str());

            if !is_final && !has_notified.swap(true, Ordering::Relaxed) {
                // If the connection to a socket fails, the cause already names its path.
                let location = if cause.is_some() && error.server.contains('/') {
                    String::new()
                } else {
                    format!(" at {}", error.server)
                };
                let cause = cause.unwrap_or(&public.message);
                out.say(&format!("waiting for {server_name}{location}: {cause}"));
            }
            !is_final
        })
    }

    fn warn_of_token_expiry(&self) {
        let left = Duration::from_millis(self.token_expires_in_ms.load(Ordering::Relaxed));
        if !left.is_zero() {
            self.out.warn(&format!(
                "your token expires in {}: get a new one and save it with `cinnabar login`",
                types::roughly(left)
            ));
        }
    }

    /// Prints which cluster the command changed, if the user has several contexts.
    fn print_changed_cluster(&self) {
        if !self.changed.load(Ordering::Relaxed) || self.uses_variables() {
            return;
        }
        if let Ok(contexts) = self.contexts()
            && contexts.contexts.len() > 1
            && let Ok((name, context)) = contexts.choose(self.global.context.as_deref())
        {
            self.out.say(&format!("changed in context {name} ({})", context.control));
        }
    }

    /// Returns the account from `--account` or the context. If neither has one, returns an empty string, and the server
    /// chooses.
    pub fn account(&self) -> Result<String, Failure> {
        match &self.global.account {
            Some(account) => Ok(account.clone()),
            None => Ok(self.context()?.account.unwrap_or_default()),
        }
    }

    /// Gives each environment as `ACCOUNT/NAME`, if it has no account and one is chosen.
    pub fn environments(&self, names: Vec<String>) -> Result<Vec<String>, Failure> {
        let account = self.account()?;
        let qualify =
            |name: String| if account.is_empty() || name.contains('/') { name } else { format!("{account}/{name}") };
        Ok(names.into_iter().map(qualify).collect())
    }

    /// Parses a consumer, such as `worker/web`.
    pub fn consumer(&self, text: &str) -> Result<v1::ConsumerRef, Failure> {
        Self::parse_consumer(self.account()?, text)
    }

    /// Parses a consumer for a call to an edge. This works without a context, because the edge knows the caller's
    /// account.
    pub fn consumer_at_edge(&self, text: &str) -> Result<v1::ConsumerRef, Failure> {
        let context = || self.context().ok().and_then(|context| context.account);
        Self::parse_consumer(self.global.account.clone().or_else(context).unwrap_or_default(), text)
    }

    fn parse_consumer(account: String, text: &str) -> Result<v1::ConsumerRef, Failure> {
        let placeholder_account = types::AccountId::from_bytes([0; 16]);
        let text = if text.contains('/') { text.to_owned() } else { format!("worker/{text}") };
        let parsed = types::ConsumerRef::parse(placeholder_account, &text).map_err(|error| {
            Failure::usage(format!(
                "{error}. The first argument must be an app's name, or a consumer in the form KIND/NAME"
            ))
        })?;
        Ok(v1::ConsumerRef { account, kind: v1::ConsumerKind::from(parsed.kind).into(), name: parsed.name.to_string() })
    }

    /// Parses a reference to a secret: STORE/NAME or an id.
    pub fn secret(&self, text: &str) -> Result<v1::SecretRef, Failure> {
        reject_value(text)?;
        let account = self.account()?;

        match text.split_once('/') {
            Some((store, secret)) if !store.is_empty() && !secret.is_empty() && !secret.contains('/') => {
                Ok(v1::SecretRef { account, store: store.into(), secret: secret.into() })
            }
            None if text.parse::<types::SecretId>().is_ok() => {
                Ok(v1::SecretRef { account, store: String::new(), secret: text.into() })
            }
            _ => Err(Failure::usage(
                "specify the secret as STORE/NAME, such as default/API_KEY, or by its id (32 hex digits)",
            )),
        }
    }

    /// Refers to a secret by id. Unlike a name, an id cannot be reassigned to another secret.
    pub fn secret_by_id(&self, secret: &v1::Secret) -> Result<v1::SecretRef, Failure> {
        Ok(v1::SecretRef { account: self.account()?, store: secret.store_id.clone(), secret: secret.id.clone() })
    }

    /// Parses a reference to a store: a name or an id.
    pub fn store(&self, text: &str) -> Result<v1::StoreRef, Failure> {
        reject_value(text)?;
        Ok(v1::StoreRef { account: self.account()?, store: text.into() })
    }

    pub async fn wait_if(&self, wait: bool, client: &Client, receipt: Option<v1::Receipt>) -> Result<(), Failure> {
        self.wait_for_store_if(wait, client, None, receipt).await
    }

    /// If `wait` is set, waits until the write has reached the edges that hold the key domain of `store`.
    pub async fn wait_for_store_if(
        &self,
        wait: bool,
        client: &Client,
        store: Option<v1::StoreRef>,
        receipt: Option<v1::Receipt>,
    ) -> Result<(), Failure> {
        if wait { self.wait_live(client, store, receipt).await } else { Ok(()) }
    }

    /// Waits until every relevant edge has reached the receipt's position. Otherwise it fails with exit code 7: the
    /// change is committed, but some edges do not have it.
    pub async fn wait_live(
        &self,
        client: &Client,
        store: Option<v1::StoreRef>,
        receipt: Option<v1::Receipt>,
    ) -> Result<(), Failure> {
        let position = receipt.and_then(|receipt| receipt.position).map(Position::from).unwrap_or_default();
        let bar = self.out.show_spinner(format!("waiting until {position} is live at every edge"));
        let reply = client.wait_live_for_store(store, position, self.global.timeout).await;
        bar.finish_and_clear();

        self.out.say(&describe_live(&reply?));
        Ok(())
    }

    /// Prompts for confirmation of an irreversible action. Without a terminal, `--yes` is required.
    pub fn confirm(&self, what: &str, yes: bool) -> Result<(), Failure> {
        self.prompt_to_continue(&format!("{what} cannot be undone"), yes)
    }

    /// Prompts for confirmation of a change that can be undone. Without a terminal, it continues.
    pub fn prompt_in_terminal(&self, what: &str, yes: bool) -> Result<(), Failure> {
        self.prompt_to_continue(what, yes || !std::io::IsTerminal::is_terminal(&std::io::stdin()))
    }

    /// Prints `what` and prompts for confirmation. Without a terminal, `--yes` is required.
    pub fn prompt_to_continue(&self, what: &str, yes: bool) -> Result<(), Failure> {
        use std::io::{BufRead, IsTerminal, Write};

        if yes {
            return Ok(());
        }
        if !std::io::stdin().is_terminal() {
            return Err(Failure::usage(format!("{what}: add --yes to confirm")));
        }

        let mut response = String::new();
        let prompted = write!(std::io::stderr(), "{what}. Continue? [y/N] ")
            .and_then(|()| std::io::stdin().lock().read_line(&mut response));
        match prompted {
            Ok(_) if matches!(response.trim(), "y" | "Y" | "yes") => Ok(()),
            _ => {
                crate::discard_pending_input();
                Err(Failure::failed("nothing was done"))
            }
        }
    }
}

/// Logs each call on stderr for `-v`: the server, the request id, the outcome and the time that it took. It never logs
/// messages, because they may hold values and tokens.
fn trace_calls() -> Result<(), Failure> {
    let config = LogConfig { format: LogFormat::Pretty, filter: "cinnabar_client=debug".to_owned() };
    telemetry::init_logging(&config).map_err(|error| Failure::failed(error.to_string()))
}

/// Describes a context whose address, certificate or token is unusable.
fn explain_bad_context(error: ConfigError) -> Failure {
    Failure::usage(format!("the context cannot be used: {}", types::with_causes(&error)))
}

/// Describes a wait that has succeeded.
fn describe_live(reply: &v1::WaitLiveReply) -> String {
    let v1::WaitLiveReply { edges_live: live, edges_known: known, edges_away: away, .. } = *reply;
    let position = Position::from(reply.position.unwrap_or_default());
    if away == 0 {
        return format!("live on {live}/{known} edges at {position}");
    }
    format!("live on {live} of {} edges at {position}; {}", known + away, display::tree::describe_away(reply))
}
