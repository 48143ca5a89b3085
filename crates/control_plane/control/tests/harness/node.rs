//! A running control node, with typed clients for tokens and plain channels for certificates.

use client::{Client, Config, Retries, Tls, Token};
use control::Control;
use runtime::{
    config::TlsFiles,
    test_pki::TestPki,
    tls::{ClientTls, Expect},
};
use tokio::runtime::Runtime;
use tonic::transport::Channel;

use super::{CLUSTER, CONTROL, Fixture, TIMEOUT};

pub(crate) struct Node<'a> {
    pub(crate) control: Control,
    fixture: &'a Fixture,
    /// The node's own threads, like those of a process. None if it runs in the threads of its test.
    threads: Option<Runtime>,
}

impl<'a> Node<'a> {
    pub(crate) fn new(control: Control, fixture: &'a Fixture, threads: Option<Runtime>) -> Self {
        Self { control, fixture, threads }
    }

    /// A client of the first operator, who is a super-administrator.
    pub(crate) fn operator(&self) -> Client {
        self.client(&self.fixture.first_token())
    }

    /// The first operator's `authorization` header.
    pub(crate) fn bearer(&self) -> String {
        format!("Bearer {}", self.fixture.first_token())
    }

    pub(crate) fn client(&self, token: &str) -> Client {
        let config = client_config(&self.fixture.pki, [self.control.address().to_string()], token);
        Client::new(config.retries(Retries::NONE)).unwrap()
    }

    /// A channel without a token, and with or without a certificate.
    pub(crate) fn channel(&self, identity: Option<&TlsFiles>) -> Channel {
        let expect = Expect::Node { cluster: CLUSTER, node: CONTROL };
        let tls = match identity {
            Some(files) => ClientTls::load(files, expect).unwrap(),
            None => ClientTls::without_certificate(&self.fixture.pki.ca(), expect).unwrap(),
        };
        tls.channel(&self.control.address().into())
    }

    pub(crate) async fn ready(&self) {
        tokio::time::timeout(TIMEOUT, self.control.ready()).await.expect("it gets ready").unwrap();
    }

    pub(crate) async fn stop(self) {
        assert!(self.control.shutdown(TIMEOUT).await, "everything ends in time");
    }

    /// Simulates a crash: drops the node's tasks and closes its sockets, without a handover or notice to its peers.
    pub(crate) fn kill(self) {
        assert!(self.threads.is_some(), "only a node on threads of its own can be killed");
    }
}

impl Drop for Node<'_> {
    fn drop(&mut self) {
        if let Some(threads) = self.threads.take() {
            threads.shutdown_background();
        }
    }
}

pub(crate) fn client_config(pki: &TestPki, addresses: impl IntoIterator<Item = String>, token: &str) -> Config {
    let ca_pem = std::fs::read_to_string(pki.ca()).unwrap();
    let config = Config::tls(addresses, Tls { ca_pem, ..Tls::default() }).only_configured_addresses();
    config.token(Token::new(token.to_owned()).unwrap()).timeout(TIMEOUT)
}
