//! Encrypts the secrets that the control group stores: passwords, DKIM keys, SRS secrets, refresh
//! tokens and the keys of new CAs.
//!
//! The vault's key is derived from the key of the cluster's first CA, and never changes. When the
//! CA is replaced, the vault's key is stored encrypted with the new CA's key. The new CA's key in
//! turn is stored in the vault, so that nodes with the old CA's key can learn it.

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hkdf::{HKDF_SHA256, Salt},
    rand::{SecureRandom, SystemRandom},
};
use ppsw_base::NodeId;
use rustls::pki_types::{PrivateKeyDer, pem::PemObject};
use zeroize::Zeroizing;

use crate::{error::PlaneError, pki::PkiError};

/// Format of an encrypted secret: this byte, the nonce, and the output of AES-256-GCM.
const FORMAT: u8 = 1;

/// The length of a key for AES-256.
const KEY_BYTES: usize = 32;

/// Why a secret cannot be encrypted or decrypted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VaultError {
    #[error(
        "node {0} has no CA key (data/identity/ca-key.pem), so it cannot encrypt or decrypt \
         passwords"
    )]
    NoCaKey(NodeId),
    #[error("the CA's key cannot be used to encrypt passwords")]
    UnusableCaKey,
    #[error(transparent)]
    Ca(#[from] PkiError),
    #[error("the system's random number generator failed while encrypting")]
    Random,
    /// A secret cannot be decrypted. The text names the secret and the reason.
    #[error("{0}")]
    Unreadable(String),
}

impl From<VaultError> for PlaneError {
    fn from(error: VaultError) -> Self {
        Self::Refused(error.to_string())
    }
}

/// Lets the error be passed directly to the constructors of a gRPC status.
impl From<VaultError> for String {
    fn from(error: VaultError) -> Self {
        error.to_string()
    }
}

/// Encrypts secrets with a key that every member derives from the CA's key.
pub(crate) struct Vault {
    key: LessSafeKey,
    /// A copy of `key` that can be read, so that another vault can encrypt it.
    bytes: Zeroizing<[u8; KEY_BYTES]>,
}

/// The use of a secret. Decryption succeeds only with the purpose that was given for encryption.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose<'a> {
    /// The key of an earlier vault.
    Vault,
    /// The key of the CA with this name.
    CaKey(&'a str),
    DkimKey {
        domain: &'a str,
        selector: &'a str,
    },
    /// The secret for SRS and BATV with this number.
    PathSecret(u32),
    /// The password with which the aliases of this domain are fetched over HTTPS.
    Password(&'a str),
    /// The refresh token of the OAuth grant with this id.
    RefreshToken(&'a str),
    /// A private key of the TLS certificate with this name.
    TlsKey(&'a str),
    /// The keys of the account at this ACME directory.
    AcmeAccount(&'a str),
    /// The key that signs the events of the application with this name.
    Webhook(&'a str),
}

impl Purpose<'_> {
    /// Returns the associated data. Stored secrets depend on these texts.
    fn aad(self) -> Aad<String> {
        Aad::from(match self {
            Self::Vault => "vault".to_owned(),
            Self::CaKey(ca) => format!("ca key\0{ca}"),
            Self::DkimKey { domain, selector } => format!("dkim key\0{domain}\0{selector}"),
            Self::PathSecret(number) => format!("path secret\0{number}"),
            Self::Password(domain) => format!("https password\0{domain}"),
            Self::RefreshToken(grant) => format!("refresh token\0{grant}"),
            Self::TlsKey(name) => format!("tls key\0{name}"),
            Self::AcmeAccount(directory) => format!("acme account\0{directory}"),
            Self::Webhook(application) => format!("webhook\0{application}"),
        })
    }

    fn unreadable(self, why: &str) -> VaultError {
        let text = match self {
            Self::Vault => format!("the key for stored passwords cannot be read: {why}"),
            Self::CaKey(_) => format!("the key of the new CA cannot be read: {why}"),
            Self::DkimKey { domain, selector } => {
                format!("the DKIM key {selector} of {domain} cannot be read: {why}")
            }
            Self::PathSecret(number) => {
                format!("the SRS secret {number} cannot be read: {why}")
            }
            Self::TlsKey(name) => format!("the TLS key of {name} cannot be read: {why}"),
            Self::AcmeAccount(directory) => {
                format!("the key of the account at {directory} cannot be read: {why}")
            }
            Self::Webhook(name) => format!("the signing secret of {name} cannot be read: {why}"),
            Self::RefreshToken(_) => format!("a refresh token cannot be read: {why}"),
            Self::Password(domain) => format!(
                "the password of {domain} cannot be read ({why}): set it again with `ppswctl domains set`"
            ),
        };
        VaultError::Unreadable(text)
    }
}

impl Vault {
    /// Creates the vault of a cluster.
    ///
    /// # Errors
    /// If the key is not a valid private key.
    pub(crate) fn new(ca_key: &str, cluster: &str) -> Result<Self, VaultError> {
        Self::derive(ca_key, cluster).ok_or(VaultError::UnusableCaKey)
    }

    fn derive(ca_key: &str, cluster: &str) -> Option<Self> {
        let secret = PrivateKeyDer::from_pem_slice(ca_key.as_bytes()).ok()?;
        let salt = Salt::new(HKDF_SHA256, b"ppswitch vault 1");
        let info = [b"https domain passwords of cluster ".as_slice(), cluster.as_bytes()];
        let extracted = salt.extract(secret.secret_der());
        let expanded = extracted.expand(&info, &AES_256_GCM).ok()?;
        let mut bytes = Zeroizing::new([0; KEY_BYTES]);
        expanded.fill(&mut *bytes).ok()?;
        Self::from_bytes(bytes)
    }

    fn from_bytes(bytes: Zeroizing<[u8; KEY_BYTES]>) -> Option<Self> {
        let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &*bytes).ok()?);
        Some(Self { key, bytes })
    }

    /// Encrypts the key of another vault, so that the CA's key of this one gives access to it.
    pub(crate) fn encrypt_vault(&self, other: &Self) -> Result<Vec<u8>, VaultError> {
        self.encrypt(Purpose::Vault, &*other.bytes)
    }

    /// Decrypts a vault from [`Vault::encrypt_vault`].
    pub(crate) fn decrypt_vault(&self, encrypted: &[u8]) -> Result<Self, VaultError> {
        let bytes =
            <[u8; KEY_BYTES]>::try_from(self.decrypt(Purpose::Vault, encrypted)?.as_slice());
        let vault = bytes.ok().and_then(|bytes| Self::from_bytes(Zeroizing::new(bytes)));
        vault.ok_or_else(|| Purpose::Vault.unreadable("it is not valid"))
    }

    /// Encrypts a secret. Fails only if the system has no random bytes.
    pub(crate) fn encrypt(
        &self,
        purpose: Purpose<'_>,
        plain: &[u8],
    ) -> Result<Vec<u8>, VaultError> {
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce).map_err(|_| VaultError::Random)?;

        // With room for the tag, the buffer never moves, so no plain copy stays in memory.
        let mut secret = Vec::with_capacity(plain.len() + AES_256_GCM.tag_len());
        secret.extend_from_slice(plain);
        let nonce_used = Nonce::assume_unique_for_key(nonce);
        self.key
            .seal_in_place_append_tag(nonce_used, purpose.aad(), &mut secret)
            .map_err(|_| VaultError::Random)?;
        Ok([&[FORMAT], nonce.as_slice(), &secret].concat())
    }

    /// Decrypts a secret. Fails if it is for another purpose or cluster, or from a newer version.
    pub(crate) fn decrypt(
        &self,
        purpose: Purpose<'_>,
        encrypted: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>, VaultError> {
        let (format, rest) =
            encrypted.split_first().ok_or_else(|| purpose.unreadable("there is none"))?;
        if *format != FORMAT {
            return Err(
                purpose.unreadable(&format!("format {format}, this version reads {FORMAT}"))
            );
        }
        let (nonce, secret) =
            rest.split_first_chunk().ok_or_else(|| purpose.unreadable("cut short"))?;

        let mut secret = Zeroizing::new(secret.to_vec());
        let length = self
            .key
            .open_in_place(Nonce::assume_unique_for_key(*nonce), purpose.aad(), &mut secret)
            .map_err(|_| {
                purpose.unreadable("it was encrypted with another key or for another purpose")
            })?
            .len();
        secret.truncate(length);
        Ok(secret)
    }

    /// Like [`Self::decrypt`], for a secret that is a text.
    pub(crate) fn decrypt_text(
        &self,
        purpose: Purpose<'_>,
        encrypted: &[u8],
    ) -> Result<String, VaultError> {
        let plain = self.decrypt(purpose, encrypted)?;
        let text = str::from_utf8(&plain).map_err(|_| purpose.unreadable("it is not valid UTF-8"));
        text.map(str::to_owned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki;

    const PASSWORD: Purpose<'_> = Purpose::Password("d.example");

    fn vault(key: &str) -> Vault {
        Vault::new(key, "c0ffee").unwrap()
    }

    #[test]
    fn secrets_are_bound_to_their_purpose_and_cluster() {
        let key = pki::new_key().unwrap();
        let encrypt = || vault(&key).encrypt(PASSWORD, "pass:wörd".as_bytes()).unwrap();
        let encrypted = encrypt();
        assert!(!encrypted.windows(4).any(|window| window == b"pass"));
        assert_eq!(vault(&key).decrypt_text(PASSWORD, &encrypted).unwrap(), "pass:wörd");
        // On a member that joined, the key's file has other line ends.
        assert!(vault(&format!("{}\n\n", key.trim())).decrypt(PASSWORD, &encrypted).is_ok());
        assert_ne!(encrypted, encrypt(), "each encryption has its own nonce");
        let refused = |vault: &Vault, purpose, encrypted: &[u8]| {
            let why = vault.decrypt(purpose, encrypted).unwrap_err().to_string();
            assert!(why.contains("set it again") && !why.contains("wörd"), "{why}");
        };
        refused(&vault(&key), Purpose::Password("e.example"), &encrypted);
        refused(&vault(&pki::new_key().unwrap()), PASSWORD, &encrypted);
        refused(&Vault::new(&key, "dead").unwrap(), PASSWORD, &encrypted);
        for byte in 0..encrypted.len() {
            refused(&vault(&key), PASSWORD, &encrypted[..byte]);
            let mut changed = encrypted.clone();
            changed[byte] ^= 1;
            refused(&vault(&key), PASSWORD, &changed);
        }
        assert!(Vault::new("no key", "c0ffee").is_err());
    }

    #[test]
    fn associated_data_is_that_of_released_versions() {
        for (purpose, expected) in [
            (Purpose::Vault, "vault"),
            (Purpose::CaKey("c"), "ca key\0c"),
            (Purpose::DkimKey { domain: "d", selector: "s" }, "dkim key\0d\0s"),
            (Purpose::PathSecret(9), "path secret\u{0}9"),
            (PASSWORD, "https password\0d.example"),
        ] {
            assert_eq!(purpose.aad().as_ref(), expected.as_bytes());
        }
    }

    #[test]
    fn secrets_survive_a_new_ca() {
        let (old, new) = (pki::new_key().unwrap(), pki::new_key().unwrap());
        let encrypted = vault(&old).encrypt(PASSWORD, b"secret").unwrap();
        // A node with the old key finds the new one.
        let two = Purpose::CaKey("two");
        let key = vault(&old).encrypt(two, new.as_bytes()).unwrap();
        assert_eq!(vault(&old).decrypt_text(two, &key).unwrap(), new);
        assert!(vault(&old).decrypt(Purpose::CaKey("three"), &key).is_err());
        assert!(vault(&new).decrypt(two, &key).is_err());
        // The new key alone is enough.
        let kept = vault(&new).encrypt_vault(&vault(&old)).unwrap();
        let earlier = vault(&new).decrypt_vault(&kept).unwrap();
        assert_eq!(earlier.decrypt_text(PASSWORD, &encrypted).unwrap(), "secret");
        assert!(vault(&old).decrypt_vault(&kept).is_err());
    }
}
