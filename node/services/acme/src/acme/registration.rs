//! Adds the contact and the external account binding (RFC 8555 §7.3.4) to a new account.
//!
//! `instant-acme` sends these only with a key that it generates itself. Our key must be stored
//! first: all nodes answer challenges with it, and a crash must not lose a single-use binding.

use aws_lc_rs::{
    hmac,
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING as ES256, EcdsaKeyPair},
};
use data_encoding::BASE64URL_NOPAD;
use instant_acme::Error;
use ppsw_proto::control as pb;
use rustls::pki_types::PrivatePkcs8KeyDer;
use serde_json::{Value, json};

/// Rewrites the library's request for a new account, and signs it again.
pub(super) struct Registration {
    settings: pb::AcmeSettings,
    account_key: EcdsaKeyPair,
    binding_key: hmac::Key,
}

impl Registration {
    pub(super) fn new(
        settings: &pb::AcmeSettings,
        key: &PrivatePkcs8KeyDer<'_>,
        binding_key: &[u8],
    ) -> Result<Self, Error> {
        let key = EcdsaKeyPair::from_pkcs8(&ES256, key.secret_pkcs8_der());
        Ok(Self {
            settings: settings.clone(),
            account_key: key.map_err(|_| Error::KeyRejected)?,
            binding_key: hmac::Key::new(hmac::HMAC_SHA256, binding_key),
        })
    }

    /// Returns the replacement for a request, if that is the one for the new account.
    pub(super) fn replace(&self, request: &[u8]) -> Option<Result<Value, Error>> {
        let request: Value = serde_json::from_slice(request).ok()?;
        let header = BASE64URL_NOPAD.decode(request["protected"].as_str()?.as_bytes()).ok()?;
        let header: Value = serde_json::from_slice(&header).ok()?;
        // All other requests name the account instead of the key.
        header.get("jwk").map(|jwk| self.new_account_request(&header, jwk))
    }

    /// Builds the signed request from the library's protected `header` and the public key `jwk`.
    fn new_account_request(&self, header: &Value, jwk: &Value) -> Result<Value, Error> {
        let pb::AcmeSettings { contact, binding_id, .. } = &self.settings;
        let mut account = json!({ "termsOfServiceAgreed": true });
        if !contact.is_empty() {
            account["contact"] = json!([format!("mailto:{contact}")]);
        }
        if !binding_id.is_empty() {
            let header = json!({ "alg": "HS256", "kid": binding_id, "url": header["url"] });
            account["externalAccountBinding"] =
                json_web_signature(&header, jwk, |text| Some(hmac::sign(&self.binding_key, text)))?;
        }
        json_web_signature(header, &account, |text| {
            self.account_key.sign(&SystemRandom::new(), text).ok()
        })
    }
}

/// Builds a JSON Web Signature in the flattened serialization (RFC 7515 §7.2.2).
fn json_web_signature<S: AsRef<[u8]>>(
    header: &Value,
    payload: &Value,
    sign: impl FnOnce(&[u8]) -> Option<S>,
) -> Result<Value, Error> {
    let protected = BASE64URL_NOPAD.encode(header.to_string().as_bytes());
    let payload = BASE64URL_NOPAD.encode(payload.to_string().as_bytes());
    let signature = sign(format!("{protected}.{payload}").as_bytes()).ok_or(Error::Crypto)?;
    let signature = BASE64URL_NOPAD.encode(signature.as_ref());
    Ok(json!({ "protected": protected, "payload": payload, "signature": signature }))
}
