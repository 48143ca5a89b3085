//! Chooses loopback ports for servers that are stopped and started again.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use anyhow::{Result, bail};
use runtime::OsEntropy;

/// The ports to choose from: above those that browsers and Node block (up to 10080), and below Linux's ephemeral ports
/// (from 32768).
const PORTS: std::ops::Range<u16> = 10_081..30_000;
const MAX_ATTEMPTS: u32 = 1000;
/// A second loopback address, used as a lock. Listening on a port here stops other benchmarks and tests from choosing
/// the same port on 127.0.0.1 while its server is down.
const CLAIM_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// Ports on 127.0.0.1 that stay claimed until this is dropped.
#[derive(Default)]
pub struct Ports(Vec<TcpListener>);

impl Ports {
    pub fn claim(&mut self) -> Result<SocketAddr> {
        self.claim_consecutive(1)
    }

    /// Claims `count` ports in a row, and returns the first.
    pub fn claim_consecutive(&mut self, count: u16) -> Result<SocketAddr> {
        for _ in 0..MAX_ATTEMPTS {
            let first = PORTS.start + u16::from_be_bytes(OsEntropy::bytes()) % (PORTS.end - PORTS.start - count);
            if let Some(claims) = (first..first + count).map(try_claim).collect::<Option<Vec<_>>>() {
                self.0.extend(claims);
                return Ok((Ipv4Addr::LOCALHOST, first).into());
            }
        }

        bail!("no free loopback port from {} to {}", PORTS.start, PORTS.end)
    }
}

/// Claims `port`, unless it is already claimed or in use on 127.0.0.1.
fn try_claim(port: u16) -> Option<TcpListener> {
    let claim = TcpListener::bind((CLAIM_ADDRESS, port)).ok()?;
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?;
    Some(claim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_stays_claimed_until_dropped() {
        let mut ports = Ports::default();
        let port = ports.claim().unwrap().port();
        assert!(TcpListener::bind((CLAIM_ADDRESS, port)).is_err());

        // A claimed port can be bound repeatedly, as it is when a server restarts.
        for _ in 0..2 {
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        }

        drop(ports);
        TcpListener::bind((CLAIM_ADDRESS, port)).unwrap();
    }
}
