//! Runs each of several voters as a child process, so that one can really be killed. A voter in this process could
//! only shut down, and would hand over its leadership first.
//!
//! **Invariant**: no voter outlives this process, even if that is killed (see [`exit_with_parent`]).

use std::{
    fs::{self, OpenOptions},
    io,
    net::SocketAddr,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use client::{Client, ClientError};
use enrol::Layout;
use keeper::KeyStore;
use runtime::{
    DataLock, RealClock,
    config::{self, ControlConfig},
    telemetry::Metrics,
};
use rustix::process::{Pid, Signal, kill_process};
use seams::Clock;
use startup::joining;
use wire::{ErrorKind, v1};

use crate::{admission::join_with_token, prepare::Prepared};

/// The `argv[0]` by which a control node knows that it is one of these children.
const CHILD_NAME: &str = "cinnabar-dev-voter";
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// In a voter that [`Voters`] started, exits once the parent is gone, which closes the pipe on stdin.
pub fn exit_with_parent() {
    if std::env::args_os().next().is_some_and(|name| name == CHILD_NAME) {
        // `ps` would otherwise call this process `exe`.
        let _ = rustix::thread::set_name(c"cinnabar");
        std::thread::spawn(|| {
            let _ = io::copy(&mut io::stdin(), &mut io::sink());
            std::process::exit(1);
        });
    }
}

/// Whether the control plane has rejected the operator token in the cluster's directory.
pub fn is_token_rejected(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ClientError>().is_some_and(|error| error.kind() == ErrorKind::Unauthenticated)
}

/// A control node, which is killed on drop.
pub struct Voter {
    file: PathBuf,
    config: ControlConfig,
    process: Option<Child>,
}

impl Voter {
    fn load(file: &Path) -> Result<Self> {
        Ok(Self { file: file.to_owned(), config: config::load(file)?, process: None })
    }

    pub fn name(&self) -> &str {
        self.config.node.name.as_str()
    }

    fn log_file(&self) -> PathBuf {
        self.config.node.data_dir.with_extension("log")
    }

    /// Returns the process id, unless the voter is down.
    pub fn poll_pid(&mut self) -> Option<u32> {
        self.process.take_if(|process| !matches!(process.try_wait(), Ok(None)));
        self.process.as_ref().map(Child::id)
    }

    /// Starts the process if it is down, and does not wait for it.
    pub fn spawn(&mut self) -> Result<()> {
        if self.poll_pid().is_some() {
            return Ok(());
        }

        let log = OpenOptions::new().create(true).append(true).open(self.log_file())?;
        let mut command = runtime::child::prepare_own(CHILD_NAME)?;
        command.args(["server", "control", "--config"]).arg(&self.file);
        command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log);
        // Only the parent handles Ctrl-C and reports to systemd.
        command.process_group(0).env_remove("NOTIFY_SOCKET");

        self.process = Some(command.spawn().with_context(|| format!("cannot start {}", self.name()))?);
        Ok(())
    }

    /// Sends SIGKILL, and waits for the process to exit.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            // The process may have exited already.
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    fn is_enrolled(&self) -> bool {
        Layout::control(&self.config).is_enrolled()
    }

    async fn join(&self, operator: &Client, metrics: &Metrics) -> Result<()> {
        let file = self.config.keys.node.with_file_name(format!("{}.join.token", self.name()));
        let joining = join_with_token(operator, v1::NodeRole::Control, &file, async |token| {
            joining::control_with_token(&self.config, KeyStore::control(&self.config), metrics, token).await?;
            Ok(())
        });
        Box::pin(joining).await.with_context(|| format!("{} could not join", self.name()))
    }

    fn check_not_exited(&mut self) -> Result<()> {
        if self.process.is_some() && self.poll_pid().is_none() {
            let log = fs::read_to_string(self.log_file()).unwrap_or_default();
            let reason = log.lines().last().unwrap_or_default().trim_start_matches("cinnabar: ");
            bail!("{} exited: {reason} (see {})", self.name(), self.log_file().display());
        }
        Ok(())
    }
}

impl Drop for Voter {
    fn drop(&mut self) {
        self.kill();
    }
}

pub struct Voters {
    pub all: Vec<Voter>,
    prepared: Prepared,
    /// Without this, a second `dev` in the directory would take the first one's voters for its own.
    _lock: DataLock,
}

impl Voters {
    /// Starts the voters, and waits until all respond. New ones join first.
    pub(crate) async fn start(prepared: &Prepared, metrics: &Metrics) -> Result<Self> {
        let lock = DataLock::acquire(&prepared.dir)?;
        let all = prepared.controls.iter().map(|file| Voter::load(file)).collect::<Result<_>>()?;
        let mut voters = Self { all, prepared: prepared.clone(), _lock: lock };

        for voter in voters.all.iter_mut().filter(|voter| voter.is_enrolled()) {
            voter.spawn()?;
        }
        voters.drop_revoked().await?;

        let operator = Client::new(prepared.configure_operator(&voters.addresses())?)?;
        for voter in voters.all.iter_mut().filter(|voter| !voter.is_enrolled()) {
            voter.join(&operator, metrics).await?;
            voter.spawn()?;
        }
        for number in 0..voters.all.len() {
            voters.promote(number).await?;
        }

        voters.start_stopped().await?;
        Ok(voters)
    }

    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.all.iter().map(|voter| voter.config.listen.grpc).collect()
    }

    /// Waits for an election if necessary.
    pub async fn find_leader(&mut self) -> Result<&mut Voter> {
        let addresses = self.addresses();
        let leader = self.retry(&addresses, async |operator| {
            let status = operator.cluster_status(v1::ClusterStatusRequest {}).await?;
            ensure!(status.leaderless_ms.is_none(), "there is no quorum");
            status.members.into_iter().filter_map(|row| row.member).find(|member| member.leader).context("no leader")
        });
        let name = leader.await.context("the control plane is not available")?.name;

        let leader = self.all.iter_mut().find(|voter| voter.name() == name);
        leader.with_context(|| format!("the leader {name} was not started by `cinnabar dev`"))
    }

    /// Starts the voters that are down, and waits until each of them follows the leader.
    pub async fn start_stopped(&mut self) -> Result<()> {
        self.all.iter_mut().try_for_each(Voter::spawn)?;

        for address in self.addresses() {
            let read = async |operator: &Client| Ok(operator.list_accounts(Default::default()).await?);
            self.retry(&[address], read).await.with_context(|| format!("the voter at {address} is not available"))?;
        }
        Ok(())
    }

    /// Stops the voters that the user has revoked, which can never return.
    async fn drop_revoked(&mut self) -> Result<()> {
        let addresses = self.addresses();
        let listing = self.retry(&addresses, async |operator| Ok(operator.list_nodes(Default::default()).await?.nodes));
        let nodes = listing.await.context("the control plane is not available")?;

        self.all.retain(|voter| {
            nodes.iter().rfind(|node| node.name == voter.name()).is_none_or(|node| node.revoked_ms == 0)
        });
        Ok(())
    }

    /// Takes whichever steps remain to make a joined node a voter.
    async fn promote(&mut self, number: usize) -> Result<()> {
        let name = self.all[number].name().to_owned();
        let addresses = self.addresses();

        let promotion = self.retry(&addresses, async |operator| {
            let reply = operator.cluster_members(v1::ClusterMembersRequest {}).await?;
            let role = reply.members.iter().find(|member| member.name == name).map(v1::Member::role);
            if role.is_none() {
                operator.cluster_add(v1::ClusterAddRequest { node: name.clone(), address: String::new() }).await?;
            }
            if role != Some(v1::MemberRole::Voter) || reply.joint {
                operator.cluster_promote(v1::ClusterPromoteRequest { node: name.clone() }).await?;
            }
            Ok(())
        });
        promotion.await.with_context(|| format!("{name} could not become a voter"))
    }

    /// Repeats `attempt` with a client for `addresses` until it succeeds. Fails early if a voter exits.
    async fn retry<T>(&mut self, addresses: &[SocketAddr], attempt: impl AsyncFn(&Client) -> Result<T>) -> Result<T> {
        let clock = RealClock::new();
        let deadline = clock.monotonic() + STEP_TIMEOUT;
        let mut addresses = addresses.to_vec();

        loop {
            let operator = Client::new(self.prepared.configure_operator(&addresses)?)?;
            let result = attempt(&operator).await;
            self.all.iter_mut().try_for_each(Voter::check_not_exited)?;
            if result.as_ref().err().is_none_or(is_token_rejected) || clock.monotonic() >= deadline {
                return result;
            }

            // A node that was removed from the cluster keeps responding, so begin with another one.
            addresses.rotate_left(1);
            clock.sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends SIGTERM to all voters, and kills those that still run after `timeout`.
    pub(crate) async fn stop(mut self, timeout: Duration) {
        for process in self.all.iter().filter_map(|voter| voter.process.as_ref()) {
            // The process may have exited already.
            let _ = kill_process(Pid::from_child(process), Signal::TERM);
        }

        let clock = RealClock::new();
        let deadline = clock.monotonic() + timeout;
        while self.all.iter_mut().any(|voter| voter.poll_pid().is_some()) && clock.monotonic() < deadline {
            clock.sleep(POLL_INTERVAL).await;
        }
    }
}
