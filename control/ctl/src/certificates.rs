//! `certificates set|order|list|remove`: manages the TLS certificates that nodes show to clients.
//!
//! A new certificate is first stored as `next`. The leader of the control group makes it the
//! `active` one when it is valid and the published TLSA records accept it. Until then, the leader
//! gives the reason for the delay in `waits_for`.

use std::{fmt, time::Duration};

use data_encoding::HEXLOWER;
use ppsw_base::{Clock as _, SystemClock, units::millis};
use ppsw_control::{
    report::Time,
    state::certificates::{names, order_ms, waiting as describe_wait},
};
use ppsw_proto::control::{
    AcmeSettings, IssuedCertificate, ListCertificatesRequest, OrderCertificateRequest,
    RemoveCertificateRequest, ServerCertificate, SetCertificateRequest,
};
use serde::Serialize;
use tokio::time::sleep;

use crate::{
    Failure,
    address::{Admin, read, read_optional, read_pem},
    age::rfc3339,
    args::{CertificateOrder, CertificatesCommand, Challenge},
    non_empty,
};

/// The interval for polling whether the leader has checked a new certificate.
const POLL_PERIOD: Duration = Duration::from_millis(250);

/// After this many polls, the certificate is shown as waiting.
const POLLS_MAX: usize = 120;

pub(crate) async fn run(
    admin: &mut Admin,
    command: CertificatesCommand,
    as_json: bool,
) -> Result<(), Failure> {
    let layout = match command {
        CertificatesCommand::Remove { .. } => Layout::RemovalNotice,
        _ => Layout::Details,
    };
    let certificates = match command {
        CertificatesCommand::Set { names, cert_file, key_file, force } => {
            let chain = read_pem(&cert_file)?;
            let key = read_pem(&key_file)?;
            let request = SetCertificateRequest { names, chain, key, force };
            let stored = admin.set_certificate(request).await?.into_inner().certificates;
            wait_until_checked(admin, stored).await?
        }
        CertificatesCommand::Order(order) => place_order(admin, *order).await?,
        CertificatesCommand::List => list(admin).await?,
        CertificatesCommand::Remove { name, force } => {
            let removed =
                admin.remove_certificate(RemoveCertificateRequest { name, force }).await?;
            removed.into_inner().certificates
        }
    };
    let report = Certificates { all: certificates.iter().map(Certificate::new).collect(), layout };
    crate::print(&report, as_json);
    Ok(())
}

/// Tells the cluster to obtain a certificate by ACME, without waiting for the CA.
async fn place_order(
    admin: &mut Admin,
    order: CertificateOrder,
) -> Result<Vec<ServerCertificate>, Failure> {
    let wants_dns = order.challenge == Challenge::Dns;
    let stored = admin.order_certificate(order_request(order)?).await?.into_inner().certificates;

    // An older node ignores `dns_challenge`, so check that the setting was stored.
    if wants_dns && !stored.iter().any(uses_dns_challenge) {
        let why = "this node does not know dns-01, and orders with http-01: update all nodes, and repeat the command";
        return Err(Failure::Usage(why.to_owned()));
    }
    Ok(stored)
}

fn uses_dns_challenge(certificate: &ServerCertificate) -> bool {
    let Some(acme) = &certificate.acme else { return false };
    acme.settings.as_ref().is_some_and(|settings| settings.dns_challenge)
}

async fn list(admin: &mut Admin) -> Result<Vec<ServerCertificate>, Failure> {
    Ok(admin.list_certificates(ListCertificatesRequest {}).await?.into_inner().certificates)
}

/// Waits until the leader has activated the stored certificate, or has said why it cannot.
async fn wait_until_checked(
    admin: &mut Admin,
    mut stored: Vec<ServerCertificate>,
) -> Result<Vec<ServerCertificate>, Failure> {
    for _ in 0..POLLS_MAX {
        let unchecked = stored
            .iter()
            .find(|certificate| certificate.next.is_some() && certificate.waits_for.is_empty());
        let Some(unchecked) = unchecked else { break };
        let name = unchecked.name.clone();

        sleep(POLL_PERIOD).await;
        stored = list(admin).await?;
        stored.retain(|certificate| certificate.name == name);
    }
    Ok(stored)
}

fn order_request(order: CertificateOrder) -> Result<OrderCertificateRequest, Failure> {
    if !order.agree_tos {
        return Err(Failure::Usage("read the CA's terms, and add --agree-tos".to_owned()));
    }

    let settings = AcmeSettings {
        names: order.names,
        directory: order.directory,
        contact: order.contact.unwrap_or_default(),
        ca_pem: read_optional(order.ca_file, read_pem)?,
        binding_id: order.eab_id.unwrap_or_default(),
        renew_before_ms: millis(order.renew_before.unwrap_or_default()),
        dns_challenge: order.challenge == Challenge::Dns,
    };
    Ok(OrderCertificateRequest {
        settings: Some(settings),
        binding_key: read_optional(order.eab_key_file, read)?,
        key: read_optional(order.key_file, read_pem)?,
        new_key: order.new_key,
    })
}

/// Formats a time, where 0 stands for "now".
fn format_time(unix_ms: u64) -> String {
    rfc3339(unix_ms).as_str().unwrap_or("now").to_owned()
}

fn state_name(certificate: &ServerCertificate) -> &'static str {
    let now_ms = SystemClock.now().0;
    match (&certificate.active, &certificate.acme) {
        (Some(active), _) if active.expires_ms <= now_ms => "expired",
        (_, Some(acme)) if !acme.error.is_empty() => "failed",
        _ if certificate.next.is_some() => "waiting",
        // `attempts` counts the orders that were begun since the last success.
        (_, Some(acme)) if !acme.issued || acme.attempts > 0 => "ordering",
        _ => "active",
    }
}

/// Returns the host names of a certificate in their original order, without duplicates.
fn all_names(certificate: &ServerCertificate) -> Vec<&str> {
    let mut all = Vec::new();
    for name in names(certificate) {
        if !all.contains(&name.as_str()) {
            all.push(name.as_str());
        }
    }
    all
}

/// Returns the content of the TLSA record for the key of a certificate. `3 1 1` stands for the
/// SHA-256 hash of the server's own public key.
fn tlsa(issued: &IssuedCertificate) -> String {
    format!("3 1 1 {}", HEXLOWER.encode(&issued.key_sha256))
}

/// How the text output presents certificates.
enum Layout {
    Details,
    /// One line says that the certificate has been removed.
    RemovalNotice,
}

#[derive(Serialize)]
#[serde(transparent)]
struct Certificates<'a> {
    all: Vec<Certificate<'a>>,
    #[serde(skip)]
    layout: Layout,
}

impl fmt::Display for Certificates<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.layout {
            Layout::Details if self.all.is_empty() => {
                writeln!(f, "no certificates: `ppswctl certificates order` or `set` adds one")?;
            }
            Layout::Details => {
                for certificate in &self.all {
                    write!(f, "{certificate}")?;
                }
            }
            Layout::RemovalNotice => {
                for certificate in &self.all {
                    writeln!(f, "removed the certificate of {}", certificate.name)?;
                }
            }
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Certificate<'a> {
    name: &'a str,
    names: Vec<&'a str>,
    state: &'static str,
    expires: Option<Time>,
    tlsa: Option<String>,
    next_tlsa: Option<String>,
    waits_for: Option<&'a str>,
    /// The URL of the ACME directory, if the cluster renews the certificate.
    directory: Option<&'a str>,
    next_order: Option<Time>,
    error: Option<&'a str>,
    by: &'a str,
    #[serde(skip)]
    stored: &'a ServerCertificate,
}

impl<'a> Certificate<'a> {
    fn new(stored: &'a ServerCertificate) -> Self {
        let active = stored.active.as_ref();
        let acme = stored.acme.as_ref();
        let now_ms = SystemClock.now().0;
        Self {
            name: &stored.name,
            names: all_names(stored),
            state: state_name(stored),
            expires: active.map(|active| Time(active.expires_ms)),
            tlsa: active.map(tlsa),
            next_tlsa: stored.next.as_ref().map(tlsa),
            waits_for: non_empty(&stored.waits_for),
            directory: acme
                .and_then(|acme| acme.settings.as_ref())
                .map(|settings| settings.directory.as_str()),
            next_order: order_ms(stored).map(|ms| Time(ms.max(now_ms))),
            error: acme.and_then(|acme| non_empty(&acme.error)),
            by: &stored.by,
            stored,
        }
    }
}

impl fmt::Display for Certificate<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}: {}", self.names.join(", "), self.state)?;
        for (label, issued) in [("in use", &self.stored.active), ("next", &self.stored.next)] {
            if let Some(issued) = issued {
                writeln!(
                    f,
                    "  {label}: expires {}, TLSA {}",
                    format_time(issued.expires_ms),
                    tlsa(issued)
                )?;
            }
        }
        if self.waits_for.is_some() {
            writeln!(f, "  {}", describe_wait(self.stored, SystemClock.now().0))?;
        }
        if let Some(order) = order_ms(self.stored) {
            writeln!(
                f,
                "  next order: {}, from {}",
                format_time(order),
                self.directory.unwrap_or_default()
            )?;
            if let Some(error) = self.error {
                writeln!(f, "  error: {error}")?;
            }
        }
        Ok(())
    }
}
