//! Signs and verifies the mail of the day (RFC 6376). dkimpy would take minutes for it.
//!
//! Bodies are made so that neither canonicalization changes them. So a body has only one hash,
//! which is computed once.

use std::path::{Path, PathBuf};

use aws_lc_rs::{
    digest::{SHA256, digest},
    rand::SystemRandom,
    signature::{
        KeyPair as _, RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_SHA256, RsaKeyPair, UnparsedPublicKey,
    },
};
use base64::{Engine, engine::general_purpose::STANDARD};
use rustls::pki_types::{PrivateKeyDer, pem::PemObject};

/// The selector that [`crate::dkim::new_key`] gives its key.
pub(super) const SELECTOR: &str = "s1";
pub(super) const FIELD: &str = "dkim-signature";
const SIGNED: &str = "from:to:subject:date:message-id:mime-version:content-type";

/// An RSA key of 2,048 bits, which all domains use.
pub(super) struct Key {
    pub(super) file: PathBuf,
    /// Its line for a zone file.
    pub(super) record: String,
    pair: RsaKeyPair,
}

/// The fields of a header in relaxed form: each name in lower case, and its value on one line.
pub(super) struct Fields(Vec<(String, String)>);

impl Fields {
    pub(super) fn parse(header: &str) -> Self {
        let unfolded = header.replace("\r\n ", " ").replace("\r\n\t", " ");
        let relax = |(name, value): (&str, &str)| {
            let words: Vec<&str> = value.split_ascii_whitespace().collect();
            (name.trim_end().to_ascii_lowercase(), words.join(" "))
        };
        Self(unfolded.lines().filter_map(|line| line.split_once(':')).map(relax).collect())
    }

    /// Returns the values of all fields with this name.
    pub(super) fn all(&self, name: &str) -> Vec<&str> {
        let named = self.0.iter().filter(|field| field.0.eq_ignore_ascii_case(name));
        named.map(|field| field.1.as_str()).collect()
    }

    /// Returns the text that is signed. `unsigned` is the signature's value with an empty `b=`.
    fn signed_text(&self, names: &str, unsigned: &str) -> String {
        let (mut left, mut text) = (self.0.iter().collect::<Vec<_>>(), String::new());
        for name in names.split(':') {
            if let Some(last) = left.iter().rposition(|field| field.0.eq_ignore_ascii_case(name)) {
                let (name, value) = left.remove(last);
                text.extend([name, ":", value, "\r\n"]);
            }
        }
        format!("{text}{FIELD}:{unsigned}")
    }
}

impl Key {
    pub(super) fn new(dir: &Path) -> Self {
        let record = crate::dkim::new_key(dir);
        let file = dir.join(format!("{SELECTOR}.key"));
        let pair = match PrivateKeyDer::from_pem_file(&file).unwrap() {
            PrivateKeyDer::Pkcs1(key) => RsaKeyPair::from_der(key.secret_pkcs1_der()),
            key => RsaKeyPair::from_pkcs8(key.secret_der()),
        };
        Self { file, record, pair: pair.unwrap() }
    }

    /// Returns the `DKIM-Signature` field for a message.
    pub(super) fn sign(&self, domain: &str, header: &str, body_hash: &str) -> String {
        let unsigned = format!(
            "v=1; a=rsa-sha256; c=relaxed/relaxed; d={domain}; s={SELECTOR}; h={SIGNED}; \
             bh={body_hash}; b="
        );
        let text = Fields::parse(header).signed_text(SIGNED, &unsigned);
        let mut signature = vec![0; self.pair.public_modulus_len()];
        let random = SystemRandom::new();
        self.pair.sign(&RSA_PKCS1_SHA256, &random, text.as_bytes(), &mut signature).unwrap();
        let folded = unsigned.replace("; h=", ";\r\n\th=").replace("; b", ";\r\n\tb");
        format!("DKIM-Signature: {folded}{}\r\n", STANDARD.encode(signature))
    }

    /// Whether `signature`, the value of one of the `fields`, is a valid signature of `domain`.
    pub(super) fn verifies(
        &self,
        signature: &str,
        fields: &Fields,
        domain: &str,
        body_hash: &str,
    ) -> bool {
        let tag = |name: &str| {
            let mut tags = signature.split(';').filter_map(|tag| tag.split_once('='));
            tags.find(|tag| tag.0.trim() == name).map_or("", |tag| tag.1)
        };
        let compact = |name| tag(name).replace(' ', "");
        let text = fields.signed_text(&compact("h"), &signature.replace(tag("b"), ""));
        let key = UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, self.pair.public_key());
        let bytes = STANDARD.decode(compact("b")).unwrap_or_default();
        compact("d") == domain
            && compact("bh") == body_hash
            && key.verify(text.as_bytes(), &bytes).is_ok()
    }
}

/// Returns the value of `bh=` for a body.
pub(super) fn body_hash(body: &[u8]) -> String {
    STANDARD.encode(digest(&SHA256, body))
}
