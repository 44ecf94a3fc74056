//! Serves `ppswctl certificates`, which manages the TLS certificates that all nodes present.
//!
//! An operator either supplies a certificate ([`set`]), or stores the settings with which the
//! leader gets one by ACME ([`order`]). Each entry is known by its first host name, and its keys
//! are encrypted before they enter the control state.
//!
//! Servers that use DANE refuse a certificate that does not match the host's TLSA records. So a new
//! certificate waits as `next` until the records accept it, and a host with such records does not
//! lose its certificate. `--force` skips both precautions.

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use bytes::Bytes;
use futures::future::join_all;
use ppsw_base::levels::{ACME_LEVEL, CERTIFICATE_LEVEL};
use ppsw_interface::{https::Url, parts::HookError};
use ppsw_proto::control as pb;
use rcgen::KeyPair;
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject as _};
use tonic::Status;

use crate::{
    context::Context,
    limits,
    secrets::{
        certificates::{UnusableCertificate, keys, read, separate_pem_sections, update},
        vault::{Purpose, Vault},
    },
};

/// Names of one certificate. Let's Encrypt has the same limit.
const NAMES_MAX: usize = 100;

/// Stores a certificate. The leader activates it when the TLSA records accept it.
pub(super) async fn set(
    context: &Context,
    request: pb::SetCertificateRequest,
    by: String,
) -> Result<pb::CertificatesReply, Status> {
    let pb::SetCertificateRequest { names, chain, key, force } = request;
    let vault = vault(context)?;
    let (name, names) = checked_names(&names)?;
    let key = separate_pem_sections(&key);
    let now_ms = context.now().0;
    let issued = read(&names, chain.as_bytes(), key.as_bytes(), now_ms);
    let mut issued = issued.map_err(|error| Status::invalid_argument(error.to_string()))?;
    if force && now_ms < issued.valid_from_ms {
        return Err(Status::invalid_argument(
            "the certificate is not valid yet: omit --force, and it is used as soon as it is",
        ));
    }
    if !force {
        let remedy = "name it too, or add --force, which skips the TLSA check for all names";
        check_dropped_names(context, &name, &names, remedy).await?;
    }

    issued.key = seal(&vault, Purpose::TlsKey(&name), key.as_bytes())?;
    let stored = update(context, &name, |current| {
        // The entry is built afresh, which also ends any renewal by ACME.
        let mut certificate = pb::ServerCertificate {
            name: name.clone(),
            by: by.clone(),
            ..pb::ServerCertificate::default()
        };
        if force {
            certificate.active = Some(issued.clone());
        } else {
            certificate.active = current.and_then(|current| current.active);
            certificate.next = Some(issued.clone());
        }
        Ok(Some(certificate))
    });
    let stored = stored.await?;
    tracing::info!(name, by, force, "TLS certificate set");
    Ok(reply_without_keys(stored))
}

/// Lets the leader order and renew a certificate.
pub(super) async fn order(
    context: &Context,
    request: pb::OrderCertificateRequest,
    by: String,
) -> Result<pb::CertificatesReply, Status> {
    let pb::OrderCertificateRequest { settings, binding_key, key, new_key } = request;
    let vault = vault(context)?;
    let (name, settings) = checked_settings(settings.unwrap_or_default())?;
    if settings.dns_challenge {
        context.state().require_level(ACME_LEVEL).map_err(Status::failed_precondition)?;
    }
    let remedy = "name it too, or remove its TLSA records and wait for their TTL";
    check_dropped_names(context, &name, &settings.names, remedy).await?;

    let account = acme_account(context, &vault, &settings, &binding_key)?;
    let purpose = Purpose::TlsKey(&name);
    let wanted_key = wanted_key(&key, new_key)?;
    let stored = update(context, &name, |current| {
        let mut certificate = current.unwrap_or_default();
        let previous_order = certificate.acme.take().unwrap_or_default();
        let key = match &wanted_key {
            Some(key) => key.clone(),
            None => existing_or_new_key(&vault, purpose, &previous_order, &certificate)?,
        };
        // The key is parsed only to check that it can sign the request.
        KeyPair::from_pem(&key).map_err(|_| unusable_key(&key))?;

        // An operator may repeat the command, for example to change another setting. If the key,
        // the names and the CA stay the same, the progress is kept. `issued` says that a
        // certificate for them exists already, and `order_url` is the unfinished order to resume,
        // or empty. Without `issued`, a waiting certificate does not fit this order, so it is
        // dropped.
        let is_repeated = wanted_key.is_none() && is_same_order(&previous_order, &settings);
        let issued = previous_order.issued && is_repeated;
        let order_url = if is_repeated { previous_order.order_url } else { String::new() };
        if !issued {
            discard_next(&mut certificate);
        }

        let key = seal(&vault, purpose, key.as_bytes())?;
        let settings = Some(settings.clone());
        let acme = Some(pb::AcmeRenewal { settings, key, issued, order_url, ..account.clone() });
        Ok(Some(pb::ServerCertificate { name: name.clone(), acme, by: by.clone(), ..certificate }))
    });
    let stored = stored.await?;
    tracing::info!(name, by, directory = settings.directory, "TLS certificate requested");
    Ok(reply_without_keys(stored))
}

/// Returns the key in PEM form, if the operator has given one or asked for a new one.
fn wanted_key(given_pem: &str, wants_new_key: bool) -> Result<Option<String>, Status> {
    if wants_new_key {
        return Ok(Some(generate_key()?.serialize_pem()));
    }
    let pem = separate_pem_sections(given_pem);
    Ok(if pem.is_empty() { None } else { Some(pem) })
}

/// Forgets the certificate that waits to become active.
fn discard_next(certificate: &mut pb::ServerCertificate) {
    certificate.next = None;
    certificate.use_from_ms = 0;
    certificate.waits_for.clear();
}

/// Returns the key of the previous order, or else that of the active certificate, so that TLSA
/// records stay valid. Makes a new key if there is neither.
fn existing_or_new_key(
    vault: &Vault,
    purpose: Purpose<'_>,
    previous: &pb::AcmeRenewal,
    certificate: &pb::ServerCertificate,
) -> Result<String, Status> {
    let sealed = match &certificate.active {
        Some(active) if previous.key.is_empty() => &active.key,
        _ => &previous.key,
    };
    if sealed.is_empty() {
        return Ok(generate_key()?.serialize_pem());
    }
    vault.decrypt_text(purpose, sealed).map_err(Status::internal)
}

/// Whether an earlier order has asked the same CA for the same names.
fn is_same_order(previous: &pb::AcmeRenewal, settings: &pb::AcmeSettings) -> bool {
    let Some(other) = &previous.settings else { return false };
    other.names == settings.names && other.directory == settings.directory
}

fn uses_same_account(renewal: &pb::AcmeRenewal, settings: &pb::AcmeSettings) -> bool {
    let Some(other) = &renewal.settings else { return false };
    other.directory == settings.directory && other.binding_id == settings.binding_id
}

/// Returns a renewal in which only the keys of the ACME account are set. All certificates with the
/// same directory and external account binding (RFC 8555 §7.3.4) share one account, because many
/// CAs accept a binding only once.
fn acme_account(
    context: &Context,
    vault: &Vault,
    settings: &pb::AcmeSettings,
    binding_key: &str,
) -> Result<pb::AcmeRenewal, Status> {
    let purpose = Purpose::AcmeAccount(&settings.directory);
    let mut account = pb::AcmeRenewal::default();
    if !settings.binding_id.is_empty() {
        let key = decode_binding_key(binding_key)?;
        account.binding_key = seal(vault, purpose, &key)?;
    }

    let state = context.state();
    let mut renewals = state.certificates.values().filter_map(|it| it.acme.as_ref());
    if let Some(existing) = renewals.find(|renewal| uses_same_account(renewal, settings)) {
        account.account_key = existing.account_key.clone();
        account.account_public_key = existing.account_public_key.clone();
    } else {
        let key = generate_key()?;
        account.account_key = seal(vault, purpose, key.serialize_pem().as_bytes())?;
        account.account_public_key = Bytes::copy_from_slice(key.public_key_raw());
    }
    Ok(account)
}

fn decode_binding_key(binding_key: &str) -> Result<Vec<u8>, Status> {
    // Accept standard base64 too, by converting it to base64url without padding.
    let text = binding_key.trim().trim_end_matches('=').replace('+', "-").replace('/', "_");
    match BASE64_URL_SAFE_NO_PAD.decode(text) {
        Ok(key) if !key.is_empty() => Ok(key),
        _ => {
            Err(Status::invalid_argument("--eab-key-file: expected the CA's MAC key in base64url"))
        }
    }
}

pub(super) fn list(context: &Context) -> pb::CertificatesReply {
    reply_without_keys(context.last_state().certificates.values().cloned())
}

pub(super) async fn remove(
    context: &Context,
    request: pb::RemoveCertificateRequest,
    by: &str,
) -> Result<pb::CertificatesReply, Status> {
    let pb::RemoveCertificateRequest { name, force } = request;
    let name = normalised(&name);
    let Some(removed) = context.state().certificates.get(&name).cloned() else {
        return Err(Status::not_found(format!(
            "the cluster has no certificate whose first name is {name:?}: `ppswctl certificates list` shows all"
        )));
    };
    if !force {
        let remedy = "make sure that no record refuses the file of any node, and add --force";
        check_dropped_names(context, &name, &[], remedy).await?;
    }
    update(context, &name, |_| Ok(None)).await?;
    tracing::info!(name, by, force, "TLS certificate removed");
    Ok(reply_without_keys([removed]))
}

/// Refuses to take the certificate `name` away from a host that may have TLSA records.
///
/// For a host name that is not in `kept`, each node goes back to its own certificate file. The
/// cluster cannot check those files against the records. `remedy` completes the error, as in
/// "mx2.example.org would lose the certificate of the cluster, but it has TLSA records, so mail
/// from servers that use DANE could stop: name it too, or …".
async fn check_dropped_names(
    context: &Context,
    name: &str,
    kept: &[String],
    remedy: &str,
) -> Result<(), Status> {
    let active = context.newest_state().certificates.get(name).and_then(|it| it.active.clone());
    let mut dropped = active.map(|active| active.names).unwrap_or_default();
    dropped.retain(|host| !kept.contains(host));
    let questions =
        Vec::from_iter(dropped.iter().map(|host| context.parts.dns_checks.has_tlsa(host)));
    let answers = join_all(questions).await;
    for (host, answer) in dropped.iter().zip(answers) {
        let tlsa_finding = match answer {
            Ok(false) => continue,
            Ok(true) => "it has TLSA records".to_owned(),
            Err(HookError::Refused(why)) => format!("it may have TLSA records ({why})"),
            Err(error) => return Err(error.into()),
        };
        return Err(Status::failed_precondition(format!(
            "{host} would lose the certificate of the cluster, but {tlsa_finding}, so mail from servers that use DANE \
             could stop: {remedy}"
        )));
    }
    Ok(())
}

/// Returns the vault for the keys, provided that all nodes can store certificates.
fn vault(context: &Context) -> Result<Vault, Status> {
    context.state().require_level(CERTIFICATE_LEVEL).map_err(Status::failed_precondition)?;
    context.vault().map_err(Status::failed_precondition)
}

/// Encrypts a secret, so that it can be stored in the control state.
fn seal(vault: &Vault, purpose: Purpose<'_>, plain: &[u8]) -> Result<Bytes, Status> {
    vault.encrypt(purpose, plain).map(Bytes::from).map_err(Status::internal)
}

/// Explains why a key cannot sign the request for a certificate.
fn unusable_key(pem: &str) -> Status {
    if pem.trim_start().starts_with("-----BEGIN PRIVATE KEY") {
        return Status::invalid_argument(UnusableCertificate::UnsupportedKey.to_string());
    }
    Status::invalid_argument(
        "expected an unencrypted key in PKCS #8 form (BEGIN PRIVATE KEY): convert it with \
         `openssl pkey -in old.key -out new.key` and give that file with --key-file, or use --new-key",
    )
}

/// Makes a P-256 key.
fn generate_key() -> Result<KeyPair, Status> {
    crate::pki::generate_key()
        .map_err(|error| Status::internal(format!("cannot make a key: {error}")))
}

fn normalised(host: &str) -> String {
    host.trim_end_matches('.').to_ascii_lowercase()
}

/// Returns the first name, and all names once in lower case.
fn checked_names(given: &[String]) -> Result<(String, Vec<String>), Status> {
    if given.is_empty() || given.len() > NAMES_MAX {
        let why = format!("expected 1 to {NAMES_MAX} names, found {}", given.len());
        return Err(Status::invalid_argument(why));
    }

    let mut names = Vec::new();
    for name in given.iter().map(|name| normalised(name)) {
        if !matches!(ServerName::try_from(name.as_str()), Ok(ServerName::DnsName(_))) {
            return Err(Status::invalid_argument(format!(
                "expected a host name in ASCII without wildcards, such as mx.example.org, found {name:?}"
            )));
        }
        if !names.contains(&name) {
            names.push(name);
        }
    }
    Ok((normalised(&given[0]), names))
}

/// Checks and normalises the settings of an order. Also returns the certificate's first name.
fn checked_settings(settings: pb::AcmeSettings) -> Result<(String, pb::AcmeSettings), Status> {
    let (name, names) = checked_names(&settings.names)?;
    let directory = Url::parse(&settings.directory).map_err(|_| {
        Status::invalid_argument("--directory: expected the https:// URL of an ACME directory")
    })?;
    let ca = settings.ca_pem.as_bytes();
    let max = limits::CA_PEM_BYTES_MAX;
    let has_certificate = matches!(CertificateDer::pem_slice_iter(ca).next(), Some(Ok(_)));
    if !ca.is_empty() && (ca.len() > max || !has_certificate) {
        let why = format!("--ca-file: expected certificates in PEM form, at most {max} bytes");
        return Err(Status::invalid_argument(why));
    }
    Ok((name, pb::AcmeSettings { names, directory: directory.to_string(), ..settings }))
}

/// Lists certificates for an operator, without their keys.
fn reply_without_keys(
    all: impl IntoIterator<Item = pb::ServerCertificate>,
) -> pb::CertificatesReply {
    let mut certificates = Vec::from_iter(all);
    for certificate in &mut certificates {
        for (_, key) in keys(certificate) {
            key.clear();
        }
    }
    pb::CertificatesReply { certificates }
}
