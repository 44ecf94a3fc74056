//! Keys that sign mail (DKIM), for operators and other nodes.

use std::sync::Arc;

use ppsw_base::levels::{SECRETS_LEVEL, SHORT_RSA_LEVEL};
use ppsw_mail::canonical;
use ppsw_proto::control::{self as pb, command::Change};
use tokio::task::spawn_blocking;
use tonic::Status;

use crate::{
    context::Context,
    secrets::{
        dkim::{self, NewKey},
        vault::Purpose,
    },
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
    if domain.len() > DOMAIN_BYTES_MAX || !domain.split('.').all(is_selector) {
        return Err(Status::invalid_argument(format!(
            "{domain:?} is not a domain: expected one such as example.org"
        )));
    }
    if !selector.is_empty() && !is_selector(&selector) {
        return Err(Status::invalid_argument(format!(
            "--selector {selector:?}: expected letters, digits and hyphens, such as s2026"
        )));
    }
    let vault = context.vault().map_err(Status::failed_precondition)?;
    let has_ed25519 = |key: &pb::DkimKey| {
        key.domain == domain && key.algorithm == dkim::ED25519 && key.retired_ms == 0
    };
    let ed25519 =
        ed25519 || (rotate && key.is_empty() && state.dkim_keys.values().any(has_ed25519));
    let made = spawn_blocking(move || make(&key, ed25519)).await;
    let made = made.map_err(|error| Status::internal(error.to_string()))?;
    let made = made.map_err(Status::invalid_argument)?;
    if made.iter().any(|key| dkim::short_rsa_bits(&key.value).is_some()) {
        state.require_level(SHORT_RSA_LEVEL).map_err(Status::failed_precondition)?;
    }
    let created_ms = context.now().0;
    let first = if selector.is_empty() { free(&state, &domain, created_ms) } else { selector };
    let mut keys = Vec::new();
    for NewKey { algorithm, private, value } in made {
        // Both belong to the same rotation, so their names show it.
        let selector = if keys.is_empty() { first.clone() } else { format!("{first}-{algorithm}") };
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
    tracing::info!(domain, by, selector = first, rotate, "DKIM key added");
    let command = pb::AddDkimKeys { keys: keys.clone(), rotate };
    context.command_and_wait(Change::AddDkimKeys(command)).await?;
    Ok(reply(keys))
}

fn make(pem: &str, ed25519: bool) -> Result<Vec<NewKey>, String> {
    let first = if pem.is_empty() { dkim::new_rsa() } else { dkim::import(pem) }?;
    let second = ed25519.then(dkim::new_ed25519).transpose()?;
    if second.is_some() && first.algorithm == dkim::ED25519 {
        return Err("the key is already an ed25519 key: omit --ed25519".to_owned());
    }
    Ok([Some(first), second].into_iter().flatten().collect())
}

/// Returns a selector that the domain does not use, made from the date.
fn free(state: &State, domain: &str, now_ms: u64) -> String {
    let day = jiff::Timestamp::from_millisecond(i64::try_from(now_ms).unwrap_or_default())
        .map(|now| now.strftime("%Y%m%d").to_string())
        .unwrap_or_default();
    let names = (1..).map(|number: u32| match number {
        1 => format!("ppsw{day}"),
        number => format!("ppsw{day}-{number}"),
    });
    let taken = |name: &String| state.dkim_keys.contains_key(&(domain.to_owned(), name.clone()));
    names.into_iter().find(|name| !taken(name)).unwrap_or_default()
}

pub(super) fn list(context: &Context) -> pb::DkimReply {
    reply(context.state().list_dkim_keys(context.now().0))
}

pub(super) async fn remove(
    context: &Context,
    request: pb::RemoveDkimRequest,
    by: &str,
) -> Result<pb::DkimReply, Status> {
    let (domain, selector) = (canonical(&request.domain).into_owned(), request.selector);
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
    Ok(reply(keys))
}

fn reply(mut keys: Vec<pb::DkimKey>) -> pb::DkimReply {
    keys.iter_mut().for_each(|key| key.sealed_key.clear());
    pb::DkimReply { keys }
}
