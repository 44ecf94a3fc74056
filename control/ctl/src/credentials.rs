//! `credentials create|list|revoke` and `ca rotate|retire`.

use std::{path::Path, time::Duration};

use comfy_table::{Table, presets};
use ppsw_control::NewCredential;
use ppsw_proto::control::{
    Credential, ListCredentialsRequest, RetireCaRequest, RevokeCredentialRequest, RotateCaRequest,
};
use serde_json::{Value, json};

use crate::{
    Failure,
    address::Admin,
    age::rfc3339,
    args::{CaCommand, CredentialsCommand},
};

pub(crate) async fn run(
    admin: &mut Admin,
    command: CredentialsCommand,
    as_json: bool,
) -> Result<(), Failure> {
    match command {
        CredentialsCommand::Create { name, role, lifetime, out } => {
            create(admin, (name, role, lifetime), &out, as_json).await
        }
        CredentialsCommand::List => list(admin, as_json).await,
        CredentialsCommand::Revoke { name, force } => revoke(admin, name, force, as_json).await,
    }
}

async fn create(
    admin: &mut Admin,
    (name, role, lifetime): (String, String, Option<Duration>),
    out: &Path,
    as_json: bool,
) -> Result<(), Failure> {
    let usage = |error: &dyn std::error::Error| Failure::Usage(error.to_string());
    let new = NewCredential::new(out).map_err(|error| usage(&error))?;
    let request = new.request(name, role, lifetime).map_err(|error| usage(&error))?;
    let reply = admin.create_credential(request).await?.into_inner();
    new.store(&reply.ca, reply.certificate).map_err(|error| usage(&error))?;
    let credential = reply.credential.unwrap_or_default();
    if as_json {
        let mut made = to_json(&credential);
        made["directory"] = out.display().to_string().into();
        say!("{made}");
    } else {
        let Credential { name, role, expires_ms, .. } = &credential;
        say!("credential {name} ({role}) is in {}; expires {}", out.display(), time(*expires_ms));
    }
    Ok(())
}

async fn list(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let reply = admin.list_credentials(ListCredentialsRequest {}).await?;
    let credentials = reply.into_inner().credentials;
    if as_json {
        say!("{}", Value::from_iter(credentials.iter().map(to_json)));
        return Ok(());
    }
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    table.set_header(["name", "role", "state", "created", "by", "expires"]);
    for credential in credentials {
        let state = match credential.state.as_str() {
            "revoked" => {
                format!("revoked {} by {}", time(credential.revoked_ms), credential.revoked_by)
            }
            "retired" => "its CA was retired".to_owned(),
            state => state.to_owned(),
        };
        table.add_row([
            credential.name,
            credential.role,
            state,
            time(credential.created_ms),
            credential.by,
            time(credential.expires_ms),
        ]);
    }
    say!("{table}");
    Ok(())
}

async fn revoke(
    admin: &mut Admin,
    name: String,
    force: bool,
    as_json: bool,
) -> Result<(), Failure> {
    admin.revoke_credential(RevokeCredentialRequest { name: name.clone(), force }).await?;
    if as_json {
        say!("{}", json!({ "name": name, "revoked": true }));
    } else {
        say!("credential {name}: revoked");
    }
    Ok(())
}

pub(crate) async fn ca(
    admin: &mut Admin,
    command: CaCommand,
    as_json: bool,
) -> Result<(), Failure> {
    match command {
        CaCommand::Rotate => {
            let ca = admin.rotate_ca(RotateCaRequest {}).await?.into_inner().authority;
            if as_json {
                say!("{}", json!({ "ca": ca, "replaced": true }));
            } else {
                say!("new CA: {ca}");
                say!(
                    "Now create new credentials for those in use. `ppswctl ca retire` retires the old CA, or says what still needs it."
                );
            }
        }
        CaCommand::Retire { force } => {
            let ca = admin.retire_ca(RetireCaRequest { force }).await?.into_inner().authority;
            if as_json {
                say!("{}", json!({ "ca": ca, "retired": true }));
            } else {
                say!("no longer trusted: {ca}");
            }
        }
    }
    Ok(())
}

fn to_json(credential: &Credential) -> Value {
    json!({
        "name": credential.name,
        "role": credential.role,
        "state": credential.state,
        "by": credential.by,
        "created": rfc3339(credential.created_ms),
        "expires": rfc3339(credential.expires_ms),
        "revoked": rfc3339(credential.revoked_ms),
        "revoked_by": (!credential.revoked_by.is_empty()).then_some(&credential.revoked_by),
        "ca": credential.authority,
    })
}

/// A time with seconds for tables.
fn time(unix_ms: u64) -> String {
    rfc3339(unix_ms / 1000 * 1000).as_str().unwrap_or("-").to_owned()
}
