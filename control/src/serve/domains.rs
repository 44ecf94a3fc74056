//! Serves `ppswctl domains`: lists the managed domains, and sets where their aliases are fetched.

use ppsw_interface::https::Password;
use ppsw_mail::canonical;
use ppsw_proto::control::{self as pb, command::Change};
use tonic::Status;

use crate::{context::Context, https, secrets::vault::Purpose, state::Refusal};

/// Lists all domains, or only one.
pub(super) fn list(
    context: &Context,
    request: &pb::ListDomainsRequest,
) -> Result<pb::ListDomainsReply, Status> {
    let domain = canonical(&request.domain);
    let domains = context.parts.domains.list(&domain)?;
    if domains.is_empty() && !request.domain.is_empty() {
        return Err(Status::not_found(format!(
            "there is no managed domain {}: `ppswctl domains list` shows all",
            request.domain
        )));
    }
    Ok(pb::ListDomainsReply { domains })
}

/// Has the aliases of a domain fetched from a URL from now on. This replaces an earlier URL.
pub(super) async fn set(
    context: &Context,
    mut request: pb::SetHttpsRequest,
    by: String,
) -> Result<pb::SetHttpsReply, Status> {
    let password = Password::new(std::mem::take(&mut request.password));
    request.domain = canonical(&request.domain).into_owned();
    let url = https::check(&request)?;
    https::check_password(&password)?;
    let state = context.state();
    if !state.versions.any() {
        // Fetched aliases change the active version, so there must be one.
        return Err(Status::failed_precondition(Refusal::NothingPushed));
    }

    let vault = context.vault().map_err(Status::failed_precondition)?;
    let sealed = vault.encrypt(Purpose::Password(&request.domain), password.expose().as_bytes());
    let sealed = sealed.map_err(Status::internal)?;

    let pb::SetHttpsRequest { domain, user, ca_pem, .. } = request;
    let replaced = state.https_domains.contains_key(&domain);
    tracing::info!(domain, %url, user, by, "aliases of a domain are fetched from now on");
    let set = pb::SetHttpsDomain {
        domain,
        url: url.to_string(),
        user,
        sealed_password: sealed.into(),
        ca_pem,
        by,
        at_ms: context.now().0,
    };
    context.command_and_wait(Change::SetHttpsDomain(set)).await?;
    Ok(pb::SetHttpsReply { replaced })
}

/// Stops fetching a domain. Its aliases stay active.
pub(super) async fn unset(context: &Context, domain: String, by: &str) -> Result<(), Status> {
    let domain = canonical(&domain).into_owned();
    tracing::info!(domain, by, "aliases of a domain are no longer fetched");
    context.command_and_wait(Change::UnsetHttpsDomain(pb::UnsetHttpsDomain { domain })).await?;
    Ok(())
}
