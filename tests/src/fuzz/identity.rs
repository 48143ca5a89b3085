//! Fuzzes identity parsing: SPIFFE names, certificates, certificate requests, and the files of a joining node.

use std::{path::Path, sync::OnceLock};

use runtime::tls::{PeerCertificate, PeerIdentity};

use super::{Outcome, Target};

pub(super) const TARGETS: &[Target] = &[
    Target::new("spiffe_name", name_seeds, fuzz_name).with_words(&["spiffe://", "/node/", "/account/", "/", "%2f"]),
    Target::new("certificate", || vec![material().certificate.clone()], certificate).with_limits(4096, 1 << 20),
    Target::new("certificate_request", || vec![material().request.clone()], request).with_limits(4096, 1 << 20),
    Target::new("joining_files", || material().files.clone(), fuzz_file),
];

struct Material {
    certificate: Vec<u8>,
    request: Vec<u8>,
    files: Vec<Vec<u8>>,
}

fn name_seeds() -> Vec<Vec<u8>> {
    let id = "00112233445566778899aabbccddeeff";
    let texts = [
        format!("spiffe://{id}/node/7"),
        format!("spiffe://{id}/account/{id}/worker/web"),
        format!("spiffe://{id}/account/{id}/container/a.b_c-d"),
    ];
    texts.into_iter().chain(["worker/web".to_owned()]).map(String::into_bytes).collect()
}

fn fuzz_name(bytes: &[u8]) -> Outcome {
    let text = String::from_utf8_lossy(bytes);

    // Route patterns resemble SPIFFE names, so feed the same input to the route parser too.
    if let Ok(route) = text.parse::<types::RoutePattern>() {
        route.matches(&text, &text);
    }

    let account = types::AccountId::from_bytes([1; 16]);
    if let Ok(consumer) = types::ConsumerRef::parse(account, &text) {
        assert_eq!(types::ConsumerRef::parse(account, &format!("{}/{}", consumer.kind, consumer.name)), Ok(consumer));
        return Outcome::Read("consumer of an account".into());
    }

    match PeerIdentity::parse(&text) {
        Ok(identity) => {
            assert_eq!(identity.to_string(), text, "an identity has one name");
            Outcome::Read(if identity.node().is_some() { "node".into() } else { "consumer".into() })
        }
        Err(_) => Outcome::Rejected("no identity".into()),
    }
}

fn material() -> &'static Material {
    static MATERIAL: OnceLock<Material> = OnceLock::new();
    MATERIAL.get_or_init(|| {
        use runtime::{RealClock, test_pki::TestPki};
        use rustls::pki_types::{CertificateDer, pem::PemObject};
        use seams::Clock;
        use types::{ClusterId, NodeId};

        let dir = tempfile::tempdir().expect("a directory");
        let pki = TestPki::ensure(&dir.path().join("pki"), ClusterId::from_bytes([1; 16]), RealClock::new().wall())
            .expect("a CA");
        let files = pki.node(NodeId::new(7)).expect("a certificate");
        let key = enrol::NodeKey::generate().expect("a key");

        let peers = enrol::Peers(vec![enrol::Peer {
            node: NodeId::new(2),
            address: "control-2:7400".into(),
            public_key: vec![1; 40],
        }]);
        let path = dir.path().join("file");
        peers.write(&path).expect("written");
        let peers = runtime::read_checked_file(&path).expect("the file");

        Material {
            certificate: CertificateDer::from_pem_file(&files.cert).expect("a certificate").to_vec(),
            request: key.request(&["edge-1.example".to_owned(), "10.0.0.7".to_owned()]).expect("a request"),
            files: vec![
                [&[0][..], &peers].concat(),
                [&[1][..], include_bytes!("../../../crates/core/keeper/tests/fixtures/keys_1.locked")].concat(),
            ],
        }
    })
}

fn certificate(bytes: &[u8]) -> Outcome {
    match PeerCertificate::read(bytes) {
        Ok(read) => Outcome::Read(format!("{} names", read.names.len())),
        Err(error) => Outcome::Rejected(error.to_string().chars().take(30).collect()),
    }
}

fn request(bytes: &[u8]) -> Outcome {
    match enrol::CertificateRequest::read(bytes) {
        Ok(read) => Outcome::Read(format!("{} names", read.names.len())),
        Err(error) => Outcome::Rejected(error.to_string()),
    }
}

fn fuzz_file(bytes: &[u8]) -> Outcome {
    let Some((tag, bytes)) = bytes.split_first() else { return Outcome::Rejected("empty".into()) };
    let path = Path::new("file");

    let read = if tag % 2 == 0 {
        enrol::Peers::decode(path, bytes).map(|peers| format!("{} peers", peers.0.len()))
    } else if bytes.starts_with(b"CBN-LCK") {
        return keeper::LockedFile::decode(path, bytes)
            .map_or_else(|error| Outcome::Rejected(error.to_string()), |_| Outcome::Read("locked keys".into()));
    } else {
        enrol::BootstrapData::decode(path, bytes).map(|_| "founding".to_owned())
    };
    match read {
        Ok(text) => Outcome::Read(text),
        Err(error) => Outcome::Rejected(error.to_string()),
    }
}
