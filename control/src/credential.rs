//! Creates credentials for operators, each a key with a client certificate. `ppswctl` asks the
//! cluster to sign one. On a node, root can also make one without the cluster.

use std::{io, ops::RangeInclusive, path::Path, time::Duration};

use ppsw_base::{Clock as _, SystemClock, UnixMs, units::millis};
use ppsw_proto::control as pb;

use crate::{
    error::PlaneError,
    files::{self, Access},
    identity::{self, AddressBook, Identity},
    pki::{self, Credential, Role},
};

/// Default lifetime.
pub(crate) const LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);

/// Allowed lifetimes.
const ALLOWED_LIFETIMES: RangeInclusive<Duration> =
    Duration::from_secs(60)..=Duration::from_secs(3653 * 24 * 3600);

/// With the node's number, this is the name of a credential for one command.
const ONE_COMMAND_PREFIX: &str = "local@node-";

/// A command that runs for longer gets a new credential when it connects again.
const ONE_COMMAND_LIFETIME: Duration = Duration::from_secs(3600);

/// Longest name. It appears in logs and tables.
const NAME_BYTES_MAX: usize = 64;

/// Why a credential cannot be made as requested.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidCredential {
    #[error(
        "expected a name of 1 to {NAME_BYTES_MAX} letters, digits, `.`, `_`, `-` and `@`, not {0:?}"
    )]
    Name(String),
    #[error("expected a lifetime from a minute to ten years")]
    Lifetime,
}

/// A credential that is being made. Its key does not leave this machine.
pub struct NewCredential<'a> {
    folder: &'a Path,
    key: String,
}

impl<'a> NewCredential<'a> {
    /// Creates the key of a credential that will be stored in `folder`.
    ///
    /// # Errors
    /// If the folder has a credential already, whose key would be lost.
    pub fn new(folder: &'a Path) -> Result<Self, PlaneError> {
        let key = folder.join("key.pem");
        if files::exists(&key) {
            let key = key.display();
            return Err(PlaneError::Refused(format!("{key} exists: choose another directory")));
        }
        Ok(Self { folder, key: pki::new_key()? })
    }

    /// Returns the request to the cluster.
    ///
    /// # Errors
    /// If the certificate request cannot be made.
    pub fn request(
        &self,
        name: String,
        role: String,
        lifetime: Option<Duration>,
    ) -> Result<pb::CreateCredentialRequest, PlaneError> {
        // 0 asks for the default lifetime, so a given one is sent as at least 1 ms.
        let lifetime_ms = lifetime.map_or(0, |time| millis(time).max(1));
        let csr = pki::request(&self.key)?;
        Ok(pb::CreateCredentialRequest { name, role, lifetime_ms, csr })
    }

    /// Writes `ca.pem`, `cert.pem` and `key.pem`.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn store(self, ca: &str, certificate: String) -> Result<(), PlaneError> {
        Ok(store(self.folder, ca, &Credential { certificate, key: self.key })?)
    }
}

/// Makes a credential with the CA's key in `data`. The cluster need not answer, and learns of the
/// credential when it is first used.
///
/// # Errors
/// If this node lacks the CA's key, the cluster is too old for the role, `folder` has a credential
/// already, or a file cannot be written.
pub fn make_credential(
    data: &Path,
    name: &str,
    role: Role,
    lifetime: Option<Duration>,
    folder: &Path,
) -> Result<(), PlaneError> {
    let lifetime = lifetime.unwrap_or(LIFETIME);
    check(name, lifetime).map_err(|error| PlaneError::Refused(error.to_string()))?;
    let credential = NewCredential::new(folder)?;
    let identity = Identity::load(data)?;
    let Some(certificate) = sign(data, &identity, &credential.key, name, role, lifetime)? else {
        return Err(PlaneError::Refused(format!(
            "{} does not exist: run this on a node that has it",
            identity::dir(data).join("ca-key.pem").display()
        )));
    };
    credential.store(&identity.ca, certificate)
}

/// Makes an administrator's credential for one command of somebody who can read the CA's key in
/// `data`, and so could make any credential. It is never stored, so it needs no renewal. Returns
/// `None` if the node lacks that key.
pub(crate) fn for_one_command(
    data: &Path,
    identity: &Identity,
) -> Result<Option<Credential>, PlaneError> {
    let name = format!("{ONE_COMMAND_PREFIX}{}", identity.node);
    let key = pki::new_key()?;
    let certificate = sign(data, identity, &key, &name, Role::Admin, ONE_COMMAND_LIFETIME)?;
    Ok(certificate.map(|certificate| Credential { certificate, key }))
}

/// Whether a credential is from [`for_one_command`]. Recording those would fill the cluster's list.
pub(crate) fn is_for_one_command(peer: &pki::Peer) -> bool {
    peer.name.starts_with(ONE_COMMAND_PREFIX)
        && peer.expires.since(peer.created) <= ONE_COMMAND_LIFETIME
}

/// Signs an operator's certificate for `key`. Returns `None` if the node lacks the CA's key.
fn sign(
    data: &Path,
    identity: &Identity,
    key: &str,
    name: &str,
    role: Role,
    lifetime: Duration,
) -> Result<Option<String>, PlaneError> {
    let Some(authority) = identity.authority()? else { return Ok(None) };
    let book = AddressBook::load(data)?;
    if book.feature_level < role.level() {
        return Err(PlaneError::Refused(format!(
            "the role {} needs feature level {}, but this node has only seen level {}: upgrade \
             and start all nodes first",
            role.as_str(),
            role.level(),
            book.feature_level
        )));
    }

    let now = SystemClock.now();
    let revoked_ms = book.revoked.get(name).copied();
    let description = wanted(name, role, now, lifetime, revoked_ms);
    Ok(Some(authority.sign_operator(&pki::request(key)?, &description, now)?))
}

/// Describes a new credential. `revoked_ms` is when its name was last revoked. The credential is
/// dated after that, even if the revoking node's clock was ahead, or else it would be refused.
pub(crate) fn wanted(
    name: &str,
    role: Role,
    now: UnixMs,
    lifetime: Duration,
    revoked_ms: Option<u64>,
) -> pb::Credential {
    pb::Credential {
        name: name.to_owned(),
        role: role.as_str().to_owned(),
        created_ms: now.0.max(revoked_ms.map_or(0, |at| at.saturating_add(1))),
        expires_ms: now.plus(lifetime).0,
        ..pb::Credential::default()
    }
}

/// Checks the name and the lifetime of a new credential.
pub(crate) fn check(name: &str, lifetime: Duration) -> Result<(), InvalidCredential> {
    let has_valid_chars = name.chars().all(|c| c.is_ascii_alphanumeric() || "._-@".contains(c));
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !has_valid_chars {
        return Err(InvalidCredential::Name(name.to_owned()));
    }
    if !ALLOWED_LIFETIMES.contains(&lifetime) {
        return Err(InvalidCredential::Lifetime);
    }
    Ok(())
}

/// Writes the files of a credential.
///
/// # Errors
/// The text names the file.
pub(crate) fn store(folder: &Path, ca: &str, credential: &Credential) -> io::Result<()> {
    files::make_private_dir(folder)?;
    files::write(&folder.join("ca.pem"), ca, Access::Public)?;
    files::write(&folder.join("cert.pem"), &credential.certificate, Access::Public)?;
    files::write(&folder.join("key.pem"), &credential.key, Access::Secret)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::Authority;

    #[test]
    fn credential_is_made_on_a_node() {
        let dir = tempfile::tempdir().unwrap();
        let (data, out) = (dir.path().join("data"), dir.path().join("out"));
        let now = SystemClock.now();
        let (ca, ca_key) = Authority::found("c0ffee", now).unwrap();
        let key = pki::new_key().unwrap();
        let identity = Identity {
            node: 1,
            cluster: "c0ffee".to_owned(),
            founder: true,
            ca: ca.certificate().to_owned(),
            certificate: ca.sign_node(&pki::request(&key).unwrap(), 1, now).unwrap(),
            key,
            ca_key: Some(ca_key),
        };
        let revoked = now.0 + 3_600_000;
        let mut book = AddressBook::new(Vec::new());
        book.revoked.insert("anna".to_owned(), revoked);
        identity.store(&data, &book).unwrap();
        make_credential(&data, "anna", Role::Admin, None, &out).unwrap();
        let read = |name: &str| files::read(&out.join(name)).unwrap();
        let (certificate, key) = (read("cert.pem"), read("key.pem"));
        pki::check_own(&read("ca.pem"), &certificate, &key, now).unwrap();
        let anna = pki::peer_pem(&certificate).unwrap();
        assert_eq!((anna.name.as_str(), anna.role), ("anna", Role::Admin));
        assert!(anna.created.0 > revoked, "the clock of another node may be ahead");
        let again = make_credential(&data, "anna", Role::Admin, None, &out).unwrap_err();
        assert!(again.to_string().contains("choose another directory"), "{again}");
        let bad = make_credential(&data, "a b", Role::Admin, None, &dir.path().join("x"));
        assert!(bad.unwrap_err().to_string().contains("expected a name"));

        let out = dir.path().join("ci");
        let level = Role::Pusher.level();
        AddressBook::new(Vec::new()).at_level(level - 1).store(&data).unwrap();
        let early = make_credential(&data, "ci", Role::Pusher, None, &out).unwrap_err();
        assert!(early.to_string().contains("needs feature level 10"), "{early}");
        AddressBook::new(Vec::new()).at_level(level).store(&data).unwrap();
        make_credential(&data, "ci", Role::Pusher, None, &out).unwrap();
    }
}
