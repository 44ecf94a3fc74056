//! `backup` and `restore`. The node sends secrets only over TLS, and the passphrase never leaves this program.

mod encryption;

use std::{collections::BTreeSet, path::Path};

use bytes::Bytes;
use ppsw_control::{client, limits, write_secret_file};
use ppsw_policy::files;
use ppsw_proto::control::{self as pb, activate_reply::Result as Done};
use prost::Message as _;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::{
    Failure,
    address::{self, Admin},
    age::rfc3339,
    args::{Args, BackupFile, Restore},
};

/// Largest file with a passphrase.
const PASSPHRASE_BYTES_MAX: u64 = 4 << 10;

/// Largest backup: a version, and as much again in changed tables.
const BACKUP_BYTES_MAX: u64 = 2 * limits::VERSION_BYTES_MAX;

pub(crate) async fn backup(
    admin: &mut Admin,
    to: &BackupFile,
    as_json: bool,
) -> Result<(), Failure> {
    let passphrase = passphrase(&to.passphrase_file)?;
    let mut chunks = admin.backup(pb::BackupRequest {}).await?.into_inner();
    let mut plain = Vec::new();
    while let Some(chunk) = chunks.message().await? {
        plain.extend_from_slice(&chunk.data);
    }
    let (plain, name) = (Bytes::from(plain), to.file.display());
    let content = decode(plain.clone()).map_err(Failure::Refused)?;
    let file = encryption::encrypt(&passphrase, encryption::WORK, &plain);
    let file = file.map_err(|error| Failure::Refused(error.to_string()))?;
    write_secret_file(&to.file, &file)
        .map_err(|error| Failure::Usage(format!("cannot write the backup: {error}")))?;
    admin.backup_stored(pb::BackupRequest {}).await.map_err(|status| {
        let why = status.message();
        Failure::Unreachable(format!("{name} was written, but may be out of date: {why}"))
    })?;
    show(&content, &format!("{name} was written."), as_json);
    Ok(())
}

pub(crate) async fn restore(args: &Args, restore: &Restore) -> Result<(), Failure> {
    let (passphrase, path) = (passphrase(&restore.from.passphrase_file)?, &restore.from.file);
    let invalid = |why: String| Failure::Usage(format!("{}: {why}", path.display()));
    let file = files::read(path, BACKUP_BYTES_MAX).map_err(|error| invalid(error.to_string()))?;
    let plain =
        encryption::decrypt(&passphrase, &file).map_err(|error| invalid(error.to_string()))?;
    let content = decode(plain.into()).map_err(invalid)?;
    if restore.dry_run {
        show(&content, "The file is intact. Nothing was changed.", args.json);
        return Ok(());
    }
    let mut admin = address::connect(&address::find(args)?).await?;
    let mut result = "The backup was restored. It contains no credentials, so create any that are missing with `ppswctl credentials create`."
        .to_owned();
    match client::restore(&mut admin, content.clone(), restore.replace).await? {
        Done::Refused(refusal) => return Err(Failure::Refused(refusal.lines.join("\n"))),
        Done::Activated(done) => {
            let late = |left: &pb::LeftBehind| {
                format!("\nnode {} does not run it yet: {}", left.node, left.why)
            };
            result.extend(done.behind.iter().map(late));
        }
        Done::Unchanged(_) => {}
    }
    show(&content, &result, args.json);
    Ok(())
}

fn passphrase(path: &Path) -> Result<Zeroizing<String>, Failure> {
    let invalid = |why: &str| Failure::Usage(format!("{}: {why}", path.display()));
    let content = files::read(path, PASSPHRASE_BYTES_MAX);
    let content = Zeroizing::new(content.map_err(|error| invalid(&error.to_string()))?);
    let line = str::from_utf8(&content).ok().and_then(|text| text.lines().next());
    let line = line.filter(|line| !line.trim().is_empty());
    let line = line.ok_or_else(|| invalid("expected a passphrase on the first line, in UTF-8"))?;
    Ok(Zeroizing::new(line.to_owned()))
}

fn decode(plain: Bytes) -> Result<pb::BackupContent, String> {
    let content = pb::BackupContent::decode(plain).ok().filter(|content| content.version > 0);
    match content.ok_or("expected a backup of ppswitch")? {
        content if content.version > limits::BACKUP_VERSION => Err(format!(
            "the backup has format {}, this program reads {}: use a newer ppswctl",
            content.version,
            limits::BACKUP_VERSION
        )),
        content => Ok(content),
    }
}

/// Prints the contents of a backup, without any secret.
fn show(content: &pb::BackupContent, result: &str, as_json: bool) {
    let secrets = content.secrets.clone().unwrap_or_default();
    let changed = content.files.iter().filter(|file| file.changed.is_some()).count();
    let pushed = content.files.len() - changed;
    let key = |key: &pb::DkimKey| format!("{}._domainkey.{}", key.selector, key.domain);
    let keys: Vec<String> = secrets.dkim_keys.iter().map(key).collect();
    let domains: Vec<String> = secrets.https_domains.iter().map(|it| it.domain.clone()).collect();
    let certificates: Vec<String> = secrets.certificates.iter().map(|it| it.name.clone()).collect();
    let locked: Vec<String> = content.locks.iter().map(|lock| lock.user.clone()).collect();
    let credential = |it: &pb::Credential| format!("{} ({})", it.name, it.role);
    let credentials =
        Vec::from_iter(content.credentials.iter().map(credential).collect::<BTreeSet<_>>());
    let created: Value = rfc3339(content.created_ms);
    if as_json {
        let all = json!({
            "cluster": content.cluster, "created": created,
            "pushed_files": pushed, "changed_tables": changed,
            "srs_secrets": secrets.path_secrets.len(), "dkim_keys": keys,
            "refresh_tokens": secrets.grants.len(), "certificates": certificates,
            "fetched_domains": domains, "locked_users": locked, "credentials": credentials,
        });
        return say!("{all}");
    }
    say!("backup of the cluster {}, made at {}", content.cluster, created.as_str().unwrap_or("-"));
    say!("pushed files: {pushed}");
    say!("tables changed without a push: {changed}");
    say!("SRS secrets: {}", secrets.path_secrets.len());
    say!("OAuth refresh tokens: {}", secrets.grants.len());
    for (kind, names) in [
        ("DKIM keys", keys),
        ("TLS certificates", certificates),
        ("fetched domains", domains),
        ("locked users", locked),
        ("credentials", credentials),
    ] {
        say!("{kind}: {}", if names.is_empty() { "none".to_owned() } else { names.join(", ") });
    }
    if pushed == 0 {
        say!("No version has been pushed, so the backup has no policy and no tables.");
    }
    say!("{result}");
}
