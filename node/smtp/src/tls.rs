//! Certificates of the server, one for each personality name. Without one, a name offers neither
//! STARTTLS nor AUTH with passwords. Also the CAs that sign certificates of clients.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::{Arc, RwLock},
};

use ppsw_base::{RwLockExt as _, UnixMs};
use ppsw_policy::ClientCertificate;
use ppsw_proto::control::CertificateInfo;
use ppsw_sys::tls::description;
use rustls::{
    Error, RootCertStore, ServerConfig, ServerConnection,
    crypto::aws_lc_rs,
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
    server::{ClientHello, NoServerSessionStorage, ResolvesServerCert, danger::ClientCertVerifier},
    sign::{CertifiedKey, SingleCertAndKey},
};
use tokio_rustls::TlsAcceptor;

use super::{
    client_certificate::{Asking, Authorities, Usage},
    validity::{Validity, missing},
};

/// File with the CAs that may sign certificates of clients.
const CLIENTS_FILE: &str = "clients.pem";

/// Why a certificate or key cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    #[error("cannot list certificates in {}: {source}", dir.display())]
    Directory { dir: PathBuf, source: io::Error },
    #[error("{}: {source}; expected PEM", file.display())]
    Pem { file: PathBuf, source: pem::Error },
    #[error("{}: contains no certificate; expected one in PEM", file.display())]
    Empty { file: PathBuf },
    #[error("{name}.key is not the key of {name}.pem")]
    Mismatch { name: String },
    #[error("{name}.pem and {name}.key cannot be used: {source}")]
    Unusable { name: String, source: Error },
    #[error("{}: expected CA certificates in PEM: {what}", file.display())]
    Clients { file: PathBuf, what: String },
}

/// All reasons why the certificates in a directory cannot be used.
#[derive(Debug)]
pub struct TlsErrors {
    dir: PathBuf,
    errors: Vec<TlsError>,
}

impl std::fmt::Display for TlsErrors {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let errors: Vec<String> = self.errors.iter().map(ToString::to_string).collect();
        write!(f, "certificates in {} cannot be used: {}", self.dir.display(), errors.join("; "))
    }
}

impl std::error::Error for TlsErrors {}

/// The certificates of this node by personality name. Clones share them.
#[derive(Clone, Default)]
pub struct Certificates {
    held: Arc<RwLock<Held>>,
}

#[derive(Default)]
struct Held {
    by_name: BTreeMap<String, Own>,
    /// The certificates of the cluster. In `by_name`, they take the place of files.
    shared: BTreeMap<String, CertifiedKey>,
    /// The certificates from these files.
    displaced: BTreeMap<String, Own>,
    keys: Keys,
    clients: Option<Authorities>,
    client_cas: Vec<Validity>,
    dir: PathBuf,
    /// Why the files that are there now could not be loaded.
    refused: Option<String>,
}

/// The keys of all names, for clients that ask for another name than that of the personality.
type Keys = Arc<RwLock<BTreeMap<String, Arc<SingleCertAndKey>>>>;

/// Chooses the certificate for the name that a client asks for (SNI). Without one, the personality's
/// own is shown.
#[derive(Debug)]
struct Chooser {
    own: Arc<SingleCertAndKey>,
    keys: Keys,
}

impl ResolvesServerCert for Chooser {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let keys = self.keys.read_locked();
        let asked = hello.server_name().and_then(|name| keys.get(&name.to_ascii_lowercase()));
        asked.unwrap_or(&self.own).resolve(hello)
    }
}

/// One certificate with its key.
struct Own {
    key: Arc<SingleCertAndKey>,
    /// For clients that are not asked for a certificate. Their sessions share it, so that TLS can
    /// be resumed.
    config: Arc<ServerConfig>,
    validity: Validity,
    chain: Vec<CertificateDer<'static>>,
}

impl Own {
    fn new(name: &str, key: CertifiedKey, keys: &Keys) -> Result<Self, Error> {
        let (validity, chain) = (Validity::of(key.end_entity_cert()?, name), key.cert.clone());
        let key = Arc::new(SingleCertAndKey::from(key));
        let config = Arc::new(config(&key, keys, None)?);
        Ok(Self { key, config, validity, chain })
    }
}

impl Held {
    fn share(&mut self, shared: BTreeMap<String, CertifiedKey>) {
        self.by_name.retain(|name, _| !self.shared.contains_key(name));
        self.by_name.append(&mut self.displaced);
        for (name, key) in &shared {
            match Own::new(name, key.clone(), &self.keys) {
                Ok(own) => {
                    let file = self.by_name.insert(name.clone(), own);
                    self.displaced.extend(file.map(|file| (name.clone(), file)));
                }
                Err(error) => tracing::error!(name, %error, "cannot use a TLS certificate"),
            }
        }
        self.shared = shared;
        let keys = self.by_name.iter().map(|(name, own)| (name.clone(), Arc::clone(&own.key)));
        *self.keys.write_locked() = keys.collect();
    }
}

/// Accepts TLS from one client.
pub(super) struct Acceptor {
    config: Arc<ServerConfig>,
    asking: Option<Arc<Asking>>,
}

/// Result of a handshake.
#[derive(Debug)]
pub(super) struct Negotiated {
    /// Version and cipher.
    pub(super) description: String,
    pub(super) certificate: Option<ClientCertificate>,
}

impl std::fmt::Debug for Certificates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let held = self.held.read_locked();
        f.debug_set().entries(held.by_name.keys()).finish()
    }
}

impl Certificates {
    /// Loads every `NAME.pem` (chain, leaf first) in `dir` that has a `NAME.key`, and the CAs of
    /// clients in `clients.pem`, if it exists. A missing `dir` counts as empty.
    pub fn load(dir: &Path) -> Result<Self, TlsErrors> {
        let all = Self::default();
        let errors = all.read(dir);
        if !errors.is_empty() {
            return Err(TlsErrors { dir: dir.to_owned(), errors });
        }
        all.held.write_locked().dir = dir.to_owned();
        Ok(all)
    }

    fn read(&self, dir: &Path) -> Vec<TlsError> {
        let failed = |source| TlsError::Directory { dir: dir.to_owned(), source };
        let entries = match std::fs::read_dir(dir) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Vec::new(),
            Err(error) => return vec![failed(error)],
        };
        let done = entries.map(|entry| self.read_one(&entry.map_err(failed)?.path()));
        done.filter_map(Result::err).collect()
    }

    fn read_one(&self, chain_file: &Path) -> Result<(), TlsError> {
        if chain_file.file_name().is_some_and(|name| name == CLIENTS_FILE) {
            let cas = certificates_in(chain_file)?;
            let bad = |what| TlsError::Clients { file: chain_file.to_owned(), what };
            return self.trust_clients(cas).map_err(bad);
        }
        let key_file = chain_file.with_extension("key");
        let name = chain_file.file_stem().and_then(|n| n.to_str());
        let name = name.filter(|_| chain_file.extension().is_some_and(|e| e == "pem"));
        let Some(name) = name.filter(|_| key_file.exists()) else { return Ok(()) };
        let chain = certificates_in(chain_file)?;
        let key = PrivateKeyDer::from_pem_file(&key_file)
            .map_err(|source| TlsError::Pem { file: key_file.clone(), source })?;
        self.add(name, chain, key)
    }

    /// Loads the current content of `dir` for new handshakes. After an error, the old certificates
    /// stay in use.
    pub fn reload(&self, dir: &Path) -> Result<(), TlsErrors> {
        let new = match Self::load(dir) {
            Ok(new) => new,
            Err(errors) => {
                let mut held = self.held.write_locked();
                held.refused = Some(errors.to_string());
                return Err(errors);
            }
        };
        let mut new = std::mem::take(&mut *new.held.write_locked());
        let mut held = self.held.write_locked();
        new.share(std::mem::take(&mut held.shared));
        *held = new;
        Ok(())
    }

    /// Replaces the certificates of the cluster, whose names are in lower case.
    pub fn share(&self, shared: BTreeMap<String, CertifiedKey>) {
        self.held.write_locked().share(shared);
    }

    /// Describes the certificates, with what is wrong. `needed` are the names where users log in,
    /// which they can do only with TLS.
    #[must_use]
    pub fn report(&self, needed: &BTreeSet<String>, now: UnixMs) -> Vec<CertificateInfo> {
        let held = self.held.read_locked();
        let refused = held.refused.iter().map(|why| {
            missing("", format!("{why}. The old ones are in use, and the next start would fail"))
        });
        // The cluster reports its own.
        let files = held.by_name.iter().filter(|(name, _)| !held.shared.contains_key(*name));
        let own = files.map(|(name, own)| own.validity.of_server(name, now));
        let lacking =
            needed.iter().filter(|name| !held.by_name.contains_key(&name.to_ascii_lowercase()));
        let lacking = lacking.map(|name| {
            let dir = held.dir.display();
            let what = format!(
                "nobody can log in at {name}: {dir} has no {name}.pem with its {name}.key, so there is no TLS"
            );
            missing(name, what)
        });
        let clients = held.client_cas.iter().map(Validity::of_clients);
        refused.chain(own).chain(lacking).chain(clients).collect()
    }

    /// Describes the missing certificates among those that transports present.
    pub fn report_presented(&self, names: &BTreeSet<String>) -> Vec<CertificateInfo> {
        let describe = |name: &String| {
            let what = format!(
                "the mail of transports with tls-certificate=\"{name}\" waits, because there is no such \
                 certificate: add it with `ppswctl certificates order` or `set`"
            );
            missing(name, what)
        };
        names.iter().filter(|name| !self.has(name)).map(describe).collect()
    }

    /// Returns the certificate and the key for a name in lower case.
    pub fn key(&self, name: &str) -> Option<Arc<SingleCertAndKey>> {
        self.held.read_locked().by_name.get(name).map(|own| Arc::clone(&own.key))
    }

    /// Adds one certificate (chain, leaf first) with its key.
    pub fn add(
        &self,
        name: &str,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<(), TlsError> {
        let unusable = |source| match source {
            Error::InconsistentKeys(_) => TlsError::Mismatch { name: name.to_owned() },
            source => TlsError::Unusable { name: name.to_owned(), source },
        };
        let key =
            CertifiedKey::from_der(chain, key, &aws_lc_rs::default_provider()).map_err(unusable)?;
        let mut held = self.held.write_locked();
        let own = Own::new(name, key, &held.keys).map_err(unusable)?;
        let name = name.to_ascii_lowercase();
        held.keys.write_locked().insert(name.clone(), Arc::clone(&own.key));
        held.by_name.insert(name, own);
        Ok(())
    }

    /// Sets the CAs that may sign certificates of clients.
    pub(super) fn trust_clients(&self, cas: Vec<CertificateDer<'static>>) -> Result<(), String> {
        let mut roots = RootCertStore::empty();
        let client_cas = cas.iter().map(|ca| Validity::of(ca, "")).collect();
        for ca in cas {
            roots.add(ca).map_err(|error| error.to_string())?;
        }
        let clients = Authorities::new(roots).map_err(|error| error.to_string())?;
        let mut held = self.held.write_locked();
        (held.clients, held.client_cas) = (Some(clients), client_cas);
        Ok(())
    }

    /// Whether clients can be asked for certificates, because there is a CA to verify them.
    pub fn know_clients(&self) -> bool {
        self.held.read_locked().clients.is_some()
    }

    /// Returns the chain that each name shows.
    pub fn chains(&self) -> Vec<(String, Vec<CertificateDer<'static>>)> {
        let held = self.held.read_locked();
        held.by_name.iter().map(|(name, own)| (name.clone(), own.chain.clone())).collect()
    }

    /// Whether a personality has a certificate.
    pub fn has(&self, name: &str) -> bool {
        let held = self.held.read_locked();
        held.by_name.contains_key(&name.to_ascii_lowercase())
    }

    /// Returns the acceptor for a web server with this name, if it has a certificate.
    pub fn web(&self, name: &str) -> Option<TlsAcceptor> {
        self.acceptor(name, None).map(|acceptor| acceptor.tls())
    }

    /// Returns the acceptor for a web server with all names. Clients must ask for one.
    pub fn web_by_name(&self) -> Option<TlsAcceptor> {
        let held = self.held.read_locked();
        held.by_name.values().next().map(|own| TlsAcceptor::from(Arc::clone(&own.config)))
    }

    /// Returns the acceptor for a personality, if it has a certificate. `ask`: request one with this
    /// usage from the client.
    pub(super) fn acceptor(&self, name: &str, ask: Option<Usage>) -> Option<Acceptor> {
        let held = self.held.read_locked();
        let own = held.by_name.get(&name.to_ascii_lowercase())?;
        let asked = held.clients.as_ref().zip(ask).and_then(|(clients, usage)| {
            let asking = Arc::new(Asking::new(clients.clone(), usage));
            // This key has already worked without a verifier, and a verifier cannot make it fail.
            let verifier = Some(Arc::clone(&asking) as Arc<_>);
            let mut config = config(&own.key, &held.keys, verifier).ok()?;
            // In a resumed session the client would show no certificate.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            Some(Acceptor { config: Arc::new(config), asking: Some(asking) })
        });
        Some(asked.unwrap_or_else(|| Acceptor { config: Arc::clone(&own.config), asking: None }))
    }
}

impl Acceptor {
    pub(super) fn tls(&self) -> TlsAcceptor {
        TlsAcceptor::from(Arc::clone(&self.config))
    }

    /// Returns the result of a handshake.
    pub(super) fn negotiated(&self, connection: &ServerConnection) -> Negotiated {
        Negotiated {
            description: description(connection),
            certificate: self.asking.as_ref().and_then(|asking| asking.shown()),
        }
    }
}

fn config(
    key: &Arc<SingleCertAndKey>,
    keys: &Keys,
    verifier: Option<Arc<dyn ClientCertVerifier>>,
) -> Result<ServerConfig, Error> {
    let builder = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?;
    let builder = match verifier {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        // A request for a certificate confuses mail programs.
        None => builder.with_no_client_auth(),
    };
    let chooser = Chooser { own: Arc::clone(key), keys: Arc::clone(keys) };
    Ok(builder.with_cert_resolver(Arc::new(chooser)))
}

fn certificates_in(file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let all = CertificateDer::pem_file_iter(file)
        .and_then(Iterator::collect::<Result<Vec<_>, _>>)
        .map_err(|source| TlsError::Pem { file: file.to_owned(), source })?;
    if all.is_empty() { Err(TlsError::Empty { file: file.to_owned() }) } else { Ok(all) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_are_found_by_name() {
        let dir = tempfile::tempdir().unwrap();
        let made = rcgen::generate_simple_self_signed(["smtp.example.org".to_owned()]).unwrap();
        let file = |name: &str| dir.path().join(name);
        write(&file("Smtp.example.org.pem"), &made.cert.pem());
        write(&file("Smtp.example.org.key"), &made.signing_key.serialize_pem());
        write(&file("lonely.pem"), &made.cert.pem());
        let all = Certificates::load(dir.path()).unwrap();
        assert!(all.has("smtp.EXAMPLE.org"));
        assert!(!all.has("lonely"));
        let none = Certificates::load(&file("nowhere")).unwrap();
        assert!(none.held.read().unwrap().by_name.is_empty());
        let needed = ["smtp.example.org", "lonely"].map(str::to_owned).into();
        let told: Vec<String> =
            all.report(&needed, UnixMs(0)).into_iter().map(|info| info.problem).collect();
        assert!(told[0].contains("not valid yet"), "{told:?}");
        assert!(told[1].contains("lonely.pem with its lonely.key"), "{told:?}");
        // All errors are reported.
        write(&file("lonely.key"), "rubbish");
        let other = rcgen::generate_simple_self_signed(["x.example".to_owned()]).unwrap();
        write(&file("Smtp.example.org.key"), &other.signing_key.serialize_pem());
        let wrong = Certificates::load(dir.path()).unwrap_err().to_string();
        assert!(wrong.contains("lonely.key: "), "{wrong}");
        assert!(wrong.contains("Smtp.example.org.key is not the key of"), "{wrong}");
        assert!(all.reload(dir.path()).is_err() && all.has("smtp.example.org"));
        assert!(all.report(&needed, UnixMs(0))[0].problem.contains("the next start would fail"));
    }

    #[test]
    fn clients_get_the_certificate_of_the_name_that_they_ask_for() {
        let all = Certificates::default();
        let mut own = BTreeMap::new();
        for name in ["mx.example", "other.example"] {
            let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
            let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
            own.insert(name, made.cert.der().clone());
            all.add(name, vec![made.cert.into()], key).unwrap();
        }
        for (asked, shown) in [
            ("mx.example", "mx.example"),
            ("Other.example", "other.example"),
            ("x.example", "mx.example"),
        ] {
            let server = all.acceptor("mx.example", None).unwrap().config;
            let mut server = ServerConnection::new(server).unwrap();
            let client = ppsw_client::tls::unverified_config();
            let name = asked.to_owned().try_into().unwrap();
            let mut client = rustls::ClientConnection::new(client, name).unwrap();
            while client.is_handshaking() {
                let mut wire = Vec::new();
                client.write_tls(&mut wire).unwrap();
                server.read_tls(&mut wire.as_slice()).unwrap();
                server.process_new_packets().unwrap();
                wire.clear();
                server.write_tls(&mut wire).unwrap();
                client.read_tls(&mut wire.as_slice()).unwrap();
                client.process_new_packets().unwrap();
            }
            assert_eq!(client.peer_certificates().unwrap()[0], own[shown], "{asked}");
        }
    }

    #[test]
    fn certificates_are_replaced_and_stay_if_the_new_ones_are_bad() {
        let dir = tempfile::tempdir().unwrap();
        let renew = |name: &str| {
            let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
            write(&dir.path().join(format!("{name}.pem")), &made.cert.pem());
            write(&dir.path().join(format!("{name}.key")), &made.signing_key.serialize_pem());
        };
        renew("a.example");
        let all = Certificates::load(dir.path()).unwrap();
        let shared = all.clone();
        let config = || shared.acceptor("a.example", Some(Usage::Client)).unwrap().config;
        let before = config();
        renew("a.example");
        renew("b.example");
        assert!(Arc::ptr_eq(&before, &config()), "nobody has asked for it yet");
        all.reload(dir.path()).unwrap();
        let after = config();
        assert!(!Arc::ptr_eq(&before, &after) && shared.has("b.example"));
        write(&dir.path().join("a.example.key"), "rubbish");
        assert!(all.reload(dir.path()).is_err());
        assert!(Arc::ptr_eq(&after, &config()));
        // The same holds for the CAs of clients.
        renew("a.example");
        let ca = rcgen::generate_simple_self_signed(["ca".to_owned()]).unwrap();
        write(&dir.path().join("clients.pem"), &ca.cert.pem());
        assert!(!shared.know_clients());
        all.reload(dir.path()).unwrap();
        assert!(shared.know_clients() && !shared.has("clients"));
        for bad in ["", "-----BEGIN CERTIFICATE-----\nMAAA\n-----END CERTIFICATE-----\n"] {
            write(&dir.path().join("clients.pem"), bad);
            let error = all.reload(dir.path()).unwrap_err().to_string();
            assert!(error.contains("clients.pem") && shared.know_clients(), "{error}");
        }
        std::fs::remove_file(dir.path().join("clients.pem")).unwrap();
        all.reload(dir.path()).unwrap();
        assert!(!shared.know_clients());
    }

    #[allow(clippy::disallowed_methods, reason = "a test makes its files")]
    fn write(path: &Path, text: &str) {
        std::fs::write(path, text).unwrap();
    }
}
