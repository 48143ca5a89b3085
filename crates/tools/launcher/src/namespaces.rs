//! A network that drops or throttles real packets. Each node has a network namespace, like a machine, and this
//! process's namespace routes between them. So this process must run under `unshare --net`, which keeps the machine's
//! own network untouched.

use std::{collections::BTreeMap, fs, net::Ipv4Addr, path::Path, process::Command};

use anyhow::{Context, Result};

use crate::namespace::{Namespace, run_command};

/// A fault in one direction of a link.
#[derive(Clone, Copy, Debug)]
pub enum LinkFault {
    /// Limits the bandwidth with a token bucket that queues packets for up to 50 ms.
    Throttle { kbit_per_second: u32 },
    /// Drops large packets without sending an ICMP error, like a path MTU black hole.
    DropLargerThan { bytes: u32 },
}

#[derive(Debug, Default)]
pub struct Namespaces {
    hosts: BTreeMap<String, Host>,
}

#[derive(Debug)]
struct Host {
    address: Ipv4Addr,
    /// The router's end of the host's link.
    device: String,
    namespace: Namespace,
}

const ETHERNET_HEADER_BYTES: u32 = 14;

fn run_line(line: &str) -> Result<()> {
    run_command(line.split(' '))
}

impl Namespaces {
    /// Prepares the new network namespace that this process runs in.
    pub fn enable_routing() -> Result<()> {
        run_line("ip link set lo up")?;
        fs::write("/proc/sys/net/ipv4/ip_forward", "1").context("cannot enable forwarding: /proc/sys must be writable")
    }

    /// Gives a node a network of its own, and returns its address.
    pub fn add_host(&mut self, name: &str) -> Result<Ipv4Addr> {
        let number = u8::try_from(self.hosts.len() + 1)?;
        let device = format!("wire{number}");
        let router = Ipv4Addr::new(10, 77, number, 1);
        let address = Ipv4Addr::new(10, 77, number, 2);

        let namespace = Namespace::with_network()?;
        run_line(&format!("ip link add {device} type veth peer name wire netns {}", namespace.pid()))?;
        run_line(&format!("ip address add {router}/24 dev {device}"))?;
        run_line(&format!("ip link set {device} up"))?;
        namespace.run(&["ip", "address", "add", &format!("{address}/24"), "dev", "wire"])?;
        namespace.run(&["ip", "link", "set", "wire", "up"])?;
        namespace.run(&["ip", "route", "add", "default", "via", &router.to_string()])?;

        self.hosts.insert(name.to_owned(), Host { address, device, namespace });
        Ok(address)
    }

    /// Returns a node's IP address, or loopback if the node has no network namespace.
    pub fn find_address(&self, name: &str) -> Ipv4Addr {
        self.hosts.get(name).map_or(Ipv4Addr::LOCALHOST, |host| host.address)
    }

    /// Returns the prefix that runs a command in a node's network, if it has one.
    pub fn enter_command(&self, name: &str) -> Option<Vec<String>> {
        self.hosts.get(name).map(|host| host.namespace.enter_command())
    }

    /// Prepares `program` to run in a node's network, with an empty environment.
    pub fn build_command(&self, name: &str, program: &Path) -> Command {
        let mut command = Command::new(program);
        if let Some([enter, arguments @ ..]) = self.enter_command(name).as_deref() {
            command = Command::new(enter);
            command.args(arguments).arg(program);
        }
        command.env_clear();
        command
    }

    /// Drops all packets from `from` to `to`. The other direction still works.
    pub fn cut(&self, from: &str, to: &str) -> Result<()> {
        self.change_rule("add", from, to)
    }

    pub fn reconnect(&self, from: &str, to: &str) -> Result<()> {
        self.change_rule("del", from, to)
    }

    /// Applies a fault to the packets that `senders` send to `to`. A node can have one such fault at a time.
    pub fn impair(&self, senders: &[&str], to: &str, fault: LinkFault) -> Result<()> {
        let bucket = match fault {
            LinkFault::Throttle { kbit_per_second } => format!("rate {kbit_per_second}kbit burst 32k"),
            // A token bucket drops every packet that is larger than its burst, so the burst acts as the size limit.
            LinkFault::DropLargerThan { bytes } => format!("rate 100mbit burst {}", bytes + ETHERNET_HEADER_BYTES),
        };

        let device = &self.find_host(to)?.device;
        run_line(&format!("tc qdisc add dev {device} root handle 1: htb"))?;
        run_line(&format!("tc class add dev {device} parent 1: classid 1:1 htb rate 1gbit"))?;
        run_line(&format!("tc qdisc add dev {device} parent 1:1 tbf {bucket} latency 50ms"))?;

        for sender in senders {
            let source = self.find_host(sender)?.address;
            run_line(&format!(
                "tc filter add dev {device} parent 1: protocol ip u32 match ip src {source} flowid 1:1"
            ))?;
        }
        Ok(())
    }

    /// Reverses [`Namespaces::impair`].
    pub fn repair(&self, to: &str) -> Result<()> {
        run_line(&format!("tc qdisc del dev {} root", self.find_host(to)?.device))
    }

    fn change_rule(&self, verb: &str, from: &str, to: &str) -> Result<()> {
        run_line(&format!(
            "ip rule {verb} iif {} to {} priority 100 blackhole",
            self.find_host(from)?.device,
            self.find_host(to)?.address
        ))
    }

    fn find_host(&self, name: &str) -> Result<&Host> {
        self.hosts.get(name).with_context(|| format!("{name} has no network of its own"))
    }
}
