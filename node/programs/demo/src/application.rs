//! The example application of `--traffic`. Its webhook runs in this process, and prints each event.

use std::sync::Arc;

use axum::{Router, routing::post};
use ppsw_proto::control::{self as pb, change_application_request::Verb};
use ppsw_status::ProxyHeader;
use ppsw_sys::Failure;
use rustls::{
    ServerConfig,
    crypto::aws_lc_rs::default_provider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::{
    accounts, files, listen,
    operator::Operator,
    plan::Plan,
    screen,
    site::{EXTERNAL_ADDRESS, is_plain},
};

const NAME: &str = "shop";
const FILE: &str = "application.json";
const FILE_BYTES_MAX: u64 = 4 << 10;

/// The content of `application.json`.
#[derive(Serialize, Deserialize)]
struct Example {
    url: String,
    sender: String,
    key: String,
    signing_secret: String,
}

/// Starts the webhook, which runs in `tasks`, and creates the application unless the cluster is
/// resumed. Returns the instructions for the screen.
pub(super) async fn start(plan: &Plan, tasks: &mut JoinSet<()>) -> Result<String, Failure> {
    let ca_pem = serve_webhook(plan, tasks).await?;
    let stored = files::read_text(&plan.path(FILE), FILE_BYTES_MAX).ok();
    let known: Option<Example> = stored.map(|text| serde_json::from_str(&text)).transpose()?;
    let domain = plan.site.as_ref().map_or("hermes.cam.ac.uk", |site| &site.domain);
    let sender = format!("postmaster@{domain}");
    if !is_plain(&sender) {
        return Err("its sender would not be safe in a command".into());
    }

    let mut request = pb::ChangeApplicationRequest {
        name: NAME.to_owned(),
        verb: Verb::Set.into(),
        webhook_ca_pem: Some(ca_pem),
        ..<_>::default()
    };
    if known.is_none() {
        request.verb = Verb::Add.into();
        request.senders = vec![sender.clone()];
        request.recipients_per_hour = Some(1_000);
        request.webhook = Some(format!("https://{}/events", plan.webhook()));
    }
    let operator = Operator::connect(plan.control(1), &plan.path("admin")).await?;
    let pb::ChangeApplicationReply { key, signing_secret, .. } =
        operator.change_application(request).await?;
    let url = format!("http://{}/api", plan.http(1));
    let example = known.unwrap_or(Example { url, sender, key, signing_secret });
    files::write_secret(&plan.path(FILE), &serde_json::to_vec_pretty(&example)?)?;

    let Example { url, sender, key, .. } = example;
    let recipient = if plan.site.is_some() { EXTERNAL_ADDRESS } else { "you@example.org" };
    Ok(format!(
        r#"Send a message by HTTP as the application {NAME}. Its event then appears here:
    curl {url}/emails -H 'Authorization: Bearer {key}' -d '{{"from": "{sender}", "to": "{recipient}", "subject": "Your order", "text": "It works."}}'

"#
    ))
}

/// Returns the certificate of a new CA, which has signed that of the webhook.
async fn serve_webhook(plan: &Plan, tasks: &mut JoinSet<()>) -> Result<String, Failure> {
    let address = plan.webhook();
    let authority = accounts::create_authority()?;
    let (certificate, key) = accounts::signed_certificate(&address.ip().to_string(), &authority)?;
    let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes())?];
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())?;
    let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;
    let acceptor = TlsAcceptor::from(Arc::new(config));

    let listener = listen::tcp(address, "the webhook").await?;
    let print = |json: String| async move {
        screen::line(&format!("event: {}", json.replace(char::is_control, " ")));
    };
    let router = Router::new().route("/events", post(print));
    let tls: ppsw_status::Tls = Arc::new(move || Some(acceptor.clone()));
    tasks.spawn(ppsw_status::serve_socket(listener, ProxyHeader::Never, Some(tls), router));
    Ok(authority.pem())
}
