//! rustls is built with TLS 1.2 for third-party servers. Our own listeners and clients must still reject it.

use std::sync::Arc;

use client::{Client, Config, Retries, Tls};
use runtime::tls::{ClientTls, Expect, provider};
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    version::TLS12,
};
use tests::process::{Cluster, Reader};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

fn read_tls_error(error: &std::io::Error) -> &rustls::Error {
    error.get_ref().and_then(|inner| inner.downcast_ref()).expect("an error of TLS")
}

#[tokio::test(flavor = "multi_thread")]
async fn own_listeners_and_clients_reject_tls_1_2() {
    let cluster = Cluster::start(1).await;
    let control = cluster.control_config();

    // Our listeners reject a TLS 1.2 client.
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(cluster.ca_pem().as_bytes()).unwrap()).unwrap();
    let old = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS12]).unwrap();
    let old = TlsConnector::from(Arc::new(old.with_root_certificates(roots).with_no_client_auth()));
    for address in [control.listen.grpc, cluster.edge_config(1).listen.grpc] {
        let error =
            old.connect(ServerName::from(address.ip()), TcpStream::connect(address).await.unwrap()).await.unwrap_err();
        assert_eq!(read_tls_error(&error), &rustls::Error::AlertReceived(rustls::AlertDescription::ProtocolVersion));
    }

    // Our clients do not offer TLS 1.2 to a server.
    let self_signed = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(self_signed.signing_key.serialize_der()).unwrap();
    let old = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS12]).unwrap();
    let old = TlsAcceptor::from(Arc::new(
        old.with_no_client_auth().with_single_cert(vec![self_signed.cert.der().clone()], key).unwrap(),
    ));

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let expect_no_offer = async || {
        let error = old.accept(listener.accept().await.unwrap().0).await.unwrap_err();
        assert_eq!(
            read_tls_error(&error),
            &rustls::Error::PeerIncompatible(rustls::PeerIncompatible::Tls12NotOfferedOrEnabled)
        );
    };

    let node_tls = ClientTls::without_certificate(&control.tls.ca, Expect::Host { cluster: None }).unwrap();
    let host = address.into();
    assert!(tokio::join!(node_tls.connect(&host), expect_no_offer()).0.is_err());

    let config = Config::tls([address.to_string()], Tls { ca_pem: self_signed.cert.pem(), ..Default::default() })
        .retries(Retries::NONE);
    let reader = Reader::new(Client::new(config).unwrap(), cluster.account());
    tokio::spawn(async move { reader.get("DB").await });
    expect_no_offer().await;
}
