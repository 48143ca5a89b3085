//! Edits the `[[peer]]` and `[[unit]]` rules of this machine's edge. The rest of its configuration stays as written.

mod deny;

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use cli_core::{
    AppAccess, Failure, Session, failed, misused,
    system::{CONFIG_DIRECTORY, SERVICE_USER, query_node, run_tool},
};
use disk::FileAccess;
use nix::unistd::{Group, User};
use runtime::config::{self, ConsumerPattern, EdgeConfig};
use rustix::process::{Pid, Signal};
use tokio::time::{Instant, sleep_until, timeout_at};
use toml_edit::{Array, ArrayOfTables, DocumentMut, Item, Table, value};
use types::{AccountId, ConsumerKind, Position};
use wire::{ErrorKind, local::LocalView};

pub(super) use self::deny::describe_rules_of;
pub(crate) use self::deny::list_wide_rules;
use self::deny::{Rule, list_rules, remove_rules};

/// How long to wait for a newly created account or consumer to replicate to the edge.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct LocalEdge<'a> {
    session: &'a Session,
    access: &'a AppAccess,
    consumer: ConsumerPattern,
    users: Vec<User>,
    file: PathBuf,
    socket: PathBuf,
    is_service: bool,
}

impl<'a> LocalEdge<'a> {
    pub(super) fn find(session: &'a Session, access: &'a AppAccess) -> Result<Self, Failure> {
        let find_user = |name: &String| {
            let unknown =
                || Failure::usage(format!("this machine has no user {name:?}: create it with `useradd --system NAME`"));
            User::from_name(name).map_err(failed)?.ok_or_else(unknown)
        };
        Self::open(session, access, access.user.iter().map(find_user).collect::<Result<_, _>>()?)
    }

    /// Like [`Self::find`], but accepts users that have been deleted, because their rules may remain.
    pub(super) fn find_to_deny(session: &'a Session, access: &'a AppAccess) -> Result<Self, Failure> {
        let users = access.user.iter().filter_map(|name| User::from_name(name).transpose());
        Self::open(session, access, users.collect::<Result<_, _>>().map_err(failed)?)
    }

    fn open(session: &'a Session, access: &'a AppAccess, users: Vec<User>) -> Result<Self, Failure> {
        let consumer = access.app.parse().map_err(misused)?;
        let file = choose_file(session, access.dir.as_deref());
        let is_service = file == Path::new(CONFIG_DIRECTORY).join("edge.toml");

        let no_edge = |error| {
            Failure::usage(format!(
                "cannot open {}: {error}. Set up an edge with `cinnabar join`, or pass --dir",
                file.display()
            ))
        };
        let file = file.canonicalize().map_err(no_edge)?;
        runtime::check_writable(&file.with_file_name(""))
            .map_err(|error| Failure::usage(format!("cannot change {}: {error}. Run this as root", file.display())))?;

        let socket = config::load::<EdgeConfig>(&file).map_err(misused)?.listen.unix.path;
        Ok(Self { session, access, consumer, users, file, socket, is_service })
    }

    pub(super) async fn find_account_of_app(&self) -> Result<AccountId, Failure> {
        self.find_account(&self.consumer).await
    }

    async fn find_account(&self, app: &ConsumerPattern) -> Result<AccountId, Failure> {
        let wanted = self.session.global.account.as_ref();
        let select = |view: &LocalView| -> Vec<AccountId> {
            let accounts = view
                .accounts
                .iter()
                .filter(|(id, name)| wanted.is_none_or(|wanted| wanted == name || *wanted == id.to_string()));
            accounts.map(|(id, _)| *id).collect()
        };

        let view = self.poll(app, REPLICATION_TIMEOUT, |view| !select(view).is_empty()).await;
        match select(&view.map_err(|failure| failure.prefixed("no rule was changed: "))?)[..] {
            [account] => Ok(account),
            [] => Err(Failure::with_kind(
                ErrorKind::NotFound,
                format!("this edge does not know {app}: create it with `cinnabar app create`"),
            )),
            _ => Err(Failure::usage(format!("several accounts have {app}: choose one with --account"))),
        }
    }

    pub(super) async fn check_can_allow(&self, account: AccountId) -> Result<(), Failure> {
        let has_account = |view: &LocalView| view.accounts.iter().any(|(id, _)| *id == account);
        if !has_account(&self.poll(&ConsumerPattern::Any, REPLICATION_TIMEOUT, has_account).await?) {
            return Err(Failure::usage(
                "this machine's edge does not know the context's account: it is behind, or in another cluster",
            ));
        }

        let view = self.poll(&self.consumer, Duration::ZERO, |_| true).await?;
        self.add_rules(account, &view).map(drop)
    }

    /// Waits until the edge has reached `position`, adds the rules, and waits until it has applied them.
    pub(super) async fn allow(&self, account: AccountId, position: Position) -> Result<(), Failure> {
        let out = self.session.out;
        let file = self.file.display();

        // A rule records when its app was created, so the edge must have the app first.
        let app = &self.access.app;
        let view = self.poll(&self.consumer, self.session.global.timeout, |view| view.position >= position).await?;
        if view.position < position {
            return Err(Failure::deadline(format!("{app} has not reached this edge yet: see `cinnabar status`")));
        }

        let _lock = self.lock()?;
        let changed = self.add_rules(account, &view)?;
        let readers = [&self.access.user[..], &self.access.unit].concat().join(", ");

        if self.access.dry_run {
            out.say(&format!("would allow {readers} in {file}, and reload the edge"));
            return Ok(());
        }

        if let Some(text) = changed {
            self.write_text(&text)?;
        }
        self.grant_socket_access()?;
        self.reload().await?;

        match view.obstacles.iter().find(|(id, _)| *id == account) {
            Some((_, why)) => {
                return Err(Failure::failed(format!("{file} has the rules, but this edge cannot serve {app}: {why}")));
            }
            None => out.say(&format!("{readers} can read the secrets of {app} on this machine ({file})")),
        }
        Ok(())
    }

    /// Locks the directory, so that concurrent commands do not overwrite each other's rules.
    fn lock(&self) -> Result<fs::File, Failure> {
        let directory = fs::File::open(self.file.with_file_name("")).map_err(failed)?;
        directory.lock().map_err(failed)?;
        Ok(directory)
    }

    fn read_text(&self) -> Result<String, Failure> {
        types::decode_text(&fs::read(&self.file).map_err(failed)?).map_err(misused)
    }

    fn write_text(&self, text: &str) -> Result<(), Failure> {
        let old = self.file.metadata().map_err(failed)?;
        let access = FileAccess { mode: old.mode() & 0o777, owner: Some(old.uid()), group: Some(old.gid()) };
        disk::replace_file(&self.file, text.as_bytes(), Some(access)).map_err(failed)
    }

    /// Lists the patterns that name the app: by its present name, and by former ones.
    fn list_names(&self, account: AccountId, view: &LocalView) -> Vec<ConsumerPattern> {
        match (&self.consumer, view.consumers.iter().find(|found| found.account == account)) {
            (ConsumerPattern::One(kind, _), Some(found)) => {
                found.names.iter().map(|name| ConsumerPattern::One(*kind, name.clone())).collect()
            }
            _ => vec![self.consumer.clone()],
        }
    }

    /// Returns the updated configuration text, or `None` if the rules already exist. It replaces a wider or outdated rule
    /// of the same reader for the same app.
    fn add_rules(&self, account: AccountId, view: &LocalView) -> Result<Option<String>, Failure> {
        let text = self.read_text()?;
        let known = config::parse::<EdgeConfig>(&self.file, &text).map_err(misused)?;
        let names = self.list_names(account, view);
        let found = view.consumers.iter().find(|found| found.account == account && view.has_narrow_rules);
        let created = found.map(|found| found.created.get());
        let uploaded_only = view.has_narrow_rules && self.consumer == ConsumerPattern::Kind(ConsumerKind::Worker);

        let own = |rule: &Rule<'_>| rule.account() == account && self.selects(rule) && rule.names(&names);
        let (right, outdated): (Vec<_>, Vec<_>) =
            list_rules(&known).filter(own).partition(|rule| rule.limits() == (created, uploaded_only));

        let consumer = names.first().unwrap_or(&self.consumer).to_string();
        let mut rules = Vec::new();
        for user in &self.users {
            if !right
                .iter()
                .any(|rule| matches!(rule, Rule::Peer(_, peer) if peer.find_uid() == Some(user.uid.as_raw())))
            {
                rules
                    .push(("peer", [("user", value(&user.name)), ("consumers", value(Array::from_iter([&consumer])))]));
            }
        }
        for unit in self.access.unit.iter().map(|unit| complete_unit(unit)) {
            match known.unit.iter().find(|rule| rule.is_for(&unit)) {
                Some(rule) if rule.account != account || !names.contains(&rule.consumer) => {
                    return Err(Failure::usage(format!(
                        "{unit} already reads as {}: edit {}",
                        rule.consumer,
                        self.file.display()
                    )));
                }
                Some(rule) if rule.created == created => {}
                found => {
                    let name = found.map_or(unit, |rule| rule.name.clone());
                    rules.push(("unit", [("name", value(name)), ("consumer", value(&consumer))]));
                }
            }
        }
        if rules.is_empty() && outdated.is_empty() {
            return Ok(None);
        }

        let mut limits = vec![("account", value(account.to_string()))];
        limits.extend(created.map(|created| ("created", value(created.cast_signed()))));
        limits.extend(uploaded_only.then(|| ("uploaded_only", value(true))));

        let mut new = remove_rules(&text, &outdated, &names)?;
        for (section, keys) in rules {
            new = append_rule(&new, section, keys.into_iter().chain(limits.clone()).collect())?;
        }
        config::parse::<EdgeConfig>(&self.file, &new).map_err(misused)?;
        Ok(Some(keep_line_endings(&text, new)))
    }

    fn grant_socket_access(&self) -> Result<(), Failure> {
        let group = match Group::from_name(SERVICE_USER).map_err(failed)? {
            Some(group) if self.is_service => group,
            _ => return Ok(()),
        };

        for User { name, .. } in self.users.iter().filter(|user| !user.uid.is_root() && !group.mem.contains(&user.name))
        {
            // Use `gpasswd`, because `usermod` does not accept users from a directory service.
            run_tool("gpasswd", &["--add", name, SERVICE_USER])?;
            self.session.out.say(&format!(
                "added {name} to the group {SERVICE_USER}: restart its services and log in again to apply this"
            ));
        }
        Ok(())
    }

    async fn reload(&self) -> Result<(), Failure> {
        let explain = |failure: Failure| failure.prefixed("the rules are saved, and apply when the edge starts: ");
        let before = self.poll(&self.consumer, Duration::ZERO, |_| true).await.map_err(explain)?.rules_edition;

        let listener = tokio::net::UnixStream::connect(&self.socket)
            .await
            .and_then(|stream| stream.peer_cred())
            .map_err(failed)?
            .pid();
        // With socket activation the listener is systemd (PID 1), so reload through `systemctl` instead of signalling
        // it.
        match listener.filter(|pid| *pid > 1).and_then(Pid::from_raw) {
            Some(edge) => rustix::process::kill_process(edge, Signal::HUP).map_err(failed)?,
            None => run_tool("systemctl", &["reload", "cinnabar-edge"])?,
        }

        let view = self.poll(&self.consumer, self.session.global.timeout, |view| view.rules_edition != before).await?;
        if view.rules_edition == before {
            return Err(Failure::failed(format!("the edge did not reload {}: see its log", self.file.display())));
        }
        Ok(())
    }

    /// Returns `None` until the edge has a replica.
    async fn query(&self, consumer: &ConsumerPattern) -> Result<Option<LocalView>, Failure> {
        let url = format!("http://edge{}?{consumer}", LocalView::PATH);
        let response = query_node(runtime::http::HttpClient::for_socket(&self.socket), &url);
        match timeout_at(Instant::now() + self.session.global.timeout, response).await.map_err(failed).flatten()? {
            (true, body) => serde_json::from_str(&body).map_err(failed),
            (false, _) => Err(Failure::with_kind(
                ErrorKind::Denied,
                "the edge rejected the request: run this as root, and restart the edge if it was upgraded",
            )),
        }
    }

    /// Polls the edge until its response satisfies `condition` or `max_wait` has elapsed, and returns the last
    /// response. Waits up to `--timeout` for an edge that is still starting.
    async fn poll(
        &self,
        consumer: &ConsumerPattern,
        max_wait: Duration,
        condition: impl Fn(&LocalView) -> bool,
    ) -> Result<LocalView, Failure> {
        let start = Instant::now();
        let socket = self.socket.display();
        let timeout = self.session.global.timeout;
        let mut reported_waiting = false;

        loop {
            let problem = match self.query(consumer).await {
                Ok(Some(view)) if condition(&view) || start.elapsed() >= max_wait => return Ok(view),
                Ok(Some(_)) => None,
                Ok(None) => Some("it has no replica yet".to_owned()),
                Err(failure) if failure.kind() == Some(ErrorKind::Denied) => {
                    return Err(Failure::failed(failure.to_string()));
                }
                Err(failure) => Some(failure.to_string()),
            };

            match problem {
                Some(problem) if start.elapsed() >= timeout => {
                    return Err(Failure::with_kind(
                        ErrorKind::Unavailable,
                        format!("the edge at {socket} is not ready: {problem}. Is it running?"),
                    ));
                }
                Some(_) if !reported_waiting => {
                    reported_waiting = true;
                    self.session.out.say(&format!("waiting for the edge at {socket}"));
                }
                _ => {}
            }

            sleep_until(Instant::now() + Duration::from_millis(50)).await;
        }
    }
}

fn choose_file(session: &Session, dir: Option<&Path>) -> PathBuf {
    // `init --dir` records its edge in the context.
    let from_context =
        || Some(session.context().ok()?.edges.first()?.socket.with_file_name("edge.toml")).filter(|file| file.exists());

    let given = dir.map(|dir| dir.join("edge.toml"));
    given.or_else(from_context).unwrap_or_else(|| Path::new(CONFIG_DIRECTORY).join("edge.toml"))
}

fn complete_unit(unit: &str) -> String {
    if unit.contains('.') { unit.to_owned() } else { format!("{unit}.service") }
}

fn keep_line_endings(old: &str, new: String) -> String {
    if old.contains("\r\n") { new.replace("\r\n", "\n").replace('\n', "\r\n") } else { new }
}

fn append_rule(text: &str, section: &str, rule: Table) -> Result<String, Failure> {
    let mut document: DocumentMut = text.parse().map_err(misused)?;

    // Append to an inline array if there is one. TOML allows no `[[peer]]` after `peer = []`, which `server config
    // show` prints.
    if let Some(inline) = document.get_mut(section).and_then(Item::as_array_mut) {
        inline.push(rule.into_inline_table());
        return Ok(document.to_string());
    }

    let addition = Table::from_iter([(section, Item::ArrayOfTables(ArrayOfTables::from_iter([rule])))]);
    Ok(format!("{text}\n{}", DocumentMut::from(addition)))
}
