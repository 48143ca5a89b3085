//! Runs `init`. A marker file next to the configurations records the [`InitStage`], so an interrupted run can resume.

use std::{
    fs,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
};

use cli_core::{Context, Contexts, EdgeContext, Failure, Global, InitArgs, failed, misused};
use client::{Client, Config, Tls, Token};
use control::{Control, ControlOptions};
use enrol::identity::{bootstrap_cluster, require_working_keepers};
use enrol::{Layout, Proof, certificates_pem};
use keeper::KeyStore;
use node_admin::key_files::KeyDelivery;
use runtime::{
    DataLock, RealDisk,
    config::{ControlConfig, DurationOrNever, EdgeConfig, IDENTITY_DIR},
    telemetry::{self, Metrics},
};
use seams::Disk;
use types::AccountName;
use wire::{ErrorKind, v1};

use super::{
    config_file::{ConfigFile, Draft, print_dry_run},
    keepers,
    machine::Machine,
    settings,
};

/// The quota that `init` gives the first account. The default quota matches Cloudflare's, and is so small that three
/// applications can exhaust it.
const SECRETS_MAX: u64 = 10_000;
const STORES_MAX: u64 = 1000;

/// The marker file that exists while the keys are being created. It holds the hash of the recovery key.
const BOOTSTRAP_MARKER: &str = "init.bootstrap";
/// The marker file that replaces the bootstrap marker until the edge has joined. It holds the edge's join token.
const PROVISION_MARKER: &str = "init.provision";

/// How far earlier runs of `init` got on this machine.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InitStage {
    /// The machine has no configuration.
    Fresh,
    /// A run was interrupted before any node started, so its keys are replaced.
    Bootstrapping,
    /// The cluster exists, but may lack its account or edge.
    Provisioning,
    /// Only the services may still need to be started.
    Complete,
}

impl InitStage {
    fn detect(machine: &Machine<'_>, files: &ConfigFiles) -> Self {
        if machine.directory.join(BOOTSTRAP_MARKER).exists() {
            Self::Bootstrapping
        } else if files.control.existing.is_none() && files.edge.existing.is_none() {
            Self::Fresh
        } else if machine.directory.join(PROVISION_MARKER).exists() {
            Self::Provisioning
        } else {
            Self::Complete
        }
    }

    fn has_cluster(self) -> bool {
        matches!(self, Self::Provisioning | Self::Complete)
    }
}

struct ConfigFiles {
    control: ConfigFile,
    edge: ConfigFile,
}

struct Init<'a> {
    stage: InitStage,
    machine: &'a Machine<'a>,
    control: ControlConfig,
    edge: EdgeConfig,
    context: &'a str,
    account: AccountName,
    recovery_file: Option<&'a Path>,
    global: &'a Global,
}

pub(crate) async fn run(global: &Global, arguments: &InitArgs) -> Result<(), Failure> {
    let machine = &Machine::inspect(global, &arguments.machine)?;
    let _lock = if machine.arguments.dry_run { None } else { Some(machine.lock()?) };

    // Plan and check everything before the first change.
    let mut files =
        ConfigFiles { control: ConfigFile::read(machine, "control")?, edge: ConfigFile::read(machine, "edge")? };
    let stage = InitStage::detect(machine, &files);
    let tpm = if stage.has_cluster() { None } else { keepers::find_tpm(machine).await? };
    let init = Init::plan(machine, global, arguments, &mut files, stage, tpm)?;
    if stage.has_cluster() {
        init.check_existing()?;
    } else {
        init.check_new()?;
    }
    if machine.arguments.dry_run {
        return init.print_plan(&files);
    }

    let mut out = machine.out;
    if stage == InitStage::Bootstrapping {
        out.warn("an earlier run was interrupted. Discard any recovery key that it has shown");
    } else if stage.has_cluster() && init.recovery_file.is_some_and(|file| !file.is_file()) {
        out.warn("no recovery key is written: the cluster has the one from the first run");
    }

    match stage {
        InitStage::Fresh | InitStage::Bootstrapping => {
            init.prepare_key_store().await?;

            let recovery = init.choose_delivery()?;
            // If the recovery key goes to stdout, the report goes to stderr.
            out = recovery.choose_output(out);

            init.create_cluster(&files, &recovery).await?;
            init.finish_cluster().await?;
        }
        InitStage::Provisioning => {
            init.prepare_key_store().await?;
            init.finish_cluster().await?;
        }
        InitStage::Complete => out.warn(
            "this machine's cluster already exists. If it was restored elsewhere since, do not start this control node",
        ),
    }

    init.start_nodes().await?;
    machine.report(out, &["control", "edge"], &init.list_facts()?, &init.list_advice()?)
}

impl<'a> Init<'a> {
    fn plan(
        machine: &'a Machine<'a>,
        global: &'a Global,
        arguments: &'a InitArgs,
        files: &mut ConfigFiles,
        stage: InitStage,
        tpm: Option<toml::Table>,
    ) -> Result<Self, Failure> {
        let name = machine.arguments.name.as_deref();
        let advertise = machine.arguments.advertise.as_deref().unwrap_or_default();
        let shared = "dashboard = {}".parse().map_err(failed)?;
        let draft = Draft { default_keeper: tpm.clone(), ..settings::draft_control(machine, name, advertise, shared)? };
        let control: ControlConfig = files.control.decide(draft, stage.has_cluster())?;

        let mut draft = settings::draft_edge(machine, "edge", name.map(|name| format!("{name}-edge")).as_deref())?;
        draft.default_keeper = tpm;
        draft.set("control", "endpoints", vec![find_local_address(&control)]);
        let edge: EdgeConfig = files.edge.decide(draft, stage.has_cluster())?;

        Ok(Self {
            stage,
            machine,
            control,
            edge,
            context: global.context.as_deref().unwrap_or("default"),
            account: global.account.as_deref().unwrap_or("default").parse().map_err(misused)?,
            recovery_file: arguments.recovery_key_file.as_deref(),
            global,
        })
    }

    fn choose_delivery(&self) -> Result<KeyDelivery, Failure> {
        KeyDelivery::choose(self.recovery_file, "--recovery-key-file")
    }

    fn check_new(&self) -> Result<(), Failure> {
        let data = &self.control.node.data_dir;
        let is_harmless = |name: &String| [IDENTITY_DIR, "lost+found", "lock"].contains(&name.as_str());
        let has_started = data.exists() && !RealDisk.list(data).map_err(failed)?.iter().all(is_harmless);
        if has_started || Layout::control(&self.control).peers.exists() || Layout::edge(&self.edge).is_enrolled() {
            return Err(Failure::usage("a node on this machine already belongs to a cluster, so nothing was changed"));
        }
        if Contexts::load(&Contexts::path()?)?.contexts.get(self.context).is_some_and(|context| !self.owns(context)) {
            return Err(Failure::usage(format!(
                "the context {:?} belongs to another cluster: name a new one with --context",
                self.context
            )));
        }

        let key_file = self.recovery_file.map(std::path::absolute).transpose().map_err(misused)?;
        let copied = [data, &self.edge.node.data_dir, &self.control.backups.folder];
        if let Some(dir) = copied.into_iter().find(|dir| key_file.as_ref().is_some_and(|file| file.starts_with(dir))) {
            return Err(Failure::usage(format!(
                "the recovery key must not lie in {}, which it decrypts",
                dir.display()
            )));
        }

        // When resuming, the recovery key's file may have been written by the interrupted run.
        if self.stage == InitStage::Fresh || self.recovery_file.is_none() {
            self.choose_delivery()?;
        }
        settings::check_new_control(self.machine, &self.control)?;
        settings::check_new_edge(&self.edge)
    }

    /// Fails if the machine is configured but its nodes' identities are missing. Running `init` again after a data loss
    /// must not create a second cluster.
    fn check_existing(&self) -> Result<(), Failure> {
        if self.recovery_file == Some(Path::new("-")) {
            return Err(Failure::usage(
                "this machine's cluster exists, and only the first run has printed its recovery key. Check that you still \
                 have that, and run the command without --recovery-key-file",
            ));
        }
        let is_unfinished = self.stage == InitStage::Provisioning;
        if Layout::control(&self.control).is_enrolled() && (is_unfinished || Layout::edge(&self.edge).is_enrolled()) {
            return Ok(());
        }
        Err(Failure::usage(format!(
            "this machine is configured for an existing cluster: add or replace its nodes with `cinnabar join`. \
             To create a new cluster instead, remove control.toml and edge.toml from {}",
            self.machine.directory.display()
        )))
    }

    fn print_plan(&self, files: &ConfigFiles) -> Result<(), Failure> {
        let mut steps = Vec::new();
        if !self.stage.has_cluster() {
            steps.push(format!(
                "create a cluster, the account {}, the context {} and a recovery key",
                self.account, self.context
            ));
        }
        print_dry_run(self.machine, &[&files.control, &files.edge], steps)
    }

    /// Sets up and tests the keepers, and discards the keys of an interrupted bootstrap.
    async fn prepare_key_store(&self) -> Result<(), Failure> {
        keepers::prepare(self.machine, &self.control.keeper)?;
        if self.stage == InitStage::Bootstrapping {
            self.discard_unused_keys()?;
        }
        require_working_keepers(&KeyStore::control(&self.control)).await.map_err(failed)?;
        Ok(())
    }

    /// Writes the configurations and keys, which takes the machine to [`InitStage::Provisioning`].
    async fn create_cluster(&self, files: &ConfigFiles, recovery: &KeyDelivery) -> Result<(), Failure> {
        let dir = &self.machine.directory;
        let marker = dir.join(BOOTSTRAP_MARKER);
        settings::install_certificate(self.machine)?;

        // Write the marker file first. After a crash, the next `init` would take configuration files without a marker
        // for a finished setup.
        runtime::write_secret_file(&marker, &[]).map_err(failed)?;
        files.control.write()?;
        files.edge.write()?;
        self.bootstrap(recovery).await?;

        RealDisk.rename(&marker, &dir.join(PROVISION_MARKER)).map_err(failed)?;
        RealDisk.sync_dir(dir).map_err(failed)
    }

    /// Provisions the account and the edge, which takes the machine to [`InitStage::Complete`].
    async fn finish_cluster(&self) -> Result<(), Failure> {
        let marker = self.machine.directory.join(PROVISION_MARKER);
        Box::pin(self.provision(&marker)).await?;
        RealDisk.remove_file(&marker).map_err(failed)
    }

    async fn start_nodes(&self) -> Result<(), Failure> {
        let Self { machine, control, edge, .. } = self;
        keepers::grant_access(machine, "control", &control.keeper)?;
        keepers::grant_access(machine, "edge", &edge.keeper)?;

        let is_new = self.stage != InitStage::Complete;
        machine.start_node("control", &control.node.data_dir, control.listen.health, is_new).await?;
        machine.start_node("edge", &edge.node.data_dir, edge.listen.health, is_new).await
    }

    fn owns(&self, context: &Context) -> bool {
        runtime::read_checked_file(&self.control.tls.ca).is_ok_and(|ca| ca == context.ca.as_bytes())
    }

    /// Deletes the keys and context of an interrupted run. The identity directory is deleted last, because it is needed
    /// to recognise that run's context.
    fn discard_unused_keys(&self) -> Result<(), Failure> {
        let identity = self.control.node.data_dir.join(IDENTITY_DIR);
        Contexts::change(&Contexts::path()?, |contexts| {
            contexts.contexts.retain(|_, context| !self.owns(context));
            Ok::<_, Failure>(())
        })?;

        // Delete the recovery key only if the interrupted run wrote it.
        if let Some(file) = self.recovery_file.filter(|file| file.is_file()) {
            let hash = runtime::sha256(&fs::read(file).map_err(failed)?);
            if fs::read(self.machine.locate(BOOTSTRAP_MARKER)).is_ok_and(|recorded| recorded == hash.as_bytes()) {
                RealDisk.remove_file(file).map_err(failed)?;
            }
        }

        if identity.exists() { fs::remove_dir_all(identity).map_err(failed) } else { Ok(()) }
    }

    async fn bootstrap(&self, recovery: &KeyDelivery) -> Result<(), Failure> {
        let new = bootstrap_cluster(&self.control).map_err(failed)?;

        let key = format!("{}\n", new.recovery.text().expose());
        runtime::write_secret_file(
            self.machine.locate(BOOTSTRAP_MARKER).as_ref(),
            runtime::sha256(key.as_bytes()).as_bytes(),
        )
        .map_err(failed)?;
        recovery.deliver(&new.recovery, self.global)?;

        let edge = EdgeContext { name: self.edge.node.name.to_string(), socket: self.edge.listen.unix.path.clone() };
        let context = Context {
            control: self.control.advertise().to_string(),
            ca: certificates_pem([new.bootstrap.authority_certificate.as_slice()]),
            token: new.operator.text().expose().to_owned(),
            account: Some(self.account.to_string()),
            edges: vec![edge],
            // Also save a local address, because behind NAT this machine may not reach its advertised address.
            members: Vec::from_iter(self.machine.arguments.listen.map(|_| find_local_address(&self.control))),
            ..Context::default()
        };
        Contexts::change(&Contexts::path()?, |contexts| {
            contexts.contexts.insert(self.context.to_owned(), context);
            contexts.current = Some(self.context.to_owned());
            Ok::<_, Failure>(())
        })?;

        let store =
            KeyStore::control(&self.control).with_new_keys(new.keys).with_recovery_slot(new.recovery.public().opening);
        store.open().await.map(drop).map_err(failed)
    }

    /// Creates the account and joins the edge. If the control node is not running, it is run temporarily in this
    /// process.
    async fn provision(&self, token_file: &Path) -> Result<(), Failure> {
        let metrics = telemetry::init_metrics().map_err(failed)?;
        let mut config = self.control.clone();
        config.backups.every = DurationOrNever::NEVER;
        let is_stopped = DataLock::acquire(&config.node.data_dir).is_ok();
        let control = if is_stopped {
            Some(Control::start(ControlOptions::new(config, metrics.clone())).await.map_err(failed)?)
        } else {
            None
        };

        let result = async {
            let client = self.connect()?;
            self.create_account(&client).await?;
            self.join_edge(&client, token_file, &metrics).await
        };
        let result = Box::pin(result).await;

        if let Some(control) = control {
            control.shutdown(self.control.shutdown.deadline).await;
        }
        result
    }

    fn connect(&self) -> Result<Client, Failure> {
        let Context { ca, token, .. } = Contexts::load(&Contexts::path()?)?.choose(Some(self.context))?.1.clone();
        let config = Config::tls([find_local_address(&self.control)], Tls { ca_pem: ca, ..Tls::default() });
        Client::new(config.token(Token::new(token).map_err(failed)?).timeout(self.machine.timeout).patience(|_| true))
            .map_err(failed)
    }

    async fn create_account(&self, client: &Client) -> Result<(), Failure> {
        let account = self.account.to_string();
        match client.show_account(v1::ShowAccountRequest { account: account.clone() }).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                client.create_account(v1::CreateAccountRequest { name: account.clone(), ..Default::default() }).await?;
            }
            shown => drop(shown?),
        }

        client
            .set_quota(v1::SetQuotaRequest {
                account,
                secrets_max: Some(SECRETS_MAX),
                stores_max: Some(STORES_MAX),
                ..Default::default()
            })
            .await?;
        Ok(())
    }

    /// Joins the local edge to the cluster. Tries a saved join token first, because resuming an interrupted join
    /// requires the same token.
    async fn join_edge(&self, client: &Client, token_file: &Path, metrics: &Metrics) -> Result<(), Failure> {
        if Layout::edge(&self.edge).is_enrolled() || self.join_with_token(token_file, metrics).await.is_ok() {
            return Ok(());
        }

        let request = v1::CreateJoinTokenRequest { role: v1::NodeRole::Edge.into(), ..Default::default() };
        runtime::write_secret_file(token_file, client.create_join_token(request).await?.token.as_bytes())
            .map_err(failed)?;
        self.join_with_token(token_file, metrics).await
    }

    async fn join_with_token(&self, token_file: &Path, metrics: &Metrics) -> Result<(), Failure> {
        let token = enrol::read_token(token_file).map_err(failed)?;
        let keys = KeyStore::edge(&self.edge);
        Box::pin(startup::joining::edge_with_proof(&self.edge, keys, metrics, Proof::JoinToken(&token))).await.map(drop)
    }

    fn list_facts(&self) -> Result<Vec<(&'static str, String)>, Failure> {
        let signers = runtime::read_checked_file(&Layout::control(&self.control).signers).map_err(failed)?;
        let mut facts = settings::describe_control(&self.control);
        facts.extend([("edge", self.edge.node.name.to_string()), ("context", self.context.to_owned())]);
        facts.extend(String::from_utf8(signers).map(|hash| ("signers", hash.trim().to_owned())));
        Ok(facts)
    }

    fn list_advice(&self) -> Result<Vec<String>, Failure> {
        let mut advice = Vec::new();
        if let Some(file) = self.recovery_file.filter(|file| file.is_file()) {
            advice.push(format!(
                "Move {} off this machine. That recovery key opens this node and every backup, and no backup can be \
                 restored without it.",
                file.display()
            ));
        }
        if Contexts::path()?.is_file() {
            advice.push(format!(
                "{} holds an administrator's token, which no keeper protects.\nMove it to your workstation when the \
                 setup is complete.",
                Contexts::path()?.display()
            ));
        }

        let tunnel = self.control.dashboard.as_ref().filter(|dashboard| dashboard.url.is_none()).map(|dashboard| {
            format!(
                "\n  from elsewhere, first run   ssh -L {}:{} {}",
                dashboard.listen.port(),
                dashboard.listen,
                self.control.advertise().host()
            )
        });
        let next = format!(
            "Add an application:           cinnabar app create NAME --from .env --user USER\n\
             Open the dashboard:           cinnabar dashboard{}\n\
             Add a machine:                cinnabar node token create edge --out join.token    # or: control\n  \
               then, on its machine        cinnabar join join.token",
            tunnel.unwrap_or_default()
        );

        advice.extend(keepers::advise(&self.control.keeper));
        advice.push(next);
        Ok(advice)
    }
}

/// Returns an address of the control node that works without DNS or NAT. Its certificate covers loopback.
fn find_local_address(control: &ControlConfig) -> String {
    match control.listen.grpc {
        // Prefer IPv4, because many machines and containers have no `::1`.
        any if any.ip().is_unspecified() => {
            let accepts_ipv4 = any.is_ipv4() || runtime::listen::is_dual_stack();
            if accepts_ipv4 || std::net::UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_err() {
                SocketAddr::from((Ipv4Addr::LOCALHOST, any.port())).to_string()
            } else {
                SocketAddr::from((Ipv6Addr::LOCALHOST, any.port())).to_string()
            }
        }
        specific => specific.to_string(),
    }
}
