//! The directory of a development cluster, with its keys, certificates and configuration files. They are created once
//! and reused.
//!
//! `dev` runs the cluster from the same files that `cinnabar server control --config` and `cinnabar server edge
//! --config` read. So a cluster that was tried in one process can be split into several. It is bootstrapped like any
//! other cluster, and its nodes renew their own certificates.

use std::{
    cell::RefCell,
    fmt::Display,
    io::ErrorKind,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use enrol::identity::{FIRST_NODE, bootstrap_cluster};
use enrol::{AUTHORITY_LIFETIME, CertifiedRole, Issuer, Layout, Leaf, NodeKey, Validity, certificates_pem};
use keeper::KeyFiles;
use runtime::{
    OsEntropy, RealClock, RealDisk,
    config::{
        self, Checks, ConsumerPattern, ControlConfig, DashboardConfig, EdgeConfig, EdgeListen, FileMode, HostPort,
        LogConfig, LogFormat, PeerRule, Registered, RegisteredRole, RelayConfig, TlsFiles,
    },
    tls::{PeerIdentity, first_certificate},
    write_checked_file, write_secret_file,
};
use seams::{Clock, Disk, Entropy};
use types::{AccountId, ClusterId, NodeId, ParseIdError};
use zeroize::Zeroizing;

/// The distance between the default ports of consecutive edges.
const PORTS_PER_EDGE: u16 = 10;
/// The offset of a relay's ports within each port range. Relays use the second half, to avoid the edges' ports.
const RELAY_PORT_SHIFT: u16 = 5;
/// The node id of the first edge that is registered in advance. An edge that joins with a token gets its id from the
/// control node.
const FIRST_EDGE: u64 = 101;
/// The first id for registered relays.
pub const FIRST_RELAY: u64 = 11;
/// How many relay ids fit below those of the edges.
pub const RELAYS_MAX: u16 = 90;
/// The lifetime of node certificates. It is long so that a cluster that was stopped for weeks starts without renewing
/// them first.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(90 * 86_400);
pub(crate) const DASHBOARD_PORT: u16 = 7443;
const VAULT_PORT: u16 = 8200;
const CA: &str = "tls/ca.pem";
/// DEVELOPMENT: the CA key stays in a file, so that certificates can be issued while no control node runs.
const CA_KEY: &str = "tls/ca.key";
const OPERATOR_TOKEN: &str = "keys/operator.token";
/// Holds the number of voters, if there are several.
const VOTERS: &str = "voters";

/// How many nodes of each kind a cluster has.
#[derive(Clone, Copy)]
pub struct Shape {
    /// Applies only to a new cluster. Adding voters would change what its data needs in order to start.
    pub voters: u16,
    /// The edges are spread evenly over the relays. Each falls back on the next relay, and knows no control node.
    pub relays: u16,
    pub edges: u16,
}

/// The files of a prepared cluster.
#[derive(Clone)]
pub struct Prepared {
    /// The account that the development context uses.
    pub account: AccountId,
    pub dir: PathBuf,
    /// The first of the voters bootstraps the cluster, and the others join it.
    pub controls: Vec<PathBuf>,
    pub relays: Vec<PathBuf>,
    pub edges: Vec<PathBuf>,
    pub ca: PathBuf,
    /// The first operator's token is in this file once the cluster was bootstrapped.
    pub operator_token: PathBuf,
}

impl Prepared {
    pub fn read_operator_token(&self) -> Result<Zeroizing<String>> {
        let bytes = Zeroizing::new(runtime::read_secret_file(&self.operator_token)?);
        Ok(Zeroizing::new(std::str::from_utf8(&bytes).context("the operator token file is corrupt")?.trim().to_owned()))
    }

    /// Reads the newest of the voters' CA files, because a voter that is down or revoked misses CA rotations.
    pub fn read_ca_pem(&self) -> Result<String> {
        let others = (2..=self.controls.len()).map(|number| self.dir.join(format!("tls/control-{number}.ca.pem")));
        let modified = |file: &PathBuf| file.metadata().and_then(|metadata| metadata.modified()).ok();
        let file = others.fold(self.ca.clone(), |newest, other| std::cmp::max_by_key(other, newest, modified));

        let pem = runtime::read_checked_file(&file).with_context(|| format!("cannot read {}", file.display()))?;
        Ok(String::from_utf8(pem)?)
    }

    /// Configures a client for these control nodes, with the first operator's token.
    pub fn configure_operator(&self, addresses: &[SocketAddr]) -> Result<client::Config> {
        let tls = client::Tls { ca_pem: self.read_ca_pem()?, ..client::Tls::default() };
        let token = client::Token::new(self.read_operator_token()?)?;
        Ok(client::Config::tls(addresses.iter().map(ToString::to_string), tls).token(token))
    }

    /// Turns on `listen.vault` at the first edge, and returns its address.
    pub fn enable_vault_api(&self) -> Result<SocketAddr> {
        let file = self.edges.first().context("the cluster has no edge")?;
        let mut edge: EdgeConfig = config::load(file)?;
        let chooser = PortChooser { ports: Ports::Default, held: RefCell::default() };
        let address = match edge.listen.vault {
            Some(address) => address,
            None => chooser.choose_fixed_port(SocketAddr::new(edge.listen.grpc.ip(), VAULT_PORT))?,
        };

        edge.listen.vault = Some(address);
        write_config(file, &edge)?;
        Ok(address)
    }
}

/// The choice of ports for a new cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ports {
    /// Uses the default ports if they are free, and others if not. The choice is saved.
    Default,
    /// Lets the OS choose at each start, for short-lived clusters that run beside others. Only the ports of the control
    /// node and relays are fixed, because edges must know them.
    EachStart,
}

/// How new edges are admitted to the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// Edges join with a token once the control node runs.
    JoinToken,
    /// Edges get their certificates in advance, and are listed under `[[register]]` in the control node's
    /// configuration. Used by `--prepare`, which starts no node, and by benchmarks, which would exceed the per-address
    /// join rate limit.
    Registered,
}

/// Creates everything that is missing in `dir`. All paths are rewritten, because the directory may have moved.
pub fn prepare(dir: &Path, edges: u16, ports: Ports, admission: Admission) -> Result<Prepared> {
    prepare_shape(dir, Shape { voters: 1, relays: 0, edges }, ports, admission)
}

/// Like [`prepare`], with several voters or with relays.
pub fn prepare_shape(dir: &Path, shape: Shape, ports: Ports, mut admission: Admission) -> Result<Prepared> {
    let Shape { voters, relays, edges } = shape;
    ensure!(relays <= RELAYS_MAX, "a development cluster supports at most {RELAYS_MAX} relays");

    RealDisk.create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    // Configuration files contain absolute paths, because a server may be started from any directory.
    let path = dir.canonicalize().with_context(|| format!("cannot find {}", dir.display()))?;
    let cluster = read_or_create_id(&path.join("cluster"), || ClusterId::from_bytes(OsEntropy.id()))?;
    let account = read_or_create_id(&path.join("account"), || AccountId::from_bytes(OsEntropy.id()))?;
    let dir = Dir { path: &path, cluster, account, chooser: PortChooser { ports, held: RefCell::default() } };

    let control_file = path.join("control.toml");
    if !control_file.exists() && voters > 1 {
        write_secret_file(&path.join(VOTERS), format!("{voters}\n").as_bytes())?;
    }
    let voters = dir.count_voters()?;

    let mut control = dir.configure_control(&control_file, 0, voters)?;
    dir.locate_first_identity(&mut control);
    dir.bootstrap_once(&control)?;
    dir.extend_legacy_ca()?;

    let mut controls = vec![control_file.clone()];
    let mut endpoints = vec![HostPort::from(control.listen.grpc)];
    for number in 1..voters {
        let file = path.join(format!("control-{}.toml", number + 1));
        let mut joining = dir.configure_control(&file, number, voters)?;
        joining.join.endpoints.clone_from(&endpoints);
        write_config(&file, &joining)?;
        if Layout::control(&joining).is_enrolled() {
            // This voter may have the id under which the next edge would be registered.
            admission = Admission::JoinToken;
        }
        controls.push(file);
        endpoints.push(joining.listen.grpc.into());
    }

    control.register.clear();
    let relays = (0..relays)
        .map(|number| dir.prepare_relay(&mut control, number, &endpoints, admission))
        .collect::<Result<Vec<_>>>()?;
    let (relays, addresses): (Vec<_>, Vec<_>) = relays.into_iter().unzip();
    let edges = (0..edges)
        .map(|number| dir.prepare_edge(&mut control, number, &endpoints, &addresses, admission))
        .collect::<Result<_>>()?;
    write_config(&control_file, &control)?;

    Ok(Prepared {
        account,
        dir: path.clone(),
        controls,
        relays,
        edges,
        ca: path.join(CA),
        operator_token: path.join(OPERATOR_TOKEN),
    })
}

struct Dir<'a> {
    path: &'a Path,
    cluster: ClusterId,
    account: AccountId,
    chooser: PortChooser,
}

impl Dir<'_> {
    fn count_voters(&self) -> Result<u16> {
        let file = self.path.join(VOTERS);
        match std::fs::read_to_string(&file) {
            Ok(text) => match text.trim().parse() {
                Ok(voters @ (3 | 5)) => Ok(voters),
                _ => bail!("{} is corrupt: it must hold the number of voters, 3 or 5", file.display()),
            },
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(1),
            Err(error) => Err(error).with_context(|| format!("cannot read {}", file.display())),
        }
    }

    fn configure_control(&self, file: &Path, number: u16, voters: u16) -> Result<ControlConfig> {
        let name = format!("control-{}", number + 1);
        let mut control = ControlConfig { log: quiet_log(), ..ControlConfig::default() };
        control.backups.every = runtime::config::DurationOrNever::NEVER;
        if file.exists() {
            control = config::load(file)?;
        } else {
            // Disable the rate limit: a developer's machine has only one user, and benchmarks measure a node's full
            // throughput.
            control.rates.writes_per_second = 0;
            control.certificates.lifetime = CERTIFICATE_LIFETIME;
            control.node.name = name.parse()?;

            let shift = |address: SocketAddr| SocketAddr::new(address.ip(), address.port() + 2 * number);
            control.listen.grpc = self.chooser.choose_fixed_port(shift(control.listen.grpc))?;
            control.listen.health = self.chooser.choose_private_port(shift(control.listen.health))?;
            // A sole voter gets its dashboard from `Cluster::open_dashboard`.
            if voters > 1 {
                let listen = self.chooser.choose_fixed_port((Ipv4Addr::LOCALHOST, DASHBOARD_PORT + number).into())?;
                control.dashboard = Some(DashboardConfig::plain(listen));
            }
        }

        control.node.cluster = Some(self.cluster);
        control.node.data_dir = self.path.join(&name);
        control.tls = self.tls_files(&name, &format!("tls/{name}.ca.pem"));
        control.keys.root = self.path.join(format!("keys/{name}.root.key"));
        control.keys.signing = self.path.join(format!("keys/{name}.signing.key"));
        control.keys.node = self.path.join(format!("keys/{name}.node.key"));
        Ok(control)
    }

    /// The files of the voter that bootstraps the cluster have other names.
    fn locate_first_identity(&self, control: &mut ControlConfig) {
        control.node.id = Some(FIRST_NODE);
        control.tls = self.tls_files(&format!("node-{FIRST_NODE}"), CA);
        control.keys.root = self.path.join("keys/root.key");
        control.keys.signing = self.path.join("keys/signing.key");
    }

    /// Bootstraps the cluster, and saves to files what `cluster init` would give to the operator. Does nothing if the
    /// operator token or a Raft log already exists. The token is written last, so an interrupted bootstrap starts over.
    fn bootstrap_once(&self, control: &ControlConfig) -> Result<()> {
        if self.path.join(OPERATOR_TOKEN).exists() || control.node.data_dir.join("raft").exists() {
            return Ok(());
        }

        let new = bootstrap_cluster(control)?;
        let write_line = |name: &str, text: &str| {
            write_secret_file(&self.path.join(name), format!("{}\n", text.trim_end()).as_bytes())
        };

        write_line(CA_KEY, &pem::encode(&pem::Pem::new("PRIVATE KEY", new.bootstrap.authority_key.as_slice())))?;
        write_line("keys/signers", &new.signers.to_string())?;
        write_line("keys/recovery.key", new.recovery.text().expose())?;
        KeyFiles::control(control).write_clear(&new.keys)?;
        Ok(write_line(OPERATOR_TOKEN, new.operator.text().expose())?)
    }

    /// Reissues the CA certificate with the same key, if an older release created it. Those certificates expired after
    /// 90 days, and curl and Node.js then rejected them. Their files are recognised by the missing checksum line.
    fn extend_legacy_ca(&self) -> Result<()> {
        let file = self.path.join(CA);
        if std::fs::read(&file).is_ok_and(|text| text.starts_with(b"-----BEGIN")) {
            let issuer = self.open_authority()?;
            let extended = issuer.cross_sign(&issuer, Validity::lease(RealClock::new().wall(), AUTHORITY_LIFETIME))?;
            write_checked_file(&file, certificates_pem([extended.as_slice()]).as_bytes())?;
        }
        Ok(())
    }

    fn open_authority(&self) -> Result<Issuer> {
        let file = self.path.join(CA_KEY);
        let open = || -> Result<Issuer> {
            let key = pem::parse(runtime::read_secret_file(&file)?)?;
            Ok(Issuer::open(&first_certificate(&self.path.join(CA))?, key.contents())?)
        };
        open().with_context(|| format!("cannot issue a certificate with {}", file.display()))
    }

    /// Writes the configuration of a relay, and returns its file and the address at which edges reach it.
    fn prepare_relay(
        &self,
        control: &mut ControlConfig,
        number: u16,
        endpoints: &[HostPort],
        admission: Admission,
    ) -> Result<(PathBuf, SocketAddr)> {
        let name = format!("relay-{}", number + 1);
        let preferred = SocketAddr::new(
            RelayConfig::LOCAL.ip(),
            RelayConfig::LOCAL.port() + number * PORTS_PER_EDGE + RELAY_PORT_SHIFT,
        );
        let mut node = self.configure_edge(&name, SocketAddr::new(preferred.ip(), preferred.port() + 1))?;

        let listen = match &node.relay {
            Some(relay) => relay.listen,
            None => self.chooser.choose_fixed_port(preferred)?,
        };
        node.relay.get_or_insert(RelayConfig::at(listen)).only = true;
        node.control.endpoints = endpoints.to_vec();

        Ok((self.admit(control, node, NodeId::new(FIRST_RELAY + u64::from(number)), admission)?, listen))
    }

    /// Writes the configuration of an edge, and returns its file.
    fn prepare_edge(
        &self,
        control: &mut ControlConfig,
        number: u16,
        endpoints: &[HostPort],
        relays: &[SocketAddr],
        admission: Admission,
    ) -> Result<PathBuf> {
        let preferred = EdgeListen::default().grpc;
        let mut edge = self.configure_edge(
            &format!("edge-{}", number + 1),
            SocketAddr::new(preferred.ip(), preferred.port() + number * PORTS_PER_EDGE),
        )?;

        let upstreams = relays.iter().cycle().skip(usize::from(number)).take(relays.len().min(2));
        edge.control.relays = upstreams.map(|relay| (*relay).into()).collect();
        edge.control.endpoints = if relays.is_empty() { endpoints.to_vec() } else { Vec::new() };

        // DEVELOPMENT: this machine's user may read as every consumer of the account.
        edge.peer = vec![PeerRule {
            created: None,
            uploaded_only: false,
            user: None,
            uid: Some(rustix::process::getuid().as_raw()),
            account: self.account,
            consumers: vec![ConsumerPattern::Any],
        }];

        self.admit(control, edge, NodeId::new(FIRST_EDGE + u64::from(number)), admission)
    }

    /// Returns the settings that edges and relays share. A new node listens on `preferred`, and serves health probes on
    /// the next port.
    fn configure_edge(&self, name: &str, preferred: SocketAddr) -> Result<EdgeConfig> {
        let file = self.path.join(format!("{name}.toml"));
        let mut edge = EdgeConfig { log: quiet_log(), ..EdgeConfig::default() };
        if file.exists() {
            edge = config::load(&file)?;
        } else {
            edge.listen.grpc = self.chooser.choose_private_port(preferred)?;
            edge.listen.health =
                self.chooser.choose_private_port(SocketAddr::new(preferred.ip(), preferred.port() + 1))?;
        }

        edge.node.name = name.parse()?;
        edge.node.cluster = Some(self.cluster);
        edge.node.data_dir = self.path.join(name);
        edge.listen.unix.path = self.path.join(format!("{name}.sock"));
        edge.listen.unix.mode = FileMode::new(0o600);

        edge.tls = self.tls_files(name, &format!("tls/{name}.ca.pem"));
        edge.keys.node = self.path.join(format!("keys/{name}.node.key"));
        edge.keys.signers = self.path.join(format!("keys/{name}.signers"));
        Ok(edge)
    }

    /// Registers an edge or relay as `id`, unless it joins by token. Then writes its configuration and returns the
    /// file.
    fn admit(
        &self,
        control: &mut ControlConfig,
        mut edge: EdgeConfig,
        id: NodeId,
        admission: Admission,
    ) -> Result<PathBuf> {
        let file = self.path.join(format!("{}.toml", edge.node.name));

        // A node that already has a key keeps its original admission method.
        let registered = self.tls_files(&format!("node-{id}"), CA);
        let has_identity = |files: &TlsFiles| files.key.exists() || files.cert.exists();
        if has_identity(&registered) || admission == Admission::Registered && !has_identity(&edge.tls) {
            edge.node.id = Some(id);
            edge.tls = registered;
            edge.keys.signers = self.path.join("keys/signers");
            control.register.push(self.register_edge(&edge, id)?);
        }

        write_config(&file, &edge)?;
        Ok(file)
    }

    /// Creates an edge's keys and certificate if it has none, and returns its `[[register]]` entry.
    fn register_edge(&self, edge: &EdgeConfig, id: NodeId) -> Result<Registered> {
        let public = edge.keys.node.with_extension("pub");
        if !Layout::edge(edge).is_enrolled() {
            write_secret_file(&public, &enrol::envelope_key(&edge.keys.node, &OsEntropy)?.public().encode())?;

            let advice = "if the CA was rotated, run `cinnabar dev` without --prepare so that new edges can join";
            let issuer = self.open_authority().map_err(|error| anyhow::anyhow!("{error:#}; {advice}"))?;
            let certificate = issuer.issue(&Leaf {
                identity: &PeerIdentity::Node { cluster: self.cluster, node: id },
                role: Some(if edge.only_relays() { CertifiedRole::Relay } else { CertifiedRole::Edge }),
                public_key: &NodeKey::read_or_create(&edge.tls.key)?.public_key(),
                names: &edge.certificate_names(),
                validity: Validity::lease(RealClock::new().wall(), CERTIFICATE_LIFETIME),
            })?;
            write_checked_file(&edge.tls.cert, certificates_pem([certificate.as_slice()]).as_bytes())?;
        }

        let name = edge.node.name.clone();
        let certificate = edge.tls.cert.clone();
        let (role, envelope_key) =
            if edge.only_relays() { (RegisteredRole::Relay, None) } else { (RegisteredRole::Edge, Some(public)) };
        Ok(Registered { id, name, role, certificate, envelope_key })
    }

    fn tls_files(&self, stem: &str, ca: &str) -> TlsFiles {
        TlsFiles {
            cert: self.path.join(format!("tls/{stem}.pem")),
            key: self.path.join(format!("tls/{stem}.key")),
            ca: self.path.join(ca),
        }
    }
}

fn quiet_log() -> LogConfig {
    LogConfig { format: LogFormat::Pretty, filter: "warn".to_owned() }
}

/// Reads an id from its file, or generates one if there is no file. A corrupt file is an error, because a new id would
/// mean a different cluster.
fn read_or_create_id<T: FromStr<Err = ParseIdError> + Display>(path: &Path, make: impl FnOnce() -> T) -> Result<T> {
    match std::fs::read_to_string(path) {
        Ok(text) => text
            .trim()
            .parse()
            .with_context(|| format!("{} is corrupt: move the directory away to start over", path.display())),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let id = make();
            write_secret_file(path, format!("{id}\n").as_bytes())?;
            Ok(id)
        }
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Chooses ports, and keeps each bound until all are chosen. Otherwise the OS could assign the same port twice.
struct PortChooser {
    ports: Ports,
    held: RefCell<Vec<TcpListener>>,
}

impl PortChooser {
    /// Chooses a port that no other node has to know.
    fn choose_private_port(&self, preferred: SocketAddr) -> Result<SocketAddr> {
        match self.ports {
            Ports::Default => self.choose_fixed_port(preferred),
            Ports::EachStart => Ok((Ipv4Addr::LOCALHOST, 0).into()),
        }
    }

    /// Chooses a port to save in the configuration: the preferred one if it is allowed and free, otherwise one that the
    /// OS assigns.
    fn choose_fixed_port(&self, preferred: SocketAddr) -> Result<SocketAddr> {
        let listen = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
        // Tests set `CINNABAR_ANY_PORT`, because their concurrent clusters would compete for the default ports.
        let any = self.ports == Ports::EachStart || runtime::variable("CINNABAR_ANY_PORT").is_some();
        let port = if any { 0 } else { preferred.port() };

        let listener = listen(port).or_else(|_| listen(0)).context("no free port on loopback")?;
        let address = listener.local_addr().context("no free port on loopback")?;
        self.held.borrow_mut().push(listener);
        Ok(address)
    }
}

fn write_config<C: Checks>(path: &Path, config: &C) -> Result<()> {
    config.check().map_err(|(key, message)| anyhow::anyhow!("{key}: {message}"))?;
    let text = config::render(config)?;
    if std::fs::read_to_string(path).is_ok_and(|present| present == text) {
        return Ok(());
    }
    Ok(write_secret_file(path, text.as_bytes())?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn port_chooser_never_returns_a_port_twice() {
        let chooser = PortChooser { ports: Ports::EachStart, held: RefCell::default() };
        let preferred = (Ipv4Addr::LOCALHOST, 0).into();
        let chosen: BTreeSet<SocketAddr> = (0..500).map(|_| chooser.choose_fixed_port(preferred).unwrap()).collect();
        assert_eq!(chosen.len(), 500);
    }
}
