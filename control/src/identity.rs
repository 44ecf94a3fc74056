//! The files in `data/identity/`.
//!
//! The *identity* is written by `init` or `join`, and only its certificates and the CA's key change
//! later. The *address book* lets the node find the others before the control group answers.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use ppsw_base::{NodeId, levels::ADMISSION_LEVEL};
use serde::{Deserialize, Serialize};

use crate::{
    error::PlaneError,
    files::{self, Access},
    levels,
    pki::{self, Authority, PkiError},
    state::State,
};

/// Format of `identity.json` and `members.json`.
const VERSION: u32 = 1;

/// Format of `members.json` from [`ADMISSION_LEVEL`] on, whose reader must check the feature level
/// in it. Older programs do not know it, and so stop before they open the log. Otherwise a majority
/// of them could elect each other, which no newer node can prevent.
const VERSION_WITH_LEVEL: u32 = 2;

/// Suffix of the data that a rejoin has quarantined, before the old number.
pub(crate) const ASIDE: &str = ".aside-";

/// The file with the CA's key.
const CA_KEY_FILE: &str = "ca-key.pem";

/// The identity of a node.
#[derive(Clone)]
pub struct Identity {
    pub node: NodeId,
    pub cluster: String,
    /// Only the first node may initialise the control group.
    pub founder: bool,
    /// Certificates of the trusted CAs, PEM. The first one signs.
    pub ca: String,
    /// Certificate of this node, PEM.
    pub certificate: String,
    /// Private key of this node, PEM.
    pub key: String,
    /// Private key of the CA, PEM. Only on nodes that can sign certificates.
    pub ca_key: Option<String>,
}

/// The last known addresses of the members, and what this node must remember about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressBook {
    version: u32,
    pub members: Vec<Address>,
    /// A drained node must not be ready when it starts again.
    pub drained: bool,
    /// This node has had replicas. Without its log, it must not start under the same number.
    pub started: bool,
    /// This node has initialised its home partition, the one that has the node's number. It must
    /// never do so again, because other nodes may have the partition now.
    #[serde(default)]
    pub home_made: bool,
    /// Revision of the newest known state. Older states are ignored.
    #[serde(default)]
    pub revision: u64,
    /// The time of revocation in Unix milliseconds, by the name of the credential.
    #[serde(default)]
    pub revoked: BTreeMap<String, u64>,
    /// The feature level of the cluster.
    #[serde(default)]
    pub(crate) feature_level: u32,
}

/// The control address of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    pub id: NodeId,
    pub control: String,
}

/// The content of `identity.json`.
#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    node: NodeId,
    cluster: String,
    founder: bool,
}

/// Returns `data/identity`.
#[must_use]
pub fn dir(data: &Path) -> PathBuf {
    data.join("identity")
}

impl Identity {
    /// Reads the identity.
    ///
    /// # Errors
    /// Names the file that is missing or damaged.
    pub fn load(data: &Path) -> io::Result<Self> {
        let dir = dir(data);
        let path = dir.join("identity.json");
        let Some(text) = files::read_optional(&path)? else {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!(
                    "{} does not exist: this machine does not belong to a cluster yet; run `ppswd init` for a new cluster, \
                     or `ppswd join` with a token of an existing one",
                    path.display()
                ),
            ));
        };
        let record: Record = parse(&path, &text)?;
        check_version(&path, record.version)?;
        Ok(Self {
            node: record.node,
            cluster: record.cluster,
            founder: record.founder,
            ca: files::read(&dir.join("ca.pem"))?,
            certificate: files::read(&dir.join("cert.pem"))?,
            key: files::read(&dir.join("key.pem"))?,
            ca_key: files::read_optional(&dir.join(CA_KEY_FILE))?,
        })
    }

    /// Writes the identity atomically: the directory is renamed when it is complete.
    ///
    /// # Errors
    /// If there is an identity already.
    pub fn store(&self, data: &Path, book: &AddressBook) -> io::Result<()> {
        self.store_as(&dir(data), data, book)
    }

    /// Replaces the certificates and the CA's key, as far as they differ from `before`.
    ///
    /// `ca.pem` is written first. It has a certificate for both the old and the new key of the CA,
    /// so a crash leaves files that fit together.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub(crate) fn replace(&self, before: &Self, data: &Path) -> io::Result<()> {
        let dir = dir(data);
        if self.ca != before.ca {
            files::write(&dir.join("ca.pem"), &self.ca, Access::Public)?;
        }
        let ca_key = dir.join(CA_KEY_FILE);
        // An administrator may have deleted the key since the start.
        if self.ca_key != before.ca_key
            && let Some(key) = &self.ca_key
            && files::exists(&ca_key)
        {
            files::write(&ca_key, key, Access::Secret)?;
        }
        if self.certificate != before.certificate {
            files::write(&dir.join("cert.pem"), &self.certificate, Access::Public)?;
        }
        Ok(())
    }

    /// Loads the CA. `None` if this node does not have its key.
    ///
    /// # Errors
    /// If the files are damaged, or do not fit together.
    pub(crate) fn authority(&self) -> Result<Option<Authority>, PkiError> {
        let key = self.ca_key.as_deref();
        key.map(|key| Authority::load(&self.ca, key, &self.cluster)).transpose()
    }

    /// Like [`Identity::store`], but the complete directory is renamed to `target`.
    pub(crate) fn store_as(
        &self,
        target: &Path,
        data: &Path,
        book: &AddressBook,
    ) -> io::Result<()> {
        let staging = data.join("identity.new");
        files::make_private_dir(&staging)?;
        files::write(&staging.join("ca.pem"), &self.ca, Access::Public)?;
        files::write(&staging.join("cert.pem"), &self.certificate, Access::Public)?;
        files::write(&staging.join("key.pem"), &self.key, Access::Secret)?;
        if let Some(ca_key) = &self.ca_key {
            files::write(&staging.join(CA_KEY_FILE), ca_key, Access::Secret)?;
        }

        let record = Record {
            version: VERSION,
            node: self.node,
            cluster: self.cluster.clone(),
            founder: self.founder,
        };
        files::write(&staging.join("members.json"), json(book)?, Access::Public)?;
        files::write(&staging.join("identity.json"), json(&record)?, Access::Public)?;
        files::rename(&staging, target)
    }
}

/// Returns the cluster and the node that a data directory belongs to, if that can still be read.
#[must_use]
pub fn of_data(data: &Path) -> Option<(String, NodeId)> {
    let text = files::read_optional(&dir(data).join("identity.json")).ok()??;
    let record: Record = serde_json::from_str(&text).ok()?;
    Some((record.cluster, record.node))
}

impl AddressBook {
    /// Creates the address book that follows from a state.
    #[must_use]
    pub fn of(state: &State, node: NodeId) -> Self {
        let members = state
            .members
            .values()
            .map(|member| Address { id: member.id, control: member.control.clone() })
            .collect();
        Self {
            drained: state.drained(node),
            started: true,
            revision: state.revision,
            revoked: state.revocations(),
            ..Self::new(members).at_level(state.settings.feature_level)
        }
    }

    /// Records the cluster's feature level, so that no program below it can use this book.
    #[must_use]
    pub(crate) fn at_level(self, feature_level: u32) -> Self {
        let version = if feature_level >= ADMISSION_LEVEL { VERSION_WITH_LEVEL } else { VERSION };
        Self { version, feature_level, ..self }
    }

    /// Creates the address book of a node that has not started yet.
    #[must_use]
    pub const fn new(members: Vec<Address>) -> Self {
        Self {
            version: VERSION,
            members,
            drained: false,
            started: false,
            home_made: false,
            revision: 0,
            revoked: BTreeMap::new(),
            feature_level: 0,
        }
    }

    /// Reads the address book. It is empty if there is none.
    ///
    /// # Errors
    /// If it is damaged, or if this program is too old for it or for the cluster.
    pub fn load(data: &Path) -> io::Result<Self> {
        let path = dir(data).join("members.json");
        let Some(text) = files::read_optional(&path)? else {
            return Ok(Self::default());
        };
        let book: Self = parse(&path, &text)?;
        if let Some(why) = levels::own_shortfall(book.feature_level) {
            return Err(io::Error::new(io::ErrorKind::Unsupported, why));
        }
        if book.version != VERSION_WITH_LEVEL {
            check_version(&path, book.version)?;
        }
        Ok(book)
    }

    /// Writes the address book for the next start.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn store(&self, data: &Path) -> io::Result<()> {
        files::write(&dir(data).join("members.json"), &json(self)?, Access::Public)
    }
}

/// Whether the CA's key is on the disk. A running node still knows a key that was deleted.
pub(crate) fn stores_ca_key(data: &Path) -> bool {
    files::exists(&dir(data).join(CA_KEY_FILE))
}

/// Deletes the CA's key from the identity, and from those that rejoins have quarantined.
pub(crate) fn erase_ca_key(data: &Path) -> io::Result<()> {
    for dir in quarantined(data, "identity")?.into_iter().chain([dir(data)]) {
        files::remove(&dir.join(CA_KEY_FILE))?;
        files::sync_dir(&dir)?;
    }
    Ok(())
}

/// Lists the copies that rejoins have quarantined of the directory `name` in `data`.
pub(crate) fn quarantined(data: &Path, name: &str) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    // If the directory is a mount point or a link, its old content was moved into a subdirectory.
    for dir in [data.to_owned(), data.join(name)] {
        let names = files::names(&dir, &format!("{name}{ASIDE}"))?;
        found.extend(names.into_iter().map(|name| dir.join(name)));
    }
    Ok(found)
}

/// Returns the key of an unfinished join, or creates one. The cluster recognises the machine by its
/// key, so that a repeated request gets the same node number.
pub(crate) fn pending_key(path: &Path) -> Result<String, PlaneError> {
    if let Some(key) = files::read_optional(path)? {
        return Ok(key);
    }
    let key = pki::new_key()?;
    files::write(path, &key, Access::Secret)?;
    Ok(key)
}

fn json(value: &impl Serialize) -> io::Result<String> {
    serde_json::to_string_pretty(value).map_err(io::Error::other)
}

fn parse<T: for<'a> Deserialize<'a>>(path: &Path, text: &str) -> io::Result<T> {
    serde_json::from_str(text).map_err(|error| damaged(path, &error.to_string()))
}

fn check_version(path: &Path, found: u32) -> io::Result<()> {
    if found == VERSION {
        return Ok(());
    }
    Err(damaged(path, &format!("format {found}, this program reads {VERSION}")))
}

fn damaged(path: &Path, what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {what}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_cannot_be_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let said = Identity::load(&data).err().unwrap().to_string();
        assert!(said.contains("ppswd init"), "{said}");
        let identity = Identity {
            node: 4,
            cluster: "c0ffee".to_owned(),
            founder: false,
            ca: "a".to_owned(),
            certificate: "b".to_owned(),
            key: "c".to_owned(),
            ca_key: None,
        };
        let address = Address { id: 1, control: "127.0.0.1:1".to_owned() };
        let book = AddressBook { drained: true, ..AddressBook::new(vec![address]) };
        identity.store(&data, &book).unwrap();
        let again = Identity::load(&data).unwrap();
        assert_eq!((again.node, again.key.as_str(), again.ca_key), (4, "c", None));
        assert_eq!(AddressBook::load(&data).unwrap(), book);
        assert!(identity.store(&data, &book).is_err(), "an identity is never replaced");
    }

    #[test]
    fn book_keeps_out_programs_below_the_level_of_the_cluster() {
        let data = tempfile::tempdir().unwrap();
        files::make_private_dir(&dir(data.path())).unwrap();
        let reload = |level| {
            AddressBook::new(Vec::new()).at_level(level).store(data.path()).unwrap();
            AddressBook::load(data.path())
        };
        assert_eq!(reload(ADMISSION_LEVEL - 1).unwrap().version, VERSION);
        assert_eq!(reload(ADMISSION_LEVEL).unwrap().version, VERSION_WITH_LEVEL);
        let refusal = reload(ppsw_base::levels::FEATURE_LEVEL + 1).unwrap_err().to_string();
        assert!(refusal.contains("upgrade it, and keep its data"), "{refusal}");
    }

    #[test]
    fn certificates_are_replaced_and_a_deleted_key_stays_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let before = Identity {
            node: 4,
            cluster: "c0ffee".to_owned(),
            founder: false,
            ca: "a".to_owned(),
            certificate: "b".to_owned(),
            key: "c".to_owned(),
            ca_key: Some("d".to_owned()),
        };
        before.store(&data, &AddressBook::new(Vec::new())).unwrap();
        let change = |text: &str| Identity {
            ca: format!("{text} ca"),
            certificate: format!("{text} certificate"),
            ca_key: Some(format!("{text} key")),
            ..before.clone()
        };
        change("new").replace(&before, &data).unwrap();
        let loaded = Identity::load(&data).unwrap();
        assert_eq!((loaded.ca.as_str(), loaded.ca_key.as_deref()), ("new ca", Some("new key")));
        assert_eq!((loaded.certificate.as_str(), loaded.key.as_str()), ("new certificate", "c"));
        files::remove(&super::dir(&data).join(CA_KEY_FILE)).unwrap();
        change("newer").replace(&loaded, &data).unwrap();
        let loaded = Identity::load(&data).unwrap();
        assert_eq!((loaded.ca.as_str(), loaded.ca_key), ("newer ca", None));
    }
}
