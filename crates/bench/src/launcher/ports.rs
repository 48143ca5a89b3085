//! Chooses loopback ports for servers that are stopped and started again.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use anyhow::{Result, bail};
use runtime::OsEntropy;

/// Linux gives ports from 32768 on to outgoing connections. Browsers and Node reject some ports up to 10080.
const PORTS: std::ops::Range<u16> = 10_081..30_000;
/// Try at most this many ports.
const TRIES: u32 = 1000;
/// A port is claimed by listening on it at this other address. So no other bench or test takes it while its server is
/// down.
const CLAIMS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// Ports of 127.0.0.1, which stay claimed as long as this lives.
#[derive(Default)]
pub struct Ports(Vec<TcpListener>);

impl Ports {
    pub fn claim(&mut self) -> Result<SocketAddr> {
        self.claim_consecutive(1)
    }

    /// Claims `count` ports in a row, and returns the first.
    pub fn claim_consecutive(&mut self, count: u16) -> Result<SocketAddr> {
        for _ in 0..TRIES {
            let first = PORTS.start + u16::from_be_bytes(OsEntropy::bytes()) % (PORTS.end - PORTS.start - count);
            let claim = |port| {
                TcpListener::bind((CLAIMS, port))
                    .ok()
                    .filter(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok())
            };
            if let Some(claims) = (first..first + count).map(claim).collect::<Option<Vec<_>>>() {
                self.0.extend(claims);
                return Ok((Ipv4Addr::LOCALHOST, first).into());
            }
        }
        bail!("no free loopback port from {} to {}", PORTS.start, PORTS.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_that_is_claimed_is_given_to_nobody_else_until_it_is_dropped() {
        let mut ours = Ports::default();
        let port = ours.claim().unwrap().port();
        assert!(TcpListener::bind((CLAIMS, port)).is_err());
        // The server may listen, stop, and listen again.
        for _ in 0..2 {
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        }
        drop(ours);
        TcpListener::bind((CLAIMS, port)).unwrap();
    }
}
