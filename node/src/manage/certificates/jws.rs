//! Signs the requests of ACME (RFC 8555 §6.2, RFC 7515). Pure.

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use ring::{
    digest::{SHA256, digest},
    hmac,
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _},
};
use rustls::pki_types::{PrivateKeyDer, pem::PemObject as _};
use serde_json::{Value, json};

/// Bytes of a coordinate of P-256.
const COORDINATE_BYTES: usize = 32;

pub(super) fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

/// Returns the coordinates of an uncompressed point.
fn coordinates(public_key: &[u8]) -> (String, String) {
    let point = public_key.get(1..).unwrap_or_default();
    let (x, y) = point.split_at_checked(COORDINATE_BYTES).unwrap_or_default();
    (encode(x), encode(y))
}

/// Returns the thumbprint of a key (RFC 7638), which prescribes the order of the members.
pub(super) fn thumbprint(public_key: &[u8]) -> String {
    let (x, y) = coordinates(public_key);
    let text = format!(r#"{{"crv":"P-256","kty":"EC","x":"{x}","y":"{y}"}}"#);
    encode(digest(&SHA256, text.as_bytes()))
}

/// The key of an account.
pub(super) struct AccountKey(EcdsaKeyPair);

impl AccountKey {
    pub(super) fn from_pem(pem: &[u8]) -> Option<Self> {
        let der = PrivateKeyDer::from_pem_slice(pem).ok()?;
        let (algorithm, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
        EcdsaKeyPair::from_pkcs8(algorithm, der.secret_der(), &random).ok().map(Self)
    }

    fn jwk(&self) -> Value {
        let (x, y) = coordinates(self.0.public_key().as_ref());
        json!({ "crv": "P-256", "kty": "EC", "x": x, "y": y })
    }

    /// Signs a request. Without the URL of an account, the request carries the public key. Without a payload, it only
    /// reads. Fails if the system has no random bytes.
    pub(super) fn sign(
        &self,
        account: Option<&str>,
        nonce: &str,
        url: &str,
        payload: Option<&Value>,
    ) -> Option<Value> {
        let header = match account {
            Some(kid) => json!({ "alg": "ES256", "nonce": nonce, "url": url, "kid": kid }),
            None => json!({ "alg": "ES256", "nonce": nonce, "url": url, "jwk": self.jwk() }),
        };
        let protected = encode(header.to_string());
        let payload = encode(payload.map(Value::to_string).unwrap_or_default());
        let text = format!("{protected}.{payload}");
        let signature = encode(self.0.sign(&SystemRandom::new(), text.as_bytes()).ok()?);
        Some(json!({ "protected": protected, "payload": payload, "signature": signature }))
    }

    /// Binds this key to an account that the CA already has (RFC 8555 §7.3.4).
    pub(super) fn binding(&self, id: &str, mac_key: &[u8], url: &str) -> Value {
        let protected = encode(json!({ "alg": "HS256", "kid": id, "url": url }).to_string());
        let payload = encode(self.jwk().to_string());
        let key = hmac::Key::new(hmac::HMAC_SHA256, mac_key);
        let signature = encode(hmac::sign(&key, format!("{protected}.{payload}").as_bytes()));
        json!({ "protected": protected, "payload": payload, "signature": signature })
    }
}
