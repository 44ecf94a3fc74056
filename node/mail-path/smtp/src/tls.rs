//! The server's TLS certificates, and the CAs that sign the certificates of clients.
//!
//! Each personality name has one certificate, which comes from a local file or is shared by the
//! cluster. A name without one offers neither STARTTLS nor AUTH with passwords.
//!
//! [`Certificates`] can be reloaded while sessions run. Each handshake takes an [`Acceptor`] from
//! it. Most acceptors share the rustls configuration of their name. A client that is asked for a
//! certificate gets one of its own, whose verifier records what the client shows.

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
    server::{
        ClientHello, NoServerSessionStorage, ResolvesServerCert, VerifierBuilderError,
        danger::ClientCertVerifier,
    },
    sign::{CertifiedKey, SingleCertAndKey},
};
use tokio_rustls::TlsAcceptor;

use super::{
    client_certificate::{Authorities, RecordingVerifier, Usage},
    validity::{Validity, describe_missing},
};

/// File with the CAs that may sign certificates of clients.
const CLIENTS_FILE: &str = "clients.pem";
const CLIENTS_NAME: &str = "clients";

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

/// Why the CAs for clients cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum ClientCaError {
    #[error(transparent)]
    Certificate(#[from] Error),
    #[error(transparent)]
    Verifier(#[from] VerifierBuilderError),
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
    store: Arc<RwLock<Store>>,
}

/// The certificates from both sources: this node's files, and those that the cluster shares.
///
/// If both have one for a name, the shared one is used. The other waits in `overridden_files`, so
/// that it can return without a reload when the cluster's certificate is removed.
#[derive(Default)]
struct Store {
    /// The certificates in use, by name in lower case.
    by_name: BTreeMap<String, Identity>,
    /// The certificates of the cluster. In `by_name`, they take the place of files.
    shared: BTreeMap<String, CertifiedKey>,
    /// The certificates from local files that a shared one currently overrides.
    overridden_files: BTreeMap<String, Identity>,
    keys: SniKeys,
    /// The CAs that verify the certificates of clients.
    client_cas: Option<Authorities>,
    /// The validity periods of those CAs, for the status report.
    client_ca_validities: Vec<Validity>,
    dir: PathBuf,
    /// Why the files that are there now could not be loaded.
    reload_error: Option<String>,
    /// The names whose files are gone, but whose certificates are still in use.
    deleted: BTreeSet<String>,
}

/// What a reload does with a certificate whose files are gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deleted {
    /// A file may be missing by accident, which must not turn TLS off.
    Keep,
    Remove,
}

/// A file that cannot be loaded. Without a `name`, the directory cannot be listed.
struct LoadFailure {
    /// The name of the file in lower case, without its extension.
    name: Option<String>,
    error: TlsError,
}

/// The keys of all names, for clients that ask for another name than that of the personality.
type SniKeys = Arc<RwLock<BTreeMap<String, Arc<SingleCertAndKey>>>>;

/// Chooses the certificate for the name that a client asks for (SNI). Without one, the personality's
/// own is shown.
#[derive(Debug)]
struct SniResolver {
    default_key: Arc<SingleCertAndKey>,
    keys: SniKeys,
}

impl ResolvesServerCert for SniResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let keys = self.keys.read_locked();
        let requested_key =
            hello.server_name().and_then(|name| keys.get(&name.to_ascii_lowercase()));
        requested_key.unwrap_or(&self.default_key).resolve(hello)
    }
}

/// One certificate with its key.
struct Identity {
    key: Arc<SingleCertAndKey>,
    /// For clients that are not asked for a certificate. Their sessions share it, so that TLS can
    /// be resumed.
    config: Arc<ServerConfig>,
    validity: Validity,
    chain: Vec<CertificateDer<'static>>,
}

impl Identity {
    fn new(name: &str, key: CertifiedKey, keys: &SniKeys) -> Result<Self, Error> {
        let validity = Validity::of(key.end_entity_cert()?, name);
        let chain = key.cert.clone();
        let key = Arc::new(SingleCertAndKey::from(key));
        let config = Arc::new(server_config(&key, keys, None)?);
        Ok(Self { key, config, validity, chain })
    }
}

impl Store {
    /// Adds all usable certificates in `dir`, and returns the failures of the others.
    fn load_directory(&mut self, dir: &Path) -> Vec<LoadFailure> {
        let entries = match std::fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>)
        {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Vec::new(),
            Err(source) => {
                let error = TlsError::Directory { dir: dir.to_owned(), source };
                return vec![LoadFailure { name: None, error }];
            }
        };

        let mut failures = Vec::new();
        for file in entries.iter().map(std::fs::DirEntry::path) {
            if let Some(name) = file.file_stem().and_then(|stem| stem.to_str())
                && let Err(error) = self.load_file(&file, name)
            {
                failures.push(LoadFailure { name: Some(name.to_ascii_lowercase()), error });
            }
        }
        failures
    }

    /// Loads the CAs for clients, or a chain with its key. Any other file is ignored.
    fn load_file(&mut self, chain_file: &Path, name: &str) -> Result<(), TlsError> {
        if chain_file.file_name().is_some_and(|name| name == CLIENTS_FILE) {
            let cas = read_certificates(chain_file)?;
            return self.trust_clients(cas).map_err(|error| TlsError::Clients {
                file: chain_file.to_owned(),
                what: error.to_string(),
            });
        }

        let is_pem = chain_file.extension().is_some_and(|extension| extension == "pem");
        let key_file = chain_file.with_extension("key");
        if !is_pem || !key_file.exists() {
            return Ok(());
        }

        let chain = read_certificates(chain_file)?;
        let key = PrivateKeyDer::from_pem_file(&key_file)
            .map_err(|source| TlsError::Pem { file: key_file.clone(), source })?;
        self.add(name, chain, key)
    }

    /// Adds a certificate. Clients can ask for its name after [`Self::publish_keys`].
    fn add(
        &mut self,
        name: &str,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<(), TlsError> {
        let key = CertifiedKey::from_der(chain, key, &aws_lc_rs::default_provider())
            .map_err(|error| unusable(name, error))?;
        let identity =
            Identity::new(name, key, &self.keys).map_err(|error| unusable(name, error))?;
        self.by_name.insert(name.to_ascii_lowercase(), identity);
        Ok(())
    }

    fn trust_clients(&mut self, cas: Vec<CertificateDer<'static>>) -> Result<(), ClientCaError> {
        let mut roots = RootCertStore::empty();
        // A CA has no host name to match, hence the empty one.
        let validities = cas.iter().map(|ca| Validity::of(ca, "")).collect();
        for ca in cas {
            roots.add(ca)?;
        }
        self.client_cas = Some(Authorities::new(roots)?);
        self.client_ca_validities = validities;
        Ok(())
    }

    /// Takes over what `old` has from files that have not been loaded this time.
    fn inherit(&mut self, mut old: Self, failures: &[LoadFailure], deleted: Deleted) {
        old.by_name.retain(|name, _| !old.shared.contains_key(name));
        for (name, identity) in old.by_name.into_iter().chain(old.overridden_files) {
            if !self.by_name.contains_key(&name) && self.keeps(&name, failures, deleted) {
                self.by_name.insert(name, identity);
            }
        }
        if self.client_cas.is_none()
            && old.client_cas.is_some()
            && self.keeps(CLIENTS_NAME, failures, deleted)
        {
            self.client_cas = old.client_cas;
            self.client_ca_validities = old.client_ca_validities;
        }
        self.share(old.shared);
    }

    /// Decides whether the old content of a file stays in use, and notes if the file is gone.
    fn keeps(&mut self, name: &str, failures: &[LoadFailure], deleted: Deleted) -> bool {
        if failures.iter().any(|failure| failure.name.as_deref().is_none_or(|it| it == name)) {
            return true;
        }
        if deleted == Deleted::Keep {
            self.deleted.insert(name.to_owned());
        }
        deleted == Deleted::Keep
    }

    /// Replaces the shared certificates. A name that loses its shared one falls back to its file.
    fn share(&mut self, shared: BTreeMap<String, CertifiedKey>) {
        // Go back to the files alone, and then put the new shared certificates over them.
        self.by_name.retain(|name, _| !self.shared.contains_key(name));
        self.by_name.append(&mut self.overridden_files);
        for (name, key) in &shared {
            match Identity::new(name, key.clone(), &self.keys) {
                Ok(identity) => {
                    if let Some(from_file) = self.by_name.insert(name.clone(), identity) {
                        self.overridden_files.insert(name.clone(), from_file);
                    }
                }
                Err(error) => tracing::error!(name, %error, "cannot use a TLS certificate"),
            }
        }
        self.shared = shared;
        self.publish_keys();
    }

    /// Lets clients ask for each of the present names.
    fn publish_keys(&self) {
        let keys =
            self.by_name.iter().map(|(name, identity)| (name.clone(), Arc::clone(&identity.key)));
        *self.keys.write_locked() = keys.collect();
    }
}

/// Accepts TLS from one client.
pub(super) struct Acceptor {
    config: Arc<ServerConfig>,
    /// Set if the client is asked for a certificate.
    verifier: Option<Arc<RecordingVerifier>>,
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
        let store = self.store.read_locked();
        f.debug_set().entries(store.by_name.keys()).finish()
    }
}

impl Certificates {
    /// Loads every `NAME.pem` (chain, leaf first) in `dir` that has a `NAME.key`, and the CAs of
    /// clients in `clients.pem`, if it exists. A missing `dir` counts as empty.
    pub fn load(dir: &Path) -> Result<Self, TlsErrors> {
        let certificates = Self::default();
        certificates.reload(dir, Deleted::Remove)?;
        Ok(certificates)
    }

    /// Loads the current content of `dir` for new handshakes. A certificate whose files have an
    /// error stays as it was, and does not hold up the others.
    pub fn reload(&self, dir: &Path, deleted: Deleted) -> Result<(), TlsErrors> {
        // The certificates that stay refer to the same keys for SNI as the new ones.
        let keys = Arc::clone(&self.store.read_locked().keys);
        let mut new = Store { keys, dir: dir.to_owned(), ..Store::default() };
        let failures = new.load_directory(dir);

        // One lock covers the whole swap, so that no handshake finds a certificate missing.
        let mut store = self.store.write_locked();
        new.inherit(std::mem::take(&mut *store), &failures, deleted);
        *store = new;
        if failures.is_empty() {
            return Ok(());
        }
        let errors = failures.into_iter().map(|failure| failure.error).collect();
        let errors = TlsErrors { dir: dir.to_owned(), errors };
        store.reload_error = Some(errors.to_string());
        Err(errors)
    }

    /// Replaces the certificates of the cluster, whose names are in lower case.
    pub fn share(&self, shared: BTreeMap<String, CertifiedKey>) {
        self.store.write_locked().share(shared);
    }

    /// Describes the certificates and their problems. Each of `login_names` needs a certificate,
    /// because users can log in only with TLS.
    #[must_use]
    pub fn report(&self, login_names: &BTreeSet<String>, now: UnixMs) -> Vec<CertificateInfo> {
        let store = self.store.read_locked();
        let mut report = Vec::new();
        if let Some(why) = &store.reload_error {
            let problem = format!("{why}. The old ones are in use, and the next start would fail");
            // The name is empty because this problem concerns the whole directory.
            report.push(describe_missing("", problem));
        }

        for (name, identity) in &store.by_name {
            // Shared certificates are reported by the cluster.
            if !store.shared.contains_key(name) {
                report.push(identity.validity.describe_server(name, now));
            }
        }

        let dir = store.dir.display();
        for name in store.deleted.iter().filter(|name| !store.shared.contains_key(*name)) {
            let problem = format!(
                "{name}.pem or its key is gone from {dir}, and the old one stays in use until ppswd is \
                 reloaded or restarted: restore the file, or run `systemctl reload ppswd`"
            );
            report.push(describe_missing("", problem));
        }
        for name in login_names {
            if !store.by_name.contains_key(&name.to_ascii_lowercase()) {
                let problem = format!(
                    "nobody can log in at {name}: {dir} has no {name}.pem with its {name}.key, so there is no TLS"
                );
                report.push(describe_missing(name, problem));
            }
        }

        report.extend(store.client_ca_validities.iter().map(Validity::describe_client_ca));
        report
    }

    /// Describes which of `names` have no certificate. These are the client certificates that
    /// outgoing transports present to other servers.
    pub fn report_presented(&self, names: &BTreeSet<String>) -> Vec<CertificateInfo> {
        let mut report = Vec::new();
        for name in names.iter().filter(|name| !self.has(name)) {
            let problem = format!(
                "the mail of transports with tls-certificate=\"{name}\" waits, because there is no such \
                 certificate: add it with `ppswctl certificates order` or `set`"
            );
            report.push(describe_missing(name, problem));
        }
        report
    }

    /// Returns the certificate and the key for a name in lower case.
    pub fn key(&self, name: &str) -> Option<Arc<SingleCertAndKey>> {
        self.store.read_locked().by_name.get(name).map(|identity| Arc::clone(&identity.key))
    }

    /// Adds one certificate (chain, leaf first) with its key.
    pub fn add(
        &self,
        name: &str,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<(), TlsError> {
        let mut store = self.store.write_locked();
        store.add(name, chain, key)?;
        store.publish_keys();
        Ok(())
    }

    /// Sets the CAs that may sign certificates of clients.
    #[cfg(test)]
    pub(super) fn trust_clients(
        &self,
        cas: Vec<CertificateDer<'static>>,
    ) -> Result<(), ClientCaError> {
        self.store.write_locked().trust_clients(cas)
    }

    /// Whether clients can be asked for certificates, because there is a CA to verify them.
    pub fn know_clients(&self) -> bool {
        self.store.read_locked().client_cas.is_some()
    }

    /// Returns the chain that each name shows.
    pub fn chains(&self) -> Vec<(String, Vec<CertificateDer<'static>>)> {
        let store = self.store.read_locked();
        store
            .by_name
            .iter()
            .map(|(name, identity)| (name.clone(), identity.chain.clone()))
            .collect()
    }

    /// Whether a personality has a certificate.
    pub fn has(&self, name: &str) -> bool {
        let store = self.store.read_locked();
        store.by_name.contains_key(&name.to_ascii_lowercase())
    }

    /// Returns the acceptor for a web server with this name, if it has a certificate.
    pub fn web(&self, name: &str) -> Option<TlsAcceptor> {
        self.acceptor(name, None).map(|acceptor| acceptor.tls())
    }

    /// Returns the acceptor for a web server that serves all names. The configuration of any name
    /// will do, because each one chooses the certificate by SNI.
    pub fn web_by_name(&self) -> Option<TlsAcceptor> {
        let store = self.store.read_locked();
        store
            .by_name
            .values()
            .next()
            .map(|identity| TlsAcceptor::from(Arc::clone(&identity.config)))
    }

    /// Returns the acceptor for a personality, if it has a certificate.
    ///
    /// The client is asked for a certificate only if `client_usage` is set and there are CAs to
    /// verify it. The value says whether a certificate issued for a server is acceptable too.
    pub(super) fn acceptor(&self, name: &str, client_usage: Option<Usage>) -> Option<Acceptor> {
        let store = self.store.read_locked();
        let identity = store.by_name.get(&name.to_ascii_lowercase())?;
        if let Some(client_cas) = &store.client_cas
            && let Some(usage) = client_usage
        {
            let verifier = Arc::new(RecordingVerifier::new(client_cas.clone(), usage));
            // This key has already worked without a verifier, and a verifier cannot make it fail.
            if let Ok(mut config) =
                server_config(&identity.key, &store.keys, Some(Arc::clone(&verifier) as _))
            {
                // A client that resumes a TLS session does not show its certificate again, so the
                // verifier would have nothing to record. Resumption is therefore turned off.
                config.session_storage = Arc::new(NoServerSessionStorage {});
                config.send_tls13_tickets = 0;
                return Some(Acceptor { config: Arc::new(config), verifier: Some(verifier) });
            }
        }
        Some(Acceptor { config: Arc::clone(&identity.config), verifier: None })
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
            certificate: self.verifier.as_ref().and_then(|verifier| verifier.shown()),
        }
    }
}

fn unusable(name: &str, source: Error) -> TlsError {
    match source {
        Error::InconsistentKeys(_) => TlsError::Mismatch { name: name.to_owned() },
        source => TlsError::Unusable { name: name.to_owned(), source },
    }
}

/// Builds a configuration that shows `key`, unless the client asks for another name among `keys`.
fn server_config(
    key: &Arc<SingleCertAndKey>,
    keys: &SniKeys,
    verifier: Option<Arc<dyn ClientCertVerifier>>,
) -> Result<ServerConfig, Error> {
    let builder = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?;
    let builder = match verifier {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        // A request for a certificate confuses mail programs.
        None => builder.with_no_client_auth(),
    };
    let resolver = SniResolver { default_key: Arc::clone(key), keys: Arc::clone(keys) };
    Ok(builder.with_cert_resolver(Arc::new(resolver)))
}

fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let certificates = CertificateDer::pem_file_iter(file)
        .and_then(Iterator::collect::<Result<Vec<_>, _>>)
        .map_err(|source| TlsError::Pem { file: file.to_owned(), source })?;
    if certificates.is_empty() {
        Err(TlsError::Empty { file: file.to_owned() })
    } else {
        Ok(certificates)
    }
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
        let certificates = Certificates::load(dir.path()).unwrap();
        assert!(certificates.has("smtp.EXAMPLE.org"));
        assert!(!certificates.has("lonely"));
        let none = Certificates::load(&file("nowhere")).unwrap();
        assert!(none.store.read().unwrap().by_name.is_empty());
        let login_names = ["smtp.example.org", "lonely"].map(str::to_owned).into();
        let problems: Vec<String> = certificates
            .report(&login_names, UnixMs(0))
            .into_iter()
            .map(|info| info.problem)
            .collect();
        assert!(problems[0].contains("not valid yet"), "{problems:?}");
        assert!(problems[1].contains("lonely.pem with its lonely.key"), "{problems:?}");
        // All errors are reported.
        write(&file("lonely.key"), "rubbish");
        let other = rcgen::generate_simple_self_signed(["x.example".to_owned()]).unwrap();
        write(&file("Smtp.example.org.key"), &other.signing_key.serialize_pem());
        let wrong = Certificates::load(dir.path()).unwrap_err().to_string();
        assert!(wrong.contains("lonely.key: "), "{wrong}");
        assert!(wrong.contains("Smtp.example.org.key is not the key of"), "{wrong}");
        assert!(
            certificates.reload(dir.path(), Deleted::Remove).is_err()
                && certificates.has("smtp.example.org")
        );
        assert!(
            certificates.report(&login_names, UnixMs(0))[0]
                .problem
                .contains("the next start would fail")
        );
    }

    #[test]
    fn clients_get_the_certificate_of_the_name_that_they_ask_for() {
        let certificates = Certificates::default();
        let mut identity = BTreeMap::new();
        for name in ["mx.example", "other.example"] {
            let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
            let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
            identity.insert(name, made.cert.der().clone());
            certificates.add(name, vec![made.cert.into()], key).unwrap();
        }
        for (asked, shown) in [
            ("mx.example", "mx.example"),
            ("Other.example", "other.example"),
            ("x.example", "mx.example"),
        ] {
            let server = certificates.acceptor("mx.example", None).unwrap().config;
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
            assert_eq!(client.peer_certificates().unwrap()[0], identity[shown], "{asked}");
        }
    }

    #[test]
    fn each_certificate_is_reloaded_by_itself() {
        let dir = tempfile::tempdir().unwrap();
        let renew = |name: &str| {
            let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
            write(&dir.path().join(format!("{name}.pem")), &made.cert.pem());
            write(&dir.path().join(format!("{name}.key")), &made.signing_key.serialize_pem());
        };
        ["broken", "deleted", "renewed"].into_iter().for_each(renew);
        let certificates = Certificates::load(dir.path()).unwrap();
        let before = certificates.chains();
        write(&dir.path().join("broken.key"), "rubbish");
        std::fs::remove_file(dir.path().join("deleted.pem")).unwrap();
        renew("renewed");
        assert!(certificates.reload(dir.path(), Deleted::Keep).is_err());
        let after = certificates.chains();
        assert!(after[..2] == before[..2] && after[2] != before[2]);
        let report = certificates.report(&BTreeSet::new(), UnixMs(0));
        assert!(
            report.iter().any(|info| info.problem.starts_with("deleted.pem or its key is gone"))
        );

        assert!(certificates.reload(dir.path(), Deleted::Remove).is_err());
        assert!(certificates.has("broken") && !certificates.has("deleted"));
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
        let certificates = Certificates::load(dir.path()).unwrap();
        let shared = certificates.clone();
        let config = || shared.acceptor("a.example", Some(Usage::Client)).unwrap().config;
        let before = config();
        renew("a.example");
        renew("b.example");
        assert!(Arc::ptr_eq(&before, &config()), "nobody has asked for it yet");
        certificates.reload(dir.path(), Deleted::Remove).unwrap();
        let after = config();
        assert!(!Arc::ptr_eq(&before, &after) && shared.has("b.example"));
        write(&dir.path().join("a.example.key"), "rubbish");
        assert!(certificates.reload(dir.path(), Deleted::Remove).is_err());
        assert!(Arc::ptr_eq(&after, &config()));
        // The same holds for the CAs of clients.
        renew("a.example");
        let ca = rcgen::generate_simple_self_signed(["ca".to_owned()]).unwrap();
        write(&dir.path().join("clients.pem"), &ca.cert.pem());
        assert!(!shared.know_clients());
        certificates.reload(dir.path(), Deleted::Remove).unwrap();
        assert!(shared.know_clients() && !shared.has("clients"));
        for bad in ["", "-----BEGIN CERTIFICATE-----\nMAAA\n-----END CERTIFICATE-----\n"] {
            write(&dir.path().join("clients.pem"), bad);
            let error = certificates.reload(dir.path(), Deleted::Remove).unwrap_err().to_string();
            assert!(error.contains("clients.pem") && shared.know_clients(), "{error}");
        }
        std::fs::remove_file(dir.path().join("clients.pem")).unwrap();
        certificates.reload(dir.path(), Deleted::Remove).unwrap();
        assert!(!shared.know_clients());
    }

    #[allow(clippy::disallowed_methods, reason = "a test makes its files")]
    fn write(path: &Path, text: &str) {
        std::fs::write(path, text).unwrap();
    }
}
