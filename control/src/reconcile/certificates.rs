//! Keeps the certificates of this node up to date: renews its own in time, and follows a replacement of the CA. Every step
//! can be repeated, and all nodes can take it at any time: while a CA is replaced, peers trust both.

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

/// Runs until the control plane stops. `strangers` are operators whose credentials the control group does not know.
pub(crate) async fn run(context: Arc<Context>, mut strangers: mpsc::Receiver<Peer>) {
    let (stop, mut changes) = (context.stop.clone(), context.state.subscribe());
    let mut last = None;
    loop {
        let trouble = tend(&context).await.err().map(|error| error.to_string());
        if let Some(why) = trouble.as_ref().filter(|_| trouble != last) {
            tracing::warn!(why, "cannot update the certificates of this node, trying again");
        }
        last = trouble;
        // The senders live in `context`, so these only report changes.
        tokio::select! {
            () = stop.cancelled() => return,
            _ = changes.changed() => {}
            Some(stranger) = strangers.recv() => record(&context, &stranger).await,
            () = ticks::pause(INTERVAL) => {}
        }
    }
}

/// Takes the next step.
async fn tend(context: &Context) -> Result<(), PlaneError> {
    let (state, before) = (context.state(), context.identity());
    let mut identity = Identity::clone(&before);
    let newest = state.authorities.last();
    if let Some(newest) = newest {
        identity.ca = trusted(&state);
        if identity.ca_key.is_some() && signs_for(&identity)? != newest.name {
            let purpose = Purpose::CaKey(&newest.name);
            let key = context.vault().and_then(|it| it.decrypt_text(purpose, &newest.sealed_key));
            identity.ca_key = Some(key.map_err(PlaneError::Refused)?);
        }
    }
    // Several nodes may do this at the same time. The control group accepts one.
    if state.known()
        && state.path_secrets.is_empty()
        && before.ca_key.is_some()
        && let Err(why) = secrets::add_path_secret(context, MADE_ON_A_NODE.to_owned()).await
    {
        tracing::debug!(why = why.message(), "no SRS secret yet");
    }
    let ca = newest.map(|ca| ca.name.as_str());
    let due = |certificate: &str| pki::is_due(certificate, ca, context.now());
    // The CA is older than all certificates, so before it the clock is wrong.
    let clock_is_behind = pki::begins(&identity.ca).is_ok_and(|begins| context.now() < begins);
    if due(&identity.certificate)? && !clock_is_behind {
        let certificate = issue::renewed(context, &identity).await?;
        if due(&certificate)? {
            return Err(PlaneError::Peer(
                "the node that signs does not have the new CA yet".to_owned(),
            ));
        }
        identity.certificate = certificate;
    }
    if identity.ca != before.ca
        || identity.ca_key != before.ca_key
        || identity.certificate != before.certificate
    {
        install(context, identity, before).await?;
        tracing::info!("certificates of this node updated");
    }
    if let Some(newest) = newest
        && !state.adopted.contains(&context.node)
        && state.members.contains_key(&context.node)
    {
        let adopt = pb::AdoptAuthority { node: context.node, authority: newest.name.clone() };
        let adopted = context.command(Change::AdoptAuthority(adopt)).await;
        adopted.map_err(|error| PlaneError::Peer(error.to_string()))?;
    }
    Ok(())
}

/// Returns the content of `ca.pem`: the CA that signs, then the one that it replaces, and the link between them.
fn trusted(state: &State) -> String {
    match state.authorities.as_slice() {
        [old, new] => [&*new.certificate, &old.certificate, &new.link].concat(),
        all => all.iter().map(|ca| ca.certificate.as_str()).collect(),
    }
}

/// Returns the name of the CA whose key this node has.
fn signs_for(identity: &Identity) -> Result<String, pki::PkiError> {
    identity.authority()?.map_or(Ok(String::new()), |ca| pki::ca_name(ca.certificate()))
}

/// Stores the files first: after a crash, the node starts with them.
async fn install(
    context: &Context,
    new: Identity,
    before: Arc<Identity>,
) -> Result<(), PlaneError> {
    let (data, copy) = (context.options.data.clone(), new.clone());
    spawn_blocking(move || copy.replace(&before, &data)).await.map_err(io::Error::other)??;
    Ok(context.adopt(new)?)
}

/// Tells the control group about a credential that was made without it, so that operators can see and revoke it.
async fn record(context: &Context, stranger: &Peer) {
    let state = context.state();
    let credential = pb::Credential { by: MADE_ON_A_NODE.to_owned(), ..pki::credential(stranger) };
    let known = state.credentials.contains_key(&(credential.name.clone(), credential.created_ms));
    if known || state.require_level(CREDENTIAL_LEVEL).is_err() {
        return;
    }
    let add = pb::AddCredential { credential: Some(credential), at_ms: context.now().0 };
    if let Err(error) = context.command(Change::AddCredential(add)).await {
        tracing::debug!(%error, name = stranger.name, "cannot record a credential");
    }
}
