//! `credentials create|list|revoke` and `ca rotate|retire`: manages the client certificates of
//! operators, and the certificate authority that signs them.

use std::{fmt, path::Path, time::Duration};

use comfy_table::{Table, presets};
use ppsw_control::{NewCredential, report::Time};
use ppsw_proto::control::{
    Credential, ListCredentialsRequest, RetireCaRequest, RevokeCredentialRequest, RotateCaRequest,
};
use serde::Serialize;

use crate::{
    Failure,
    address::Admin,
    args::{CaCommand, CredentialsCommand},
    non_empty,
};

pub(crate) async fn run(
    admin: &mut Admin,
    command: CredentialsCommand,
    as_json: bool,
) -> Result<(), Failure> {
    match command {
        CredentialsCommand::Create { name, role, lifetime, out } => {
            create(admin, name, role, lifetime, &out, as_json).await
        }
        CredentialsCommand::List => list(admin, as_json).await,
        CredentialsCommand::Revoke { name, force } => revoke(admin, name, force, as_json).await,
    }
}

/// Has the cluster sign a new certificate, and stores it with its key in the directory `out`.
async fn create(
    admin: &mut Admin,
    name: String,
    role: String,
    lifetime: Option<Duration>,
    out: &Path,
    as_json: bool,
) -> Result<(), Failure> {
    let new_credential = NewCredential::new(out).map_err(usage_error)?;
    let request = new_credential.request(name, role, lifetime).map_err(usage_error)?;
    let reply = admin.create_credential(request).await?.into_inner();
    new_credential.store(&reply.ca, reply.certificate).map_err(usage_error)?;

    let credential = reply.credential.unwrap_or_default();
    let report = Created {
        credential: CredentialInfo::new(&credential),
        directory: out.display().to_string(),
    };
    crate::print(&report, as_json);
    Ok(())
}

fn usage_error(error: impl fmt::Display) -> Failure {
    Failure::Usage(error.to_string())
}

async fn list(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let reply = admin.list_credentials(ListCredentialsRequest {}).await?;
    let credentials = reply.into_inner().credentials;
    crate::print(&Credentials(credentials.iter().map(CredentialInfo::new).collect()), as_json);
    Ok(())
}

async fn revoke(
    admin: &mut Admin,
    name: String,
    force: bool,
    as_json: bool,
) -> Result<(), Failure> {
    let request = RevokeCredentialRequest { name: name.clone(), force };
    let reply = admin.revoke_credential(request).await?.into_inner();
    crate::print(&Revoked { name, revoked: true }, as_json);
    warn_of_admins(&reply.admin_warning);
    Ok(())
}

/// Prints the cluster's warning that it has no administrator or will soon have none, if any.
pub(crate) fn warn_of_admins(warning: &str) {
    if !warning.is_empty() {
        note!("ppswctl: warning: {warning}");
    }
}

pub(crate) async fn run_ca(
    admin: &mut Admin,
    command: CaCommand,
    as_json: bool,
) -> Result<(), Failure> {
    match command {
        CaCommand::Rotate => {
            let ca = admin.rotate_ca(RotateCaRequest {}).await?.into_inner().authority;
            crate::print(&CaReplaced { ca, replaced: true }, as_json);
        }
        CaCommand::Retire { force } => {
            let reply = admin.retire_ca(RetireCaRequest { force }).await?.into_inner();
            crate::print(&CaRetired { ca: reply.authority, retired: true }, as_json);
            warn_of_admins(&reply.admin_warning);
        }
    }
    Ok(())
}

#[derive(Serialize)]
struct CredentialInfo<'a> {
    name: &'a str,
    role: &'a str,
    state: &'a str,
    by: &'a str,
    created: Time,
    expires: Time,
    revoked: Time,
    revoked_by: Option<&'a str>,
    ca: &'a str,
}

impl<'a> CredentialInfo<'a> {
    fn new(credential: &'a Credential) -> Self {
        Self {
            name: &credential.name,
            role: &credential.role,
            state: &credential.state,
            by: &credential.by,
            created: Time(credential.created_ms),
            expires: Time(credential.expires_ms),
            revoked: Time(credential.revoked_ms),
            revoked_by: non_empty(&credential.revoked_by),
            ca: &credential.authority,
        }
    }
}

#[derive(Serialize)]
struct Created<'a> {
    #[serde(flatten)]
    credential: CredentialInfo<'a>,
    directory: String,
}

impl fmt::Display for Created<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CredentialInfo { name, role, expires, .. } = self.credential;
        writeln!(
            f,
            "credential {name} ({role}) is in {}; expires {}",
            self.directory,
            format_time(expires)
        )
    }
}

#[derive(Serialize)]
struct Credentials<'a>(Vec<CredentialInfo<'a>>);

impl fmt::Display for Credentials<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY);
        table.set_header(["name", "role", "state", "created", "by", "expires"]);
        for credential in &self.0 {
            let state = match credential.state {
                "revoked" => {
                    format!(
                        "revoked {} by {}",
                        format_time(credential.revoked),
                        credential.revoked_by.unwrap_or_default()
                    )
                }
                "retired" => "its CA was retired".to_owned(),
                state => state.to_owned(),
            };
            table.add_row([
                credential.name.to_owned(),
                credential.role.to_owned(),
                state,
                format_time(credential.created),
                credential.by.to_owned(),
                format_time(credential.expires),
            ]);
        }
        writeln!(f, "{table}")
    }
}

#[derive(Serialize)]
struct Revoked {
    name: String,
    revoked: bool,
}

impl fmt::Display for Revoked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "credential {}: revoked", self.name)
    }
}

#[derive(Serialize)]
struct CaReplaced {
    ca: String,
    replaced: bool,
}

impl fmt::Display for CaReplaced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "new CA: {}", self.ca)?;
        writeln!(
            f,
            "Now create new credentials for those in use. `ppswctl ca retire` retires the old CA, or says what still needs it."
        )
    }
}

#[derive(Serialize)]
struct CaRetired {
    ca: String,
    retired: bool,
}

impl fmt::Display for CaRetired {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "no longer trusted: {}", self.ca)
    }
}

/// Formats a time, rounded down to whole seconds.
fn format_time(at: Time) -> String {
    Time(at.0 / 1000 * 1000).to_string()
}
