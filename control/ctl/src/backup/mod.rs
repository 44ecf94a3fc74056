//! `backup` and `restore`: copies everything but the queue to and from an encrypted file.
//!
//! The node sends secrets only over TLS, and the passphrase never leaves this program.

mod encryption;

use std::{collections::BTreeSet, fmt, path::Path};

use bytes::Bytes;
use ppsw_control::{client, limits, report::Time, write_secret_file};
use ppsw_policy::{
    accounts::{APPLICATIONS, Application},
    tables::line,
};
use ppsw_proto::control::{self as pb, activate_reply::Result as RestoreOutcome};
use ppsw_sys::files;
use prost::Message as _;
use serde::Serialize;
use zeroize::Zeroizing;

use crate::{
    Failure,
    address::{Admin, Target},
    args::{BackupFile, Restore},
    tables::download,
};

/// Largest file with a passphrase.
const PASSPHRASE_BYTES_MAX: u64 = 4 << 10;

/// The size limit of a backup. It allows for the largest version of the policy and its tables, and
/// as much again for tables that were changed without a push.
const BACKUP_BYTES_MAX: u64 = 2 * limits::VERSION_BYTES_MAX;

/// Downloads a backup, writes it to an encrypted file, and tells the cluster that it is stored.
pub(crate) async fn backup(
    admin: &mut Admin,
    to: &BackupFile,
    as_json: bool,
) -> Result<(), Failure> {
    let passphrase = read_passphrase(&to.passphrase_file)?;
    let plain = download(admin.backup(pb::BackupRequest {}).await?).await?;
    let name = to.file.display();
    let content = decode(plain.clone()).map_err(|error| Failure::Refused(error.to_string()))?;

    let file = encryption::encrypt(&passphrase, encryption::WORK_FACTOR, &plain);
    let file = file.map_err(|error| Failure::Refused(error.to_string()))?;
    write_secret_file(&to.file, &file)
        .map_err(|error| Failure::Usage(format!("cannot write the backup: {error}")))?;

    admin.backup_stored(pb::BackupRequest {}).await.map_err(|status| {
        let why = status.message();
        Failure::Unreachable(format!("{name} was written, but may be out of date: {why}"))
    })?;
    print_summary(&content, &format!("{name} was written."), as_json);
    Ok(())
}

/// Loads a backup into the cluster. A dry run only checks the file, and needs no cluster.
pub(crate) async fn restore(
    target: &Target,
    restore: &Restore,
    as_json: bool,
) -> Result<(), Failure> {
    let content = read(&restore.from.file, &restore.from.passphrase_file)?;
    if restore.dry_run {
        print_summary(&content, "The file is intact. Nothing was changed.", as_json);
        return Ok(());
    }

    let mut admin = target.connect().await?;
    let mut closing_message = "The backup was restored. It contains no credentials, so create any that are missing with `ppswctl credentials create`."
        .to_owned();
    match client::restore(&mut admin, content.clone(), restore.replace).await? {
        RestoreOutcome::Refused(refusal) => return Err(Failure::Refused(refusal.lines.join("\n"))),
        RestoreOutcome::Activated(activation) => {
            for pb::LeftBehind { node, why, .. } in &activation.behind {
                closing_message += &format!("\nnode {node} does not run it yet: {why}");
            }
        }
        RestoreOutcome::Unchanged(_) | RestoreOutcome::Unconfirmed(_) => {}
    }
    print_summary(&content, &closing_message, as_json);
    Ok(())
}

/// Decrypts and decodes a backup.
pub(crate) fn read(path: &Path, passphrase_file: &Path) -> Result<pb::BackupContent, Failure> {
    let passphrase = read_passphrase(passphrase_file)?;
    let file = files::read(path, BACKUP_BYTES_MAX).map_err(|error| invalid_file(path, error))?;
    let plain =
        encryption::decrypt(&passphrase, &file).map_err(|error| invalid_file(path, error))?;
    decode(plain.into()).map_err(|error| invalid_file(path, error))
}

fn invalid_file(path: &Path, why: impl fmt::Display) -> Failure {
    Failure::Usage(format!("{}: {why}", path.display()))
}

/// Reads the passphrase from the first line of a file.
fn read_passphrase(path: &Path) -> Result<Zeroizing<String>, Failure> {
    let content = files::read(path, PASSPHRASE_BYTES_MAX);
    let content = Zeroizing::new(content.map_err(|error| invalid_file(path, error))?);
    let line = str::from_utf8(&content).ok().and_then(|text| text.lines().next());
    let line = line.filter(|line| !line.trim().is_empty());
    let line = line
        .ok_or_else(|| invalid_file(path, "expected a passphrase on the first line, in UTF-8"))?;
    Ok(Zeroizing::new(line.to_owned()))
}

#[derive(Debug, thiserror::Error)]
enum DecodeError {
    #[error("expected a backup of ppswitch")]
    NotABackup,
    #[error("the backup has format {found}, this program reads {supported}: use a newer ppswctl")]
    TooNew { found: u32, supported: u32 },
}

fn decode(plain: Bytes) -> Result<pb::BackupContent, DecodeError> {
    let content = pb::BackupContent::decode(plain).map_err(|_| DecodeError::NotABackup)?;
    match content.version {
        0 => Err(DecodeError::NotABackup),
        found if found > limits::BACKUP_VERSION => {
            Err(DecodeError::TooNew { found, supported: limits::BACKUP_VERSION })
        }
        _ => Ok(content),
    }
}

/// Returns the names of the applications. A changed table follows the pushed one, and replaces it.
fn applications(content: &pb::BackupContent) -> Vec<String> {
    let table = content.files.iter().rfind(|file| file.path == APPLICATIONS);
    let text = table.map(|file| String::from_utf8_lossy(&file.content)).unwrap_or_default();
    let entries = text.lines().map(line::split);
    let valid = entries.filter(|(name, value)| Application::read(name, value).is_some());
    valid.map(|(name, _)| name.to_owned()).collect()
}

/// Prints the contents of a backup without any secret. The text ends with `closing_message`.
fn print_summary(content: &pb::BackupContent, closing_message: &str, as_json: bool) {
    let secrets = content.secrets.clone().unwrap_or_default();
    let changed = content.files.iter().filter(|file| file.changed.is_some()).count();
    let pushed = content.files.len() - changed;
    let keys = secrets
        .dkim_keys
        .iter()
        .map(|key| format!("{}._domainkey.{}", key.selector, key.domain))
        .collect();
    let domains = secrets.https_domains.iter().map(|https| https.domain.clone()).collect();
    let certificates = secrets.certificates.iter().map(|stored| stored.name.clone()).collect();
    let locked: Vec<String> = content.locks.iter().map(|lock| lock.user.clone()).collect();
    let credentials: BTreeSet<String> = content
        .credentials
        .iter()
        .map(|credential| format!("{} ({})", credential.name, credential.role))
        .collect();

    let report = Contents {
        cluster: &content.cluster,
        created: Time(content.created_ms),
        pushed_files: pushed,
        changed_tables: changed,
        srs_secrets: secrets.path_secrets.len(),
        dkim_keys: keys,
        refresh_tokens: secrets.grants.len(),
        certificates,
        fetched_domains: domains,
        applications: applications(content),
        locked_users: locked,
        credentials: credentials.into_iter().collect(),
        closing_message,
    };
    crate::print(&report, as_json);
}

#[derive(Serialize)]
struct Contents<'a> {
    cluster: &'a str,
    created: Time,
    pushed_files: usize,
    changed_tables: usize,
    srs_secrets: usize,
    dkim_keys: Vec<String>,
    refresh_tokens: usize,
    certificates: Vec<String>,
    fetched_domains: Vec<String>,
    applications: Vec<String>,
    locked_users: Vec<String>,
    credentials: Vec<String>,
    #[serde(skip)]
    closing_message: &'a str,
}

impl fmt::Display for Contents<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "backup of the cluster {}, made at {}", self.cluster, self.created)?;
        writeln!(f, "pushed files: {}", self.pushed_files)?;
        writeln!(f, "tables changed without a push: {}", self.changed_tables)?;
        writeln!(f, "SRS secrets: {}", self.srs_secrets)?;
        writeln!(f, "OAuth refresh tokens: {}", self.refresh_tokens)?;
        for (kind, names) in [
            ("DKIM keys", &self.dkim_keys),
            ("TLS certificates", &self.certificates),
            ("fetched domains", &self.fetched_domains),
            ("applications", &self.applications),
            ("locked users", &self.locked_users),
            ("credentials", &self.credentials),
        ] {
            writeln!(
                f,
                "{kind}: {}",
                if names.is_empty() { "none".to_owned() } else { names.join(", ") }
            )?;
        }
        if self.pushed_files == 0 {
            writeln!(f, "No version has been pushed, so the backup has no policy and no tables.")?;
        }
        writeln!(f, "{}", self.closing_message)
    }
}
