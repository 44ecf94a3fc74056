//! Handles the requests of administrators to create and revoke credentials, and to replace the CA.
//!
//! Replacing the CA takes two steps: [`rotate_ca`] adds a new one, and [`retire_ca`] ends the trust
//! in the old one.

use std::time::Duration;

use ppsw_base::{NodeId, levels::CREDENTIAL_LEVEL};
use ppsw_proto::control::{self as pb, command::Change, kept_credential::Reason};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::{
    context::Context,
    credential::{self, LIFETIME},
    pki::{self, Role, issue},
    secrets::vault::{Purpose, Vault},
};

/// Time for the node that signs to install a new CA.
const NEW_CA_TIMEOUT: Duration = Duration::from_secs(5);
const NEW_CA_RETRY: Duration = Duration::from_millis(100);

/// Signs a certificate for a new credential. Its key stays with the operator.
pub(super) async fn create(
    context: &Context,
    by: String,
    request: pb::CreateCredentialRequest,
) -> Result<pb::CreateCredentialReply, Status> {
    let pb::CreateCredentialRequest { name, role, lifetime_ms, csr } = request;
    let role = Role::parse_operator(&role).map_err(Status::invalid_argument)?;
    let lifetime = if lifetime_ms == 0 { LIFETIME } else { Duration::from_millis(lifetime_ms) };
    credential::check(&name, lifetime)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    // This only validates the signing request. The hash is not needed.
    pki::request_key_hash(&csr).map_err(|error| Status::invalid_argument(error.to_string()))?;

    let state = context.state();
    state.require_level(CREDENTIAL_LEVEL.max(role.level())).map_err(Status::failed_precondition)?;
    let revoked_at_ms = state.revoked_at(&name);
    let wanted = credential::wanted(&name, role, context.now(), lifetime, revoked_at_ms);
    let request = pb::SignRequest { node: 0, csr, credential: Some(wanted) };
    let (certificate, credential) = sign_with_newest_ca(context, request).await?;

    let credential = pb::Credential { by: by.clone(), ..credential };
    let add = pb::AddCredential { credential: Some(credential.clone()), at_ms: context.now().0 };
    context.command_and_wait(Change::AddCredential(add)).await?;
    let credential = pb::Credential { state: "valid".to_owned(), ..credential };
    tracing::info!(name, role = role.as_str(), by, "credential created");
    let ca = context.identity().ca.clone();
    Ok(pb::CreateCredentialReply { credential: Some(credential), certificate, ca })
}

/// Has a request signed, and returns the certificate and its description.
///
/// Retries until the issuer is the newest CA. Just after `ca rotate`, a node still signs with the
/// old CA, and `ca retire` would lock out the owner of such a credential.
async fn sign_with_newest_ca(
    context: &Context,
    request: pb::SignRequest,
) -> Result<(String, pb::Credential), Status> {
    let deadline = Instant::now() + NEW_CA_TIMEOUT;
    while Instant::now() < deadline {
        let signed = issue::anywhere(context, request.clone()).await?;
        let peer = pki::peer_pem(&signed.certificate);
        let peer = peer.map_err(internal)?;
        let credential = pki::credential(&peer);
        let state = context.state();
        if state.authorities.last().is_none_or(|ca| ca.name == credential.authority) {
            return Ok((signed.certificate, credential));
        }
        sleep(NEW_CA_RETRY).await;
    }
    Err(Status::unavailable(
        "the node that signs does not have the new CA yet: try again in a few seconds, and see its log if that fails",
    ))
}

pub(super) async fn revoke(
    context: &Context,
    by: String,
    request: pb::RevokeCredentialRequest,
) -> Result<pb::RevokeCredentialReply, Status> {
    let pb::RevokeCredentialRequest { name, force } = request;
    context.state().require_level(CREDENTIAL_LEVEL).map_err(Status::failed_precondition)?;
    tracing::warn!(name, by, force, "revocation of a credential requested");
    let revoke = pb::RevokeCredential { name, by, at_ms: context.now().0, force };
    context.command_and_wait(Change::RevokeCredential(revoke)).await?;
    Ok(pb::RevokeCredentialReply { admin_warning: admin_warning(context) })
}

/// The fate of the credentials on the machine of a node that is being removed.
#[derive(Default)]
pub(super) struct OfMachine {
    pub(super) revoked: Vec<String>,
    pub(super) kept: Vec<pb::KeptCredential>,
}

/// Revokes the credentials that belong to a node's machine, except that of the caller `by` and the
/// last administrator's. A machine that stays under a new number keeps them all.
pub(super) async fn revoke_those_of_machine(
    context: &Context,
    by: &str,
    node: NodeId,
) -> OfMachine {
    let state = context.state();
    let now_ms = context.now().0;
    let listed = state.list_credentials(now_ms);
    let mut fate = OfMachine::default();
    let successor = state.successor_on_machine(node);
    for name in state.credentials_of_machine(node) {
        if let Some(successor) = successor {
            let why = format!(
                "node {successor} has the same name and address, and may still use it. If that is \
                 another machine, run `ppswctl credentials revoke --force {name}`"
            );
            fate.kept.push(kept(name, Reason::Failed, why));
            continue;
        }
        if name == by {
            fate.kept.push(kept(name, Reason::InUse, String::new()));
            continue;
        }
        // Only force revokes a credential that was never used, but it would also end the last one.
        let force = listed.iter().all(|credential| credential.name != name);
        let request = pb::RevokeCredentialRequest { name: name.clone(), force };
        match revoke(context, by.to_owned(), request).await {
            Ok(_) => fate.revoked.push(name),
            Err(status) => fate.kept.push(kept(name, Reason::Failed, status.message().to_owned())),
        }
    }
    for name in state.initial_credentials_on(node, now_ms) {
        fate.kept.push(kept(name, Reason::Initial, String::new()));
    }
    fate
}

fn kept(name: String, reason: Reason, error: String) -> pb::KeptCredential {
    pb::KeptCredential { name, reason: reason.into(), error }
}

/// Says so if the cluster has no administrator, or will soon have none. Otherwise it is empty.
pub(super) fn admin_warning(context: &Context) -> String {
    context.state().admin_warning(context.now()).unwrap_or_default()
}

/// Creates a new CA and returns its name. Each node then takes its key and a new certificate.
pub(super) async fn rotate_ca(context: &Context, by: String) -> Result<String, Status> {
    let state = context.state();
    state.require_level(CREDENTIAL_LEVEL).map_err(Status::failed_precondition)?;
    let identity = context.identity();
    let Some(current) = identity.authority().map_err(internal)? else {
        let signers = state.members.values().filter(|member| member.signs);
        let signers: Vec<&str> = signers.map(|member| member.control.as_str()).collect();
        return Err(Status::failed_precondition(format!(
            "node {} does not have the CA's key: use --address with one of {}",
            context.node,
            signers.join(", ")
        )));
    };

    // The new CA's key is encrypted in the vault, where nodes with the old CA's key can read it.
    // The vault's key is encrypted with the new CA's key, so that secrets outlive the old CA.
    let next = current.successor(context.now()).map_err(internal)?;
    let vault = context.vault().map_err(Status::failed_precondition)?;
    let sealed_key =
        vault.encrypt(Purpose::CaKey(&next.name), next.key.as_bytes()).map_err(Status::internal)?;
    let sealed_vault = Vault::new(&next.key, &identity.cluster)
        .and_then(|next_vault| next_vault.encrypt_vault(&vault))
        .map_err(Status::internal)?;

    let old = pb::Authority {
        name: pki::ca_name(current.certificate()).map_err(internal)?,
        certificate: current.certificate().to_owned(),
        ..pb::Authority::default()
    };
    let new = pb::Authority {
        name: next.name.clone(),
        certificate: next.certificate,
        link: next.link,
        sealed_key: sealed_key.into(),
        sealed_vault: sealed_vault.into(),
        by: by.clone(),
        since_ms: context.now().0,
    };
    tracing::warn!(authority = next.name, by, "replacement of the CA requested");
    let replace = pb::ReplaceAuthority { old: Some(old), new: Some(new) };
    context.command_and_wait(Change::ReplaceAuthority(replace)).await?;
    Ok(next.name)
}

/// Stops trusting the CA that was replaced.
pub(super) async fn retire_ca(
    context: &Context,
    by: &str,
    force: bool,
) -> Result<pb::RetireCaReply, Status> {
    let state = context.state();
    let [old, _] = state.authorities.as_slice() else {
        return Err(Status::failed_precondition(
            "there is only one CA: `ppswctl ca rotate` makes another",
        ));
    };
    let authority = old.name.clone();
    tracing::warn!(authority, by, force, "retirement of the old CA requested");
    let retire =
        pb::RetireAuthority { authority: authority.clone(), at_ms: context.now().0, force };
    state.check_retirement(&retire).map_err(Status::failed_precondition)?;
    context.command_and_wait(Change::RetireAuthority(retire)).await?;
    Ok(pb::RetireCaReply { authority, admin_warning: admin_warning(context) })
}

fn internal(error: pki::PkiError) -> Status {
    Status::internal(error.to_string())
}
