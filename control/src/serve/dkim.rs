//! Keys that sign mail (DKIM), for operators and other nodes.

use std::sync::Arc;

use ppsw_base::levels::{SECRETS_LEVEL, SHORT_RSA_LEVEL};
use ppsw_interface::dkim::{self, KeyError, NewKey};
use ppsw_mail::canonical;
use ppsw_proto::control::{self as pb, command::Change};
use tokio::task::spawn_blocking;
use tonic::Status;

use crate::{
    context::Context,
    secrets::vault::Purpose,
    state::{State, dkim::is_selector},
};

/// Longest domain whose records have valid names together with a selector.
const DOMAIN_BYTES_MAX: usize = 140;

/// Creates or imports keys. They sign as soon as the DNS has their records.
pub(super) async fn add(
    context: &Arc<Context>,
    request: pb::AddDkimRequest,
    by: String,
) -> Result<pb::DkimReply, Status> {
    let pb::AddDkimRequest { domain, selector, ed25519, key, rotate } = request;
    let state = context.state();
    state.require_level(SECRETS_LEVEL).map_err(Status::failed_precondition)?;
    let domain = canonical(&domain).into_owned();
    check_names(&domain, &selector)?;

    let vault = context.vault().map_err(Status::failed_precondition)?;
    // A rotation also replaces the domain's Ed25519 key, if it has one.
    let ed25519 = ed25519 || (rotate && key.is_empty() && has_ed25519(&state, &domain));
    let new_keys = make_keys_in_background(key, ed25519).await?;
    if new_keys.iter().any(|key| dkim::short_rsa_bits(&key.value).is_some()) {
        state.require_level(SHORT_RSA_LEVEL).map_err(Status::failed_precondition)?;
    }

    let created_ms = context.now().0;
    let first_selector =
        if selector.is_empty() { unused_selector(&state, &domain, created_ms) } else { selector };
    let mut keys = Vec::new();
    for NewKey { algorithm, private, value } in new_keys {
        // The second selector is derived from the first, to show that the keys belong together.
        let selector = if keys.is_empty() {
            first_selector.clone()
        } else {
            format!("{first_selector}-{algorithm}")
        };
        let purpose = Purpose::DkimKey { domain: &domain, selector: &selector };
        let sealed = vault.encrypt(purpose, &private).map_err(Status::internal)?;
        keys.push(pb::DkimKey {
            domain: domain.clone(),
            selector,
            algorithm: algorithm.to_owned(),
            value,
            sealed_key: sealed.into(),
            by: by.clone(),
            created_ms,
            ..pb::DkimKey::default()
        });
    }

    tracing::info!(domain, by, selector = first_selector, rotate, "DKIM key added");
    let command = pb::AddDkimKeys { keys: keys.clone(), rotate };
    context.command_and_wait(Change::AddDkimKeys(command)).await?;
    Ok(reply_without_private_keys(keys))
}

/// Checks that the names can be used in the DNS. An empty selector is chosen later.
fn check_names(domain: &str, selector: &str) -> Result<(), Status> {
    if domain.len() > DOMAIN_BYTES_MAX || !domain.split('.').all(is_selector) {
        return Err(Status::invalid_argument(format!(
            "{domain:?} is not a domain: expected one such as example.org"
        )));
    }
    if !selector.is_empty() && !is_selector(selector) {
        return Err(Status::invalid_argument(format!(
            "--selector {selector:?}: expected letters, digits and hyphens, such as s2026"
        )));
    }
    Ok(())
}

fn has_ed25519(state: &State, domain: &str) -> bool {
    let mut keys = state.dkim_keys.values();
    keys.any(|key| key.domain == domain && key.algorithm == dkim::ED25519 && key.retired_ms == 0)
}

/// Runs [`make_keys`] on a blocking thread, because making an RSA key is slow.
async fn make_keys_in_background(pem: String, ed25519: bool) -> Result<Vec<NewKey>, Status> {
    match spawn_blocking(move || make_keys(&pem, ed25519)).await {
        Ok(Ok(keys)) => Ok(keys),
        Ok(Err(key_error)) => Err(Status::invalid_argument(key_error.to_string())),
        Err(task_error) => Err(Status::internal(task_error.to_string())),
    }
}

/// Imports the key in `pem`, or makes an RSA key if that is empty. `ed25519` adds a second key.
fn make_keys(pem: &str, ed25519: bool) -> Result<Vec<NewKey>, KeyError> {
    let first = if pem.is_empty() { dkim::new_rsa() } else { dkim::import(pem) }?;
    if !ed25519 {
        return Ok(vec![first]);
    }
    let second = dkim::new_ed25519()?;
    if first.algorithm == dkim::ED25519 {
        return Err(KeyError::AlreadyEd25519);
    }
    Ok(vec![first, second])
}

/// Returns a selector that the domain does not use, made from the date.
fn unused_selector(state: &State, domain: &str, now_ms: u64) -> String {
    let day = jiff::Timestamp::from_millisecond(i64::try_from(now_ms).unwrap_or_default())
        .map(|now| now.strftime("%Y%m%d").to_string())
        .unwrap_or_default();

    let mut selector = format!("ppsw{day}");
    let mut number = 1;
    while state.dkim_keys.contains_key(&(domain.to_owned(), selector.clone())) {
        number += 1;
        selector = format!("ppsw{day}-{number}");
    }
    selector
}

pub(super) fn list(context: &Context) -> pb::DkimReply {
    reply_without_private_keys(context.state().list_dkim_keys(context.now().0))
}

pub(super) async fn remove(
    context: &Context,
    request: pb::RemoveDkimRequest,
    by: &str,
) -> Result<pb::DkimReply, Status> {
    let domain = canonical(&request.domain).into_owned();
    let selector = request.selector;
    let mut keys = context.state().list_dkim_keys(context.now().0);
    keys.retain(|key| key.domain == domain && (selector.is_empty() || key.selector == selector));
    if keys.is_empty() {
        return Err(Status::not_found(format!(
            "{domain} has no such key: `ppswctl dkim list` shows all"
        )));
    }
    tracing::info!(domain, by, selector, "DKIM keys removed");
    let command = pb::RemoveDkimKeys { domain, selector };
    context.command_and_wait(Change::RemoveDkimKeys(command)).await?;
    Ok(reply_without_private_keys(keys))
}

/// Lists keys for an operator, without their private halves.
fn reply_without_private_keys(mut keys: Vec<pb::DkimKey>) -> pb::DkimReply {
    for key in &mut keys {
        key.sealed_key.clear();
    }
    pb::DkimReply { keys }
}
