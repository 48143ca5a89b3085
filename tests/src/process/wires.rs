//! A network that loses packets without telling anybody. Each node is in a network namespace of its own, like a machine.
//!
//! The relays of [`Net`](super::Net) accept every connection, and everything that is sent into it. Here a wire leads from each node's
//! namespace to that of the test, which forwards the packets. A cut drops them on their way: handshakes, data and acknowledgements. The
//! test itself starts again [in a network of its own](in_own_network), so the machine's network is not touched.

use std::{collections::BTreeMap, fs, net::Ipv4Addr, process::Command};

use super::room::{Own, Room, works};

/// This variable tells a test that it has a network of its own.
const NETWORK_VARIABLE: &str = "CINNABAR_TEST_NETWORK";

/// Starts a test again in a network of its own. `test` is the test's name, as the runner calls it.
///
/// In the process that the runner has started, this waits until the test has passed in its own network, and returns false. Nothing is left
/// to do there. In the second process it returns true, and the test must go on.
pub fn in_own_network(test: &str) -> bool {
    if std::env::var_os(NETWORK_VARIABLE).is_some() {
        works(&["ip", "link", "set", "lo", "up"]);
        fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("packets can be passed on: this takes a /proc/sys that can be written");
        return true;
    }
    works(&["ip", "-V"]);
    let own = std::env::current_exe().expect("the system knows this test's executable");
    let run = Command::new("unshare")
        .args(["--net", "--"])
        .arg(own)
        .args(["--exact", test, "--include-ignored", "--nocapture"])
        .env(NETWORK_VARIABLE, "1")
        .output();
    let run = run.expect("`unshare` starts (Debian and Ubuntu: util-linux)");
    let said = format!("{}{}", String::from_utf8_lossy(&run.stdout), String::from_utf8_lossy(&run.stderr));
    assert!(run.status.success() && said.contains("1 passed"), "{said}");
    false
}

/// The networks of the nodes, by the nodes' names.
#[derive(Debug, Default)]
pub struct Wires {
    rooms: BTreeMap<String, (Ipv4Addr, Room)>,
}

impl Wires {
    /// Gives a node a network of its own, and returns the node's address in it.
    pub(super) fn lay(&mut self, name: &str) -> Ipv4Addr {
        let number = u8::try_from(self.rooms.len() + 1).expect("a few nodes");
        let room = Room::new(Own::Network, "ip link set lo up", &[]);
        let (wire, pid) = (format!("wire{number}"), room.pid().to_string());
        let (ours, theirs) = (Ipv4Addr::new(10, 77, number, 1), Ipv4Addr::new(10, 77, number, 2));
        works(&["ip", "link", "add", &wire, "type", "veth", "peer", "name", "wire", "netns", &pid]);
        works(&["ip", "address", "add", &format!("{ours}/24"), "dev", &wire]);
        works(&["ip", "link", "set", &wire, "up"]);
        room.run(&["ip", "address", "add", &format!("{theirs}/24"), "dev", "wire"]);
        room.run(&["ip", "link", "set", "wire", "up"]);
        room.run(&["ip", "route", "add", "default", "via", &ours.to_string()]);
        self.rooms.insert(name.to_owned(), (theirs, room));
        theirs
    }

    /// Returns the words that must stand before a node's command to run it in its network, or none if it has no network of its own.
    pub(super) fn enter_command(&self, name: &str) -> Option<Vec<String>> {
        self.rooms.get(name).map(|(_, room)| room.enter_command())
    }

    /// Drops all packets from `from` to `to`. The other direction still works.
    pub fn cut(&self, from: &str, to: &str) {
        self.rule("add", from, to);
    }

    /// Mends the cut from `from` to `to`, which must exist.
    pub fn mend(&self, from: &str, to: &str) {
        self.rule("del", from, to);
    }

    fn rule(&self, what: &str, from: &str, to: &str) {
        let (from, to) = (self.rooms[from].0, self.rooms[to].0);
        works(&["ip", "rule", what, "iif", &format!("wire{}", from.octets()[2]), "to", &to.to_string(), "priority", "100", "blackhole"]);
    }
}
