//! Turns options into the settings of each role, and checks them against this machine.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket},
};

use cli_core::{Failure, failed, misused};
use runtime::{
    RealClock,
    config::{ControlConfig, EdgeConfig, HostPort},
    tls::BrowserTls,
};
use seams::Clock;
use toml::{Table, Value};
use types::NodeName;

use super::{config_file::Draft, keepers, machine::Machine};

const CONTROL_PORT: u16 = 7400;

/// Returns the port from `--port` or `--advertise`, plus `offset`. Returns `default` if neither option gives a port, or
/// if that port is `CONTROL_PORT`.
fn choose_port(machine: &Machine<'_>, offset: u16, default: u16) -> u16 {
    let advertised = machine
        .arguments
        .advertise
        .as_ref()
        .and_then(|text| text.parse::<HostPort>().ok())
        .map(|address| address.port());

    match machine.arguments.port.or(advertised) {
        Some(port) if port != CONTROL_PORT => port.saturating_add(offset),
        _ => default,
    }
}

fn format_loopback(machine: &Machine<'_>, offset: u16, default: u16) -> String {
    format!("127.0.0.1:{}", choose_port(machine, offset, default))
}

fn draft_node(machine: &Machine<'_>, role: &str, name: Option<&str>) -> Result<Draft, Failure> {
    let arguments = machine.arguments;
    let mut draft = Draft::default();

    let host = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .to_ascii_lowercase()
        .replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let host = host[..host.len().min(55)].trim_matches('-');
    let default = if role == "edge" { host.to_owned() } else { format!("{host}-{role}") };
    let name =
        name.unwrap_or(&default).parse::<NodeName>().map_err(|error| Failure::usage(format!("--name: {error}")))?;

    draft.set("node", "name", name.as_str());
    draft.set("node", "data_dir", machine.locate_data(role));

    if arguments.name.is_some() {
        draft.chosen.push(("node", "name"));
    }
    if arguments.port.is_some() {
        draft.chosen.push(("listen", "health"));
    }
    if !arguments.keeper.is_empty() {
        let keepers = arguments
            .keeper
            .iter()
            .filter(|_| arguments.keeper != ["none"])
            .map(|text| keepers::parse_option(machine, role, text))
            .collect::<Result<Vec<_>, _>>()?;
        draft.settings.insert("keeper".to_owned(), keepers.into());
        draft.chosen.push(("keeper", ""));
    }
    Ok(draft)
}

/// Drafts a control node's configuration. `shared` holds the settings that all control nodes have in common.
pub(crate) fn draft_control(
    machine: &Machine<'_>,
    name: Option<&str>,
    advertise: &str,
    shared: Table,
) -> Result<Draft, Failure> {
    let arguments = machine.arguments;
    let port = choose_port(machine, 0, CONTROL_PORT);
    let (advertise, listen) = parse_advertise(machine, advertise, port)?;

    let mut draft = draft_node(machine, "control", name)?;
    draft
        .settings
        .extend(shared.into_iter().filter(|(section, _)| ControlConfig::SHARED_SECTIONS.contains(&section.as_str())));
    draft.set("listen", "advertise", advertise.to_string());
    draft.set("listen", "grpc", SocketAddr::new(listen, port).to_string());
    draft.set("listen", "health", format_loopback(machine, 1, 7401));
    // Let the control node serve remote lookups. The local edge cannot serve them: it would need a certificate for this
    // host name, which is reserved for the control node.
    draft.set("lookups", "grpc", SocketAddr::new(listen, choose_port(machine, 2, 7402)).to_string());

    if arguments.advertise.is_some() {
        draft.chosen.push(("listen", "advertise"));
    }
    if arguments.listen.is_some() {
        draft.chosen.push(("listen", "grpc"));
    }

    if arguments.listen.is_some() && !listen.is_unspecified() {
        draft.set("certificates", "names", vec![listen.to_string()]);
    }
    if !machine.has_systemd() {
        draft.set("backups", "folder", machine.locate("backups"));
    }
    draft_dashboard(machine, &mut draft, &advertise, listen);
    Ok(draft)
}

/// Returns the advertised address, and the IP address to listen on.
fn parse_advertise(machine: &Machine<'_>, text: &str, port: u16) -> Result<(HostPort, IpAddr), Failure> {
    let with_port =
        text.parse::<IpAddr>().map_or_else(|_| format!("{text}:{port}"), |ip| SocketAddr::new(ip, port).to_string());
    let advertise: Option<HostPort> = text.parse().or_else(|_| with_port.parse()).ok();
    let advertise = advertise
        .filter(|address| !address.host().parse().is_ok_and(|ip: IpAddr| ip.is_unspecified() || ip.is_multicast()));
    let advertise = advertise.ok_or_else(|| {
        Failure::usage("--advertise takes this machine's DNS name or IP address, with an optional port")
    })?;

    let listen = machine.arguments.listen.map_or_else(|| choose_listen_address(&advertise), Ok)?;
    Ok((advertise, listen))
}

/// Opens an edge's TLS listener to other machines. Returns its address.
pub(crate) fn expose_edge(machine: &Machine<'_>, draft: &mut Draft, advertise: &str) -> Result<HostPort, Failure> {
    let (advertise, listen) = parse_advertise(machine, advertise, choose_port(machine, 3, 7500))?;
    draft.set("listen", "grpc", SocketAddr::new(listen, advertise.port()).to_string());
    let is_in_every_certificate = ["localhost", "127.0.0.1", "::1"].contains(&advertise.host());
    draft.set("certificates", "names", Vec::from_iter((!is_in_every_certificate).then(|| advertise.host())));
    draft.chosen.push(("listen", "grpc"));
    Ok(advertise)
}

/// Chooses the address to listen on. If `advertise` is an IP address, listens only there, so that a private node is not
/// exposed on a public interface. If it is a DNS name, listens on all interfaces, because the name may later resolve to
/// any of them.
fn choose_listen_address(advertise: &HostPort) -> Result<IpAddr, Failure> {
    let host = advertise.host();
    let resolved = (host, 0)
        .to_socket_addrs()
        .map_err(|error| Failure::usage(format!("--advertise: cannot resolve {host}: {error}")))?;

    let own = resolved.filter(|address| UdpSocket::bind(address).is_ok()).map(|address| address.ip()).min();
    let own = own.ok_or_else(|| {
        Failure::usage(format!("--advertise: {host} is not this machine. If it is behind NAT, add `--listen ::`"))
    })?;
    Ok(if host == "localhost" || host.parse::<IpAddr>().is_ok() { own } else { choose_wildcard(own) })
}

/// Returns the address that listens on all interfaces: for both IP versions if possible, or else for that of `address`.
fn choose_wildcard(address: IpAddr) -> IpAddr {
    if runtime::listen::is_dual_stack() { Ipv6Addr::UNSPECIFIED.into() } else { to_wildcard(address) }
}

fn to_wildcard(address: IpAddr) -> IpAddr {
    if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// Returns the address from which this machine reaches `peer`. It sends nothing.
pub(crate) fn find_own_address(peer: &HostPort) -> Option<IpAddr> {
    let route = |peer: SocketAddr| {
        let socket = UdpSocket::bind((to_wildcard(peer.ip()), 0)).ok()?;
        Some(socket.connect(peer).and_then(|()| socket.local_addr()).ok()?.ip())
    };
    (peer.host(), peer.port()).to_socket_addrs().ok()?.filter_map(route).min()
}

/// Adds the dashboard settings. The private key of the dashboard's certificate is never sent between nodes, so a node
/// without its own copy serves only on loopback.
fn draft_dashboard(machine: &Machine<'_>, draft: &mut Draft, advertise: &HostPort, listen: IpAddr) {
    let arguments = machine.arguments;
    let shared = draft.settings.remove("dashboard");
    if shared.is_none() && arguments.dashboard_cert.is_none() && arguments.dashboard_url.is_none() {
        return;
    }

    let inherit = |key: &str| shared.as_ref().and_then(|shared| shared.get(key)?.as_str());
    // If the control nodes share one dashboard URL, they are behind a proxy or load balancer, which expects the same
    // port on every node.
    let shared_listen = inherit("url").and(inherit("listen")).and_then(|text| text.parse::<SocketAddr>().ok());
    let port = choose_port(machine, 5, shared_listen.map_or(7443, |address| address.port()));
    let mut url = arguments.dashboard_url.clone().or_else(|| inherit("url").map(str::to_owned));

    draft.set("dashboard", "listen", format!("127.0.0.1:{port}"));
    if arguments.dashboard_cert.is_some() {
        let everywhere = if arguments.listen.is_some() { to_wildcard(listen) } else { choose_wildcard(listen) };
        draft.set("dashboard", "listen", SocketAddr::new(everywhere, port).to_string());
        draft.set("dashboard", "cert", machine.locate("dashboard.pem"));
        draft.set("dashboard", "key", machine.locate("dashboard.key"));
        draft.chosen.push(("dashboard", "cert"));
        url.get_or_insert_with(|| format_url(advertise, port));
    } else if inherit("cert").is_some() && arguments.dashboard_url.is_none() {
        machine
            .out
            .warn("without --dashboard-cert and --dashboard-key, this node serves the dashboard only on loopback");
        url = None;
    }

    if let Some(url) = url {
        draft.set("dashboard", "url", url);
    }
    if arguments.dashboard_url.is_some() {
        draft.chosen.push(("dashboard", "url"));
    }
}

/// Drafts an edge or a relay, without its upstreams.
pub(crate) fn draft_edge(machine: &Machine<'_>, role: &str, name: Option<&str>) -> Result<Draft, Failure> {
    let mut draft = draft_node(machine, role, name)?;
    let first_port = if role == "relay" { 7610 } else { 7500 };
    let socket = |path: String, mode: &str| {
        Table::from_iter([("path".to_owned(), Value::from(path)), ("mode".to_owned(), mode.into())])
    };

    draft.set("listen", "grpc", format_loopback(machine, 3, first_port));
    draft.set("listen", "health", format_loopback(machine, 4, first_port + 1));
    draft.set("limits", "index_bytes_max", "128MiB");
    if role == "relay" {
        let listen = machine.arguments.listen.unwrap_or_else(|| choose_wildcard(Ipv4Addr::UNSPECIFIED.into()));
        draft.set("relay", "listen", SocketAddr::new(listen, choose_port(machine, 0, 7600)).to_string());
        draft.set("relay", "only", true);
        draft.set("listen", "unix", socket("/run/cinnabar-relay/relay.sock".to_owned(), "0660"));
    }

    if !machine.has_systemd() {
        // Let every user connect, because only root could add users to the socket's group. The edge's rules decide who
        // may read.
        draft.set("listen", "unix", socket(machine.locate(&format!("{role}.sock")), "0666"));
        draft.set("listen", "credentials", socket(machine.locate(&format!("{role}.cred")), "0600"));
    }
    Ok(draft)
}

pub(crate) fn check_new_control(machine: &Machine<'_>, config: &ControlConfig) -> Result<(), Failure> {
    if let Some((cert, key)) = machine.arguments.dashboard_cert.as_ref().zip(machine.arguments.dashboard_key.as_ref()) {
        BrowserTls::check_files(cert, key, RealClock::new().wall()).map_err(misused)?;
    }

    require_free(
        [config.listen.grpc, config.listen.health]
            .into_iter()
            .chain(config.lookups.grpc)
            .chain(config.dashboard.as_ref().map(|dashboard| dashboard.listen)),
    )
}

pub(crate) fn check_new_edge(config: &EdgeConfig) -> Result<(), Failure> {
    require_free(
        [config.listen.grpc, config.listen.health].into_iter().chain(config.relay.as_ref().map(|relay| relay.listen)),
    )
}

fn require_free(addresses: impl Iterator<Item = SocketAddr>) -> Result<(), Failure> {
    for address in addresses {
        let explain = |error| {
            Failure::failed(format!("cannot listen on {address}: {error}. See the options --port and --listen"))
        };
        let lacks_ipv6 = address.ip() == Ipv6Addr::UNSPECIFIED && UdpSocket::bind((address.ip(), 0)).is_err();
        let ip = if lacks_ipv6 { Ipv4Addr::UNSPECIFIED.into() } else { address.ip() };
        TcpListener::bind((ip, address.port())).map(drop).map_err(explain)?;
    }
    Ok(())
}

/// Copies the dashboard's certificate and key, because the originals are usually readable only by root.
pub(crate) fn install_certificate(machine: &Machine<'_>) -> Result<(), Failure> {
    let sources = [&machine.arguments.dashboard_cert, &machine.arguments.dashboard_key];
    for (source, name) in sources.into_iter().filter_map(Option::as_deref).zip(["dashboard.pem", "dashboard.key"]) {
        let content = fs::read(source).map_err(failed)?;
        let copy = machine.locate(name);
        if fs::read(&copy).is_ok_and(|existing| existing != content) {
            return Err(Failure::usage(format!(
                "{copy} exists and differs from {}: remove it first",
                source.display()
            )));
        }
        machine.install_private(&copy, &content)?;
    }
    Ok(())
}

pub(crate) fn describe_control(config: &ControlConfig) -> Vec<(&'static str, String)> {
    let backups = &config.backups;
    let off = || "off".to_owned();
    vec![
        ("control node", config.node.name.to_string()),
        ("address", config.advertise().to_string()),
        ("lookups", config.lookups.grpc.map_or_else(off, |listen| format_url(&config.advertise(), listen.port()))),
        ("keeper", keepers::describe(&config.keeper)),
        (
            "backups",
            backups
                .every
                .duration()
                .map_or_else(off, |_| format!("every {} to {}", backups.every, backups.folder.display())),
        ),
        (
            "dashboard",
            config.dashboard.as_ref().and_then(|dashboard| dashboard.origin(dashboard.listen).ok()).unwrap_or_else(off),
        ),
    ]
}

fn format_url(host: &HostPort, port: u16) -> String {
    format!("https://{}{port}", host.to_string().trim_end_matches(char::is_numeric))
}
