//! The secrets that all nodes need for mail: DKIM keys, and the secrets that sign return paths.
//!
//! The control group stores them encrypted, or *sealed*. Opening them takes the CA's key, so a node
//! without that key asks another one.
//!
//! A *path secret* signs return paths for SRS and BATV, so that forged ones can be recognised.

pub mod certificates;
pub mod grants;
pub(crate) mod vault;

use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use futures::FutureExt as _;
use ppsw_base::levels::SECRETS_LEVEL;
use ppsw_interface::dkim::SigningKey;
use ppsw_proto::control::{self as pb, command::Change};
use tonic::Status;
use zeroize::Zeroizing;

use crate::{context::Context, error::PlaneError, pki::issue, state::dkim::signs};
use vault::{Purpose, VaultError};

/// Length of a secret that signs return paths: that of its signature's hash function.
const PATH_SECRET_BYTES: usize = 32;

/// The secrets of mail that are in use.
#[derive(Debug)]
pub struct Secrets {
    pub signing_keys: Vec<SigningKey>,
    /// Secrets that sign return paths, with their numbers. The newest one comes last.
    pub path_secrets: Vec<(u32, Zeroizing<Vec<u8>>)>,
}

/// Returns the secrets that are in use.
///
/// # Errors
/// Why neither this node nor another one could decrypt them.
pub(crate) async fn current(context: &Context) -> Result<Secrets, PlaneError> {
    let state = context.state();
    let has_secrets = state.dkim_keys.values().any(signs) || !state.path_secrets.is_empty();
    let opened =
        if !has_secrets { pb::OpenSecretsReply::default() } else { open_anywhere(context).await? };

    let mut signing_keys = Vec::new();
    for key in opened.dkim_keys {
        let der = Zeroizing::new(key.private_key.to_vec());
        let key = SigningKey::new(key.domain, key.selector, &key.algorithm, &der);
        signing_keys.push(key.map_err(PlaneError::Peer)?);
    }
    let mut path_secrets = Vec::new();
    for pb::OpenPathSecret { number, secret } in opened.path_secrets {
        path_secrets.push((number, Zeroizing::new(secret.to_vec())));
    }
    Ok(Secrets { signing_keys, path_secrets })
}

/// Like [`open`], but asks another node if this one lacks the CA's key.
pub(crate) async fn open_anywhere(context: &Context) -> Result<pb::OpenSecretsReply, PlaneError> {
    if context.identity().ca_key.is_some() {
        return open(context).map_err(|error| PlaneError::Peer(error.to_string()));
    }
    let opened = issue::ask(context, |mut client| {
        async move { client.open_secrets(pb::OpenSecretsRequest {}).await }.boxed()
    });
    opened.await.map_err(|status| PlaneError::Peer(status.message().to_owned()))
}

/// Decrypts the secrets that are in use.
///
/// # Errors
/// If this node does not have the CA's key.
pub(crate) fn open(context: &Context) -> Result<pb::OpenSecretsReply, VaultError> {
    let state = context.state();
    let vault = context.vault()?;

    let mut dkim_keys = Vec::new();
    for key in state.dkim_keys.values().filter(|key| signs(key)) {
        let purpose = Purpose::DkimKey { domain: &key.domain, selector: &key.selector };
        let opened = vault.decrypt(purpose, &key.sealed_key)?;
        dkim_keys.push(pb::OpenDkimKey {
            domain: key.domain.clone(),
            selector: key.selector.clone(),
            algorithm: key.algorithm.clone(),
            private_key: opened.to_vec().into(),
        });
    }

    let mut path_secrets = Vec::new();
    for secret in state.path_secrets.iter() {
        let opened = vault.decrypt(Purpose::PathSecret(secret.number), &secret.sealed)?;
        path_secrets
            .push(pb::OpenPathSecret { number: secret.number, secret: opened.to_vec().into() });
    }

    let mut webhooks = Vec::new();
    for webhook in state.webhooks.values() {
        let opened = vault.decrypt(Purpose::Webhook(&webhook.application), &webhook.sealed)?;
        let application = webhook.application.clone();
        webhooks.push(pb::Webhook {
            application,
            sealed: opened.to_vec().into(),
            ..<_>::default()
        });
    }
    Ok(pb::OpenSecretsReply { dkim_keys, path_secrets, webhooks })
}

/// Adds a secret that signs return paths from now on.
///
/// # Errors
/// Why it was not added.
pub(crate) async fn add_path_secret(
    context: &Context,
    by: String,
) -> Result<pb::PathSecret, Status> {
    let state = context.state();
    state.require_level(SECRETS_LEVEL).map_err(Status::failed_precondition)?;

    let number = state.path_secrets.last().map_or(1, |last| last.number + 1);
    let mut secret = Zeroizing::new([0; PATH_SECRET_BYTES]);
    let random = SystemRandom::new().fill(&mut *secret);
    random.map_err(|_| Status::internal("the system has no random bytes"))?;
    let vault = context.vault().map_err(Status::failed_precondition)?;
    let sealed = vault.encrypt(Purpose::PathSecret(number), &*secret).map_err(Status::internal)?;

    let secret = pb::PathSecret { number, sealed: sealed.into(), by, created_ms: context.now().0 };
    let command = pb::AddPathSecret { secret: Some(secret.clone()) };
    context.command_and_wait(Change::AddPathSecret(command)).await?;
    Ok(secret)
}
