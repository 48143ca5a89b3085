//! An issuer whose key exists only in memory. The lookup benchmark and the tests sign their tokens with it.

use aws_lc_rs::{
    rand::SystemRandom,
    rsa::KeySize,
    signature::{
        ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, RSA_PKCS1_SHA256, RsaKeyPair, RsaPublicKeyComponents,
    },
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Value, json};

#[derive(Debug, thiserror::Error)]
#[error("cannot generate or use a signing key")]
pub struct SigningError;

pub struct LocalIssuer {
    key_id: String,
    pair: Pair,
}

enum Pair {
    Rs256(RsaKeyPair),
    Es256(EcdsaKeyPair),
}

impl LocalIssuer {
    /// Creates an issuer that signs with RS256, as most real ones do. Generating the key takes a large fraction of a
    /// second.
    pub fn rs256(key_id: &str) -> Result<Self, SigningError> {
        let pair = RsaKeyPair::generate(KeySize::Rsa2048).map_err(|_| SigningError)?;
        Ok(Self { key_id: key_id.to_owned(), pair: Pair::Rs256(pair) })
    }

    pub fn es256(key_id: &str) -> Result<Self, SigningError> {
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).map_err(|_| SigningError)?;
        Ok(Self { key_id: key_id.to_owned(), pair: Pair::Es256(pair) })
    }

    /// Returns the public key as a JSON Web Key Set.
    pub fn keys_json(&self) -> String {
        let key = match &self.pair {
            Pair::Rs256(pair) => {
                let RsaPublicKeyComponents::<Vec<u8>> { n, e } = pair.public_key().into();
                json!({"kty": "RSA", "kid": self.key_id, "n": encode(n), "e": encode(e)})
            }
            Pair::Es256(pair) => {
                // The point is encoded as one format byte, followed by the two coordinates.
                let point: &[u8] = pair.public_key().as_ref();
                json!({
                    "kty": "EC",
                    "crv": "P-256",
                    "kid": self.key_id,
                    "x": encode(&point[1..33]),
                    "y": encode(&point[33..])
                })
            }
        };
        json!({"keys": [key]}).to_string()
    }

    pub fn sign(&self, claims: &Value) -> Result<String, SigningError> {
        let algorithm = if matches!(self.pair, Pair::Rs256(_)) { "RS256" } else { "ES256" };
        self.sign_with_header(&json!({"alg": algorithm, "kid": self.key_id}), claims)
    }

    pub(crate) fn sign_with_header(&self, header: &Value, claims: &Value) -> Result<String, SigningError> {
        let message = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
        let random = SystemRandom::new();

        let signature = match &self.pair {
            Pair::Rs256(pair) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(&RSA_PKCS1_SHA256, &random, message.as_bytes(), &mut signature).map_err(|_| SigningError)?;
                encode(signature)
            }
            Pair::Es256(pair) => encode(pair.sign(&random, message.as_bytes()).map_err(|_| SigningError)?),
        };

        Ok(format!("{message}.{signature}"))
    }
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}
