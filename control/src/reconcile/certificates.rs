//! Background task that renews this node's certificate, and follows a replacement of the CA.
//!
//! Every step can be repeated. The nodes need no coordination, because they trust both CAs while
//! one replaces the other.

use std::{io, sync::Arc, time::Duration};

use ppsw_base::levels::CREDENTIAL_LEVEL;
use ppsw_proto::control::{self as pb, command::Change};
use ppsw_spool::ticks;
use tokio::{sync::mpsc, task::spawn_blocking};

use crate::{
    context::Context,
    error::PlaneError,
    identity::Identity,
    pki::{self, Peer, issue},
    secrets::{self, vault::Purpose},
    state::{MADE_ON_A_NODE, State},
};

/// How often the certificates are checked, if nothing changes in the cluster.
const INTERVAL: Duration = Duration::from_secs(10);

/// Runs until the control plane stops. `unknown_operators` yields the callers whose credentials the
/// control group has not recorded.
pub(crate) async fn run(context: Arc<Context>, mut unknown_operators: mpsc::Receiver<Peer>) {
    let stop = context.stop.clone();
    let mut changes = context.state.subscribe();
    let mut last_error = None;
    loop {
        let error = update(&context).await.err().map(|error| error.to_string());
        if error != last_error
            && let Some(why) = &error
        {
            tracing::warn!(why, "cannot update the certificates of this node, trying again");
        }
        last_error = error;

        // The senders live in `context`, so neither channel can close while this task runs.
        tokio::select! {
            () = stop.cancelled() => return,
            _ = changes.changed() => {}
            Some(operator) = unknown_operators.recv() => record_credential(&context, &operator).await,
            () = ticks::pause(INTERVAL) => {}
        }
    }
}

/// Brings the trusted CAs, the CA's key and this node's certificate up to date.
async fn update(context: &Context) -> Result<(), PlaneError> {
    let state = context.state();
    let old_identity = context.identity();
    let mut identity = Identity::clone(&old_identity);

    // `authorities` is empty until the first CA is replaced. After that, trust the CAs in it. A
    // node that can sign also switches to the key of the newest one.
    let newest_ca = state.authorities.last();
    if let Some(newest_ca) = newest_ca {
        identity.ca = trusted_cas_pem(&state);
        if identity.ca_key.is_some() && signing_ca_name(&identity)? != newest_ca.name {
            let purpose = Purpose::CaKey(&newest_ca.name);
            identity.ca_key = Some(context.vault()?.decrypt_text(purpose, &newest_ca.sealed_key)?);
        }
    }

    // A new cluster needs its first SRS secret. If several nodes add one, only one is accepted.
    if state.known()
        && state.path_secrets.is_empty()
        && old_identity.ca_key.is_some()
        && let Err(why) = secrets::add_path_secret(context, MADE_ON_A_NODE.to_owned()).await
    {
        tracing::debug!(why = why.message(), "no SRS secret yet");
    }

    renew_if_due(context, &mut identity, newest_ca.map(|ca| ca.name.as_str())).await?;
    if identity.ca != old_identity.ca
        || identity.ca_key != old_identity.ca_key
        || identity.certificate != old_identity.certificate
    {
        install(context, identity, old_identity).await?;
        tracing::info!("certificates of this node updated");
    }

    // Tell the control group that this node now has a certificate from the newest CA.
    if let Some(newest_ca) = newest_ca
        && !state.adopted.contains(&context.node)
        && state.members.contains_key(&context.node)
    {
        let adopt = pb::AdoptAuthority { node: context.node, authority: newest_ca.name.clone() };
        let adopted = context.command(Change::AdoptAuthority(adopt)).await;
        adopted.map_err(|error| PlaneError::Peer(error.to_string()))?;
    }
    Ok(())
}

/// Replaces the certificate in `identity` if it expires soon, or is not from the CA named `ca`.
async fn renew_if_due(
    context: &Context,
    identity: &mut Identity,
    ca: Option<&str>,
) -> Result<(), PlaneError> {
    // The CA is older than all certificates, so a time before its start must be wrong.
    let clock_is_behind = pki::begins(&identity.ca).is_ok_and(|begins| context.now() < begins);
    if !pki::is_due(&identity.certificate, ca, context.now())? || clock_is_behind {
        return Ok(());
    }

    let certificate = issue::renewed(context, identity).await?;
    if pki::is_due(&certificate, ca, context.now())? {
        return Err(PlaneError::Peer(
            "the node that signs does not have the new CA yet".to_owned(),
        ));
    }
    identity.certificate = certificate;
    Ok(())
}

/// Returns the content of `ca.pem`. During a replacement, that is the new CA, the old CA, and the
/// link between them.
fn trusted_cas_pem(state: &State) -> String {
    match state.authorities.as_slice() {
        [old, new] => [&*new.certificate, &old.certificate, &new.link].concat(),
        all => all.iter().map(|ca| ca.certificate.as_str()).collect(),
    }
}

/// Returns the name of the CA whose key this node has, or an empty string if it has no such key.
fn signing_ca_name(identity: &Identity) -> Result<String, pki::PkiError> {
    identity.authority()?.map_or(Ok(String::new()), |ca| pki::ca_name(ca.certificate()))
}

/// Switches to a new identity. Its files are stored first, so that it survives a crash.
async fn install(
    context: &Context,
    new: Identity,
    old_identity: Arc<Identity>,
) -> Result<(), PlaneError> {
    let data = context.options.data.clone();
    let copy = new.clone();
    spawn_blocking(move || copy.replace(&old_identity, &data))
        .await
        .map_err(io::Error::other)??;
    Ok(context.adopt(new)?)
}

/// Records a credential that was made without the control group, so that operators can see it and
/// revoke it.
async fn record_credential(context: &Context, operator: &Peer) {
    let state = context.state();
    let credential = pb::Credential { by: MADE_ON_A_NODE.to_owned(), ..pki::credential(operator) };
    let is_recorded =
        state.credentials.contains_key(&(credential.name.clone(), credential.created_ms));
    if is_recorded || state.require_level(CREDENTIAL_LEVEL).is_err() {
        return;
    }
    let add = pb::AddCredential { credential: Some(credential), at_ms: context.now().0 };
    if let Err(error) = context.command(Change::AddCredential(add)).await {
        tracing::debug!(%error, name = operator.name, "cannot record a credential");
    }
}
