//! TLS certificates of all nodes, for operators.

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use bytes::Bytes;
use futures::future::join_all;
use ppsw_base::levels::{ACME_LEVEL, CERTIFICATE_LEVEL};
use ppsw_proto::control as pb;
use rcgen::KeyPair;
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject as _};
use tonic::Status;

use crate::{
    context::Context,
    hooks::HookError,
    https::Url,
    limits,
    secrets::{
        certificates::{Unfit, keys, read, separated, update},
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
    let (key, now_ms) = (separated(&key), context.now().0);
    let issued = read(&names, chain.as_bytes(), key.as_bytes(), now_ms);
    let mut issued = issued.map_err(|unfit| Status::invalid_argument(unfit.to_string()))?;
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
    let stored = update(context, &name, |present| {
        let (old, new) = (present.and_then(|it| it.active), Some(issued.clone()));
        let (active, next) = if force { (new, None) } else { (old, new) };
        let (name, by) = (name.clone(), by.clone());
        Ok(Some(pb::ServerCertificate { name, active, next, by, ..<_>::default() }))
    });
    let stored = stored.await?;
    tracing::info!(name, by, force, "TLS certificate set");
    Ok(reply(stored))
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
    let account = account(context, &vault, &settings, &binding_key)?;
    let purpose = Purpose::TlsKey(&name);
    let wanted_key = if new_key { generate()?.serialize_pem() } else { separated(&key) };
    let stored = update(context, &name, |present| {
        let mut certificate = present.unwrap_or_default();
        let old = certificate.acme.take().unwrap_or_default();
        let shown = certificate.active.as_ref().map(|active| &active.key);
        let kept = [Some(&old.key), shown].into_iter().flatten().find(|key| !key.is_empty());
        let key = match kept {
            _ if !wanted_key.is_empty() => wanted_key.clone(),
            Some(kept) => vault.decrypt_text(purpose, kept).map_err(Status::internal)?,
            None => generate()?.serialize_pem(),
        };
        KeyPair::from_pem(&key).map_err(|_| unusable_key(&key))?;
        let is_same = |it: &pb::AcmeSettings| {
            it.names == settings.names && it.directory == settings.directory
        };
        let is_repeated = wanted_key.is_empty() && old.settings.as_ref().is_some_and(is_same);
        let issued = old.issued && is_repeated;
        let order_url = if is_repeated { old.order_url } else { String::new() };
        if !issued {
            (certificate.next, certificate.use_from_ms) = (None, 0);
            certificate.waits_for.clear();
        }
        let key = seal(&vault, purpose, key.as_bytes())?;
        let settings = Some(settings.clone());
        let acme = Some(pb::AcmeRenewal { settings, key, issued, order_url, ..account.clone() });
        Ok(Some(pb::ServerCertificate { name: name.clone(), acme, by: by.clone(), ..certificate }))
    });
    let stored = stored.await?;
    tracing::info!(name, by, directory = settings.directory, "TLS certificate requested");
    Ok(reply(stored))
}

/// Returns the keys of the account. All certificates of a directory and binding share it, because many CAs accept a
/// binding only once.
fn account(
    context: &Context,
    vault: &Vault,
    settings: &pb::AcmeSettings,
    binding_key: &str,
) -> Result<pb::AcmeRenewal, Status> {
    let purpose = Purpose::AcmeAccount(&settings.directory);
    let mut account = pb::AcmeRenewal::default();
    if !settings.binding_id.is_empty() {
        let text = binding_key.trim().trim_end_matches('=').replace('+', "-").replace('/', "_");
        let key = BASE64_URL_SAFE_NO_PAD.decode(text).ok().filter(|key| !key.is_empty());
        let key = key.ok_or_else(|| {
            Status::invalid_argument("--eab-key-file: expected the CA's MAC key in base64url")
        })?;
        account.binding_key = seal(vault, purpose, &key)?;
    }
    let state = context.state();
    let is_same = |it: &pb::AcmeSettings| {
        it.directory == settings.directory && it.binding_id == settings.binding_id
    };
    let mut all = state.certificates.values().filter_map(|it| it.acme.as_ref());
    if let Some(known) = all.find(|acme| acme.settings.as_ref().is_some_and(is_same)) {
        account.account_key = known.account_key.clone();
        account.account_public_key = known.account_public_key.clone();
    } else {
        let key = generate()?;
        account.account_key = seal(vault, purpose, key.serialize_pem().as_bytes())?;
        account.account_public_key = Bytes::copy_from_slice(key.public_key_raw());
    }
    Ok(account)
}

pub(super) fn list(context: &Context) -> pb::CertificatesReply {
    reply(context.last_state().certificates.values().cloned())
}

pub(super) async fn remove(
    context: &Context,
    request: pb::RemoveCertificateRequest,
    by: &str,
) -> Result<pb::CertificatesReply, Status> {
    let pb::RemoveCertificateRequest { name, force } = request;
    let name = name.trim_end_matches('.').to_ascii_lowercase();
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
    Ok(reply([removed]))
}

/// Refuses to take the certificate `name` away from a host that may have TLSA records. `kept` are the hosts that keep it.
/// The others return to the files of each node, which the cluster cannot compare with the records.
async fn check_dropped_names(
    context: &Context,
    name: &str,
    kept: &[String],
    remedy: &str,
) -> Result<(), Status> {
    let active = context.newest_state().certificates.get(name).and_then(|it| it.active.clone());
    let mut dropped = active.map(|active| active.names).unwrap_or_default();
    dropped.retain(|host| !kept.contains(host));
    let questions = Vec::from_iter(dropped.iter().map(|host| context.hooks.has_tlsa(host)));
    let answers = join_all(questions).await;
    for (host, answer) in dropped.iter().zip(answers) {
        let found = match answer {
            Ok(false) => continue,
            Ok(true) => "it has TLSA records".to_owned(),
            Err(HookError::Refused(why)) => format!("it may have TLSA records ({why})"),
            Err(error) => return Err(error.into()),
        };
        return Err(Status::failed_precondition(format!(
            "{host} would lose the certificate of the cluster, but {found}, so mail from servers that use DANE \
             could stop: {remedy}"
        )));
    }
    Ok(())
}

fn vault(context: &Context) -> Result<Vault, Status> {
    context.state().require_level(CERTIFICATE_LEVEL).map_err(Status::failed_precondition)?;
    context.vault().map_err(Status::failed_precondition)
}

fn seal(vault: &Vault, purpose: Purpose<'_>, plain: &[u8]) -> Result<Bytes, Status> {
    vault.encrypt(purpose, plain).map(Bytes::from).map_err(Status::internal)
}

/// Explains why a key cannot sign the request for a certificate.
fn unusable_key(pem: &str) -> Status {
    if pem.trim_start().starts_with("-----BEGIN PRIVATE KEY") {
        return Status::invalid_argument(Unfit::UnsupportedKey.to_string());
    }
    Status::invalid_argument(
        "expected an unencrypted key in PKCS #8 form (BEGIN PRIVATE KEY): convert it with \
         `openssl pkey -in old.key -out new.key` and give that file with --key-file, or use --new-key",
    )
}

/// Makes a key of P-256.
fn generate() -> Result<KeyPair, Status> {
    crate::pki::generate_key()
        .map_err(|error| Status::internal(format!("cannot make a key: {error}")))
}

/// Returns the first name, and all names once in lower case.
fn checked_names(given: &[String]) -> Result<(String, Vec<String>), Status> {
    let Some(first) = given.first().filter(|_| given.len() <= NAMES_MAX) else {
        let why = format!("expected 1 to {NAMES_MAX} names, found {}", given.len());
        return Err(Status::invalid_argument(why));
    };
    let plain = |name: &str| name.trim_end_matches('.').to_ascii_lowercase();
    let mut names = Vec::new();
    for name in given.iter().map(|name| plain(name)) {
        if !matches!(ServerName::try_from(name.as_str()), Ok(ServerName::DnsName(_))) {
            return Err(Status::invalid_argument(format!(
                "expected a host name in ASCII without wildcards, such as mx.example.org, found {name:?}"
            )));
        }
        if !names.contains(&name) {
            names.push(name);
        }
    }
    Ok((plain(first), names))
}

fn checked_settings(settings: pb::AcmeSettings) -> Result<(String, pb::AcmeSettings), Status> {
    let (name, names) = checked_names(&settings.names)?;
    let directory = Url::parse(&settings.directory).map_err(|_| {
        Status::invalid_argument("--directory: expected the https:// URL of an ACME directory")
    })?;
    let (ca, max) = (settings.ca_pem.as_bytes(), limits::CA_PEM_BYTES_MAX);
    let has_certificate = matches!(CertificateDer::pem_slice_iter(ca).next(), Some(Ok(_)));
    if !ca.is_empty() && (ca.len() > max || !has_certificate) {
        let why = format!("--ca-file: expected certificates in PEM form, at most {max} bytes");
        return Err(Status::invalid_argument(why));
    }
    Ok((name, pb::AcmeSettings { names, directory: directory.to_string(), ..settings }))
}

fn reply(all: impl IntoIterator<Item = pb::ServerCertificate>) -> pb::CertificatesReply {
    let mut certificates = Vec::from_iter(all);
    for certificate in &mut certificates {
        keys(certificate).into_iter().for_each(|(_, key)| key.clear());
    }
    pb::CertificatesReply { certificates }
}
