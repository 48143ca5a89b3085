//! Runs `cluster init`, which creates the keys and identity of a new cluster's first control node before it starts.
//!
//! The node's keys and the [`enrol::BootstrapData`] are written last, once the operator has the recovery key and the
//! context, so a cluster can never start with keys that nobody holds. After an interruption, empty the data directory
//! and start over.

use anyhow::{Context as _, Result, bail};
use cli_core::{ClusterInit, Context, Contexts, Failure, Global, Output, failed, misused};
use enrol::identity::{NewCluster, bootstrap_cluster, describe_keepers, require_working_keepers};
use enrol::{Layout, certificates_pem};
use keeper::KeyStore;
use runtime::config::{self, ControlConfig};
use seal::OperatorToken;

use crate::key_files::KeyDelivery;

const DEFAULT_CONTEXT: &str = "default";

pub async fn run(global: &Global, arguments: &ClusterInit) -> Result<(), Failure> {
    let config: ControlConfig = config::load(&arguments.config).map_err(misused)?;
    let name = global.context.clone().unwrap_or_else(|| DEFAULT_CONTEXT.to_owned());
    check(&config, &name).map_err(misused)?;
    let delivery = KeyDelivery::choose(arguments.recovery_key_file.as_deref(), "--recovery-key-file")?;
    let out = delivery.choose_output(Output::new(global));
    let plan = Plan { config: &config, arguments, delivery, name: &name, global };

    let store = KeyStore::control(&config);
    require_working_keepers(&store).await.map_err(failed)?;

    Box::pin(plan.execute(store, out)).await.map_err(|error| {
        Failure::failed(format!(
            "{error:#}; the cluster was not created: empty {} and try again",
            config.node.data_dir.display()
        ))
    })
}

/// Runs every check that is possible before anything is created.
fn check(config: &ControlConfig, name: &str) -> Result<()> {
    let data = &config.node.data_dir;
    let entry = runtime::first_entry(data).with_context(|| format!("cannot read {}", data.display()))?;
    if let Some(entry) = entry {
        bail!(
            "{} is not empty: it contains {}. Choose another node.data_dir, or move these files elsewhere",
            data.display(),
            entry.display()
        );
    }

    let layout = Layout::control(config);
    let node_files = [&layout.tls.cert, &layout.tls.key, &layout.tls.ca, &layout.envelope_key, &layout.signers];
    if let Some(existing) = node_files.into_iter().chain(&layout.signing_key).find(|file| file.exists()) {
        bail!("{} already exists: move it elsewhere, or set different paths in [tls] and [keys]", existing.display());
    }

    if config.listen.grpc.port() == 0 && config.listen.advertise.is_none() {
        bail!("listen.grpc has port 0: choose a fixed port so that other nodes can connect");
    }

    if Contexts::load(&Contexts::path()?)?.contexts.contains_key(name) {
        bail!(
            "context {:?} already exists: choose another name with --context, or remove it with `cinnabar \
                 context remove`",
            name
        );
    }
    Ok(())
}

struct Plan<'a> {
    config: &'a ControlConfig,
    arguments: &'a ClusterInit,
    delivery: KeyDelivery,
    name: &'a str,
    global: &'a Global,
}

impl Plan<'_> {
    async fn execute(&self, store: KeyStore, out: Output) -> Result<()> {
        let had_root = self.config.keys.root.exists();
        let new = bootstrap_cluster(self.config)?;

        self.delivery.deliver(&new.recovery, self.global)?;
        let is_current =
            self.save_context(&new.operator, certificates_pem([new.bootstrap.authority_certificate.as_slice()]))?;

        let store = store.with_new_keys(new.keys.clone()).with_recovery_slot(new.recovery.public().opening);
        if let Err(error) = store.open().await {
            // Bootstrapping failed, so remove the context that was just saved. It would block the next `cluster init`.
            let _ = self.remove_context();
            return Err(error.into());
        }

        // The cluster is bootstrapped now. A closed stdout must not turn this into a failure.
        let _ = self.print_summary(out, &new, had_root, is_current);
        Ok(())
    }

    /// Saves a context with the operator's token in a file that only the operator can read. Returns true if it is now
    /// the current context.
    fn save_context(&self, token: &OperatorToken, ca: String) -> Result<bool> {
        let context = Context {
            control: self.config.advertise().to_string(),
            ca,
            token: token.text().expose().to_owned(),
            account: self.global.account.clone(),
            ..Context::default()
        };

        Contexts::change(&Contexts::path()?, |contexts| {
            contexts.contexts.insert(self.name.to_owned(), context);
            Ok(contexts.current.get_or_insert_with(|| self.name.to_owned()) == self.name)
        })
    }

    fn remove_context(&self) -> Result<()> {
        Contexts::change(&Contexts::path()?, |contexts| {
            contexts.contexts.remove(self.name);
            contexts.current.take_if(|current| current == self.name);
            Ok(())
        })
    }

    fn print_summary(&self, out: Output, new: &NewCluster, had_root: bool, is_current: bool) -> Result<()> {
        let config = self.config;
        let cluster = new.bootstrap.cluster;
        let node = new.node;
        let root = config.keys.root.display();

        out.line(&format!("cluster    {cluster}"))?;
        out.line(&format!("node       {node} ({}), reachable at {}", config.node.name, config.advertise()))?;

        match (describe_keepers(config), had_root) {
            (None, false) => {
                out.line(&format!("root key   {root}: keep a copy offline, separate from your backups"))?
            }
            (None, true) => out.line(&format!("root key   {root} (already existed)"))?,
            (Some(keepers), false) => out.line(&format!("keeper     {keepers}"))?,
            (Some(keepers), true) => {
                out.line(&format!("keeper     {keepers}"))?;
                out.line(&format!(
                    "root key   {root} (already existed): it can decrypt every value without the keeper, so move \
                     it off this machine"
                ))?;
            }
        }
        if let KeyDelivery::File(file) = &self.delivery {
            out.line(&format!("recovery   {file}: move it offline. Only this key can restore a lost cluster"))?;
        }

        out.line(&format!(
            "signers    {}: store it with your backups. `backup verify --signers` uses it to prove that a \
             backup is from this cluster",
            new.signers
        ))?;
        out.line(&format!("operator   context {:?}{}", self.name, if is_current { ", now current" } else { "" }))?;

        let context = if is_current { String::new() } else { format!("-c {} ", self.name) };
        out.line(&format!(
            "\nNext:\n  cinnabar server control --config {}\n  cinnabar {context}status\n  cinnabar {context}node \
             token create edge --out edge-1.token   # then start the edge with [join]",
            self.arguments.config.display()
        ))?;
        Ok(())
    }
}
