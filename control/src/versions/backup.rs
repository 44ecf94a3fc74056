//! Backs up everything but the queue from one consistent state, and restores it with one command.
//!
//! A backup begins with the secrets, locks and credentials. The files of the active version follow,
//! and then the tables that were changed since. The secrets are decrypted, because the cluster that
//! restores them has another key.
//!
//! A restore encrypts the secrets again, and prepares the files like a push. Its command then
//! replaces the secrets, the locks and all files at once.
//!
//! The *locks* are those of users who may not log in or send mail. The operators' credentials are
//! saved only so that `ppswctl restore` can list the ones to create again. They are not restored,
//! because they do not work with another cluster's CA.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use ppsw_base::{
    Review,
    levels::{ACME_LEVEL, APPLICATIONS_LEVEL, BACKUP_LEVEL, SHORT_RSA_LEVEL},
};
use ppsw_interface::dkim::short_rsa_bits;
use ppsw_proto::control::{self as pb, activate::Version as VersionChoice, command::Change};
use ppsw_spool::limits::ENTRY_BYTES_MAX;
use prost::Message;

use super::{
    ActivationOutcome, VersionError,
    activate::{self, TRIES, prepare_here, up_to_date_state},
    assessed::Assessed,
    files::{self, ActiveFiles},
    listing::Listing,
    manifest::Manifest,
};
use crate::{
    context::Context,
    limits,
    secrets::{
        certificates,
        vault::{Purpose, VaultError},
    },
    state::{BlobHash, FileSet, State, is_table_path},
};

/// The room that a restore command needs besides its secrets and locks. It uses some hundred bytes.
const COMMAND_OVERHEAD_BYTES: usize = 4096;

/// Streams the parts of an encoded backup. Protocol Buffers merge messages that follow each other,
/// so each file is read only when the parts before it have been sent.
pub(crate) async fn backup(
    context: Arc<Context>,
) -> Result<impl Stream<Item = Result<Bytes, VersionError>> + use<>, VersionError> {
    let state = up_to_date_state(&context).await?;
    let head = backup_head(&context, &state)?;
    let pending = pending_files(&context, state).await?;
    let files = stream::iter(pending).then(move |file| file_part(Arc::clone(&context), file));
    Ok(stream::iter([Ok(head.encode_to_vec().into())]).chain(files))
}

/// Returns the first part of a backup, which has everything but the files.
fn backup_head(context: &Context, state: &State) -> Result<pb::BackupContent, VersionError> {
    let vault = context.vault().map_err(VersionError::refused)?;
    Ok(pb::BackupContent {
        version: limits::BACKUP_VERSION,
        cluster: state.cluster.clone(),
        created_ms: context.now().0,
        secrets: Some(convert_secrets(state.stored_secrets(), |purpose, sealed| {
            Ok(vault.decrypt(purpose, sealed)?.to_vec())
        })?),
        locks: state.locks.to_proto(),
        credentials: state
            .credentials
            .values()
            .filter(|credential| credential.revoked_ms == 0)
            .cloned()
            .collect(),
        files: Vec::new(),
        allows_open_relay: Some(state.versions.allows_open_relay()),
    })
}

/// A file of a backup whose content has not been read yet.
struct PendingFile {
    active: Arc<ActiveFiles>,
    path: String,
    /// If this is set, the table's current content is sent, and otherwise the pushed one.
    changed: Option<pb::ChangedPath>,
}

/// Lists the pushed files, and then the changed tables. A table that was both pushed and changed is
/// listed twice, once for each content.
async fn pending_files(
    context: &Arc<Context>,
    state: Arc<State>,
) -> Result<Vec<PendingFile>, VersionError> {
    if !state.versions.any() {
        return Ok(Vec::new());
    }
    let active = Arc::new(ActiveFiles::of(context, state).await?);
    let mut changed = active.listing.0.clone();
    // The listing names the tables whose files were replaced. Tables with edits in the journal are
    // saved in the same way, with the edits applied, so a backup needs no journal.
    for (path, credit) in active.edited() {
        // The content is read later. A restore computes the hash, size and entries anew.
        changed.insert(path.to_owned(), active.describe(path, b"", 0, credit));
    }

    let mut pending = Vec::new();
    for path in active.manifest.paths() {
        let path = path.to_owned();
        pending.push(PendingFile { active: Arc::clone(&active), path, changed: None });
    }
    for (path, table) in changed {
        pending.push(PendingFile { active: Arc::clone(&active), path, changed: Some(table) });
    }
    Ok(pending)
}

/// Reads one file, and returns its part of the backup.
async fn file_part(context: Arc<Context>, file: PendingFile) -> Result<Bytes, VersionError> {
    let PendingFile { active, path, changed } = file;
    if changed.is_none()
        && let Some(hash) = active.manifest.get(&path)
    {
        return pushed_file(context, path, hash).await;
    }
    let content = active.read(&context, &path).await?.unwrap_or_default();
    Ok(encode(pb::BackupFile { path, content, changed, ..pb::BackupFile::default() }))
}

/// Returns the part of a backup for one file of a version.
pub(crate) async fn pushed_file(
    context: Arc<Context>,
    path: String,
    hash: BlobHash,
) -> Result<Bytes, VersionError> {
    let content = files::read(&context, hash).await?;
    Ok(encode(pb::BackupFile { path, content, ..pb::BackupFile::default() }))
}

fn encode(file: pb::BackupFile) -> Bytes {
    pb::BackupContent { files: vec![file], ..pb::BackupContent::default() }.encode_to_vec().into()
}

/// Decrypts or encrypts each secret in place.
///
/// A backup uses the same messages as the cluster's state. Its `sealed` fields therefore hold
/// plaintext, despite their names.
fn convert_secrets(
    mut secrets: pb::StoredSecrets,
    convert: impl Fn(Purpose<'_>, &[u8]) -> Result<Vec<u8>, VaultError>,
) -> Result<pb::StoredSecrets, VersionError> {
    let mut fields = Vec::new();
    for pb::DkimKey { domain, selector, sealed_key, .. } in &mut secrets.dkim_keys {
        fields.push((Purpose::DkimKey { domain, selector }, sealed_key));
    }
    for secret in &mut secrets.path_secrets {
        fields.push((Purpose::PathSecret(secret.number), &mut secret.sealed));
    }
    for domain in &mut secrets.https_domains {
        fields.push((Purpose::Password(&domain.domain), &mut domain.sealed_password));
    }
    for webhook in &mut secrets.webhooks {
        fields.push((Purpose::Webhook(&webhook.application), &mut webhook.sealed));
    }
    for grant in &mut secrets.grants {
        fields.push((Purpose::RefreshToken(&grant.id), &mut grant.sealed));
    }
    for certificate in &mut secrets.certificates {
        fields.extend(certificates::keys(certificate));
    }

    for (purpose, field) in fields {
        *field = convert(purpose, field).map_err(VersionError::refused)?.into();
    }
    Ok(secrets)
}

/// Loads a backup whose files are on this node.
pub(crate) async fn restore(
    context: &Arc<Context>,
    by: String,
    request: pb::RestoreRequest,
) -> Result<ActivationOutcome, VersionError> {
    let backup = request.backup.unwrap_or_default();
    check_format(&backup)?;

    let reason = format!("restored from a backup of the cluster {}", backup.cluster);
    let credit = pb::Credit { by, author: String::new(), reason, at_ms: context.now().0 };
    let vault = context.vault().map_err(VersionError::refused)?;
    let secrets = backup.secrets.unwrap_or_default();
    let secrets = convert_secrets(secrets, |purpose, plain| vault.encrypt(purpose, plain))?;
    let level = needed_level(&secrets);
    let command =
        pb::Restore { secrets: Some(secrets), locks: backup.locks, ..pb::Restore::default() };
    check_fits_log_entry(&command)?;

    let _one_at_a_time = context.store.coordinating.lock().await;
    for _ in 0..TRIES {
        let state = up_to_date_state(context).await?;
        state.require_level(level).map_err(VersionError::refused)?;
        if !request.replace {
            check_unused(context, &state).await?;
        }
        // A backup has no files if nothing had been pushed to its cluster. The secrets and locks
        // are still restored, so "unchanged" refers only to the active version.
        if backup.files.is_empty() {
            let done = context.command_and_wait(Change::Restore(command)).await;
            done.map_err(|error| VersionError::Unable(error.to_string()))?;
            return Ok(activate::unchanged(&state));
        }
        let done = try_restore(
            context,
            &state,
            &backup.files,
            backup.allows_open_relay,
            &credit,
            command.clone(),
        )
        .await?;
        if let Some(done) = done {
            return Ok(ActivationOutcome::Activated(done));
        }
    }
    Err(activate::gave_up())
}

/// Refuses secrets and locks that are too large for one entry of the control group's log. Unlike
/// the files, which are transferred separately, they travel inside the command.
fn check_fits_log_entry(command: &pb::Restore) -> Result<(), VersionError> {
    if command.encoded_len() > ENTRY_BYTES_MAX - COMMAND_OVERHEAD_BYTES {
        let why = format!("expected at most {ENTRY_BYTES_MAX} bytes of keys and fetched domains");
        return Err(VersionError::refused(why));
    }
    Ok(())
}

fn check_format(backup: &pb::BackupContent) -> Result<(), VersionError> {
    let found = backup.version;
    let known = limits::BACKUP_VERSION;
    if found == known {
        return Ok(());
    }
    let why = format!("the backup has format {found}, this node reads {known}: use a newer ppswd");
    Err(VersionError::refused(why))
}

/// Returns the feature level at which all nodes can store and use these secrets.
fn needed_level(secrets: &pb::StoredSecrets) -> u32 {
    let mut level = BACKUP_LEVEL;
    if secrets.dkim_keys.iter().any(|key| short_rsa_bits(&key.value).is_some()) {
        level = level.max(SHORT_RSA_LEVEL);
    }
    if secrets.certificates.iter().any(needs_acme_level) {
        level = level.max(ACME_LEVEL);
    }
    if !secrets.webhooks.is_empty() {
        level = level.max(APPLICATIONS_LEVEL);
    }
    level
}

/// Whether a certificate uses a field that needs [`ACME_LEVEL`].
fn needs_acme_level(certificate: &pb::ServerCertificate) -> bool {
    let pb::ServerCertificate { active, next, acme, .. } = certificate;
    if active.iter().chain(next).any(|issued| issued.suggested_renewal_ms != 0) {
        return true;
    }
    let Some(acme) = acme else { return false };
    !acme.order_url.is_empty()
        || acme.settings.as_ref().is_some_and(|settings| settings.dns_challenge)
}

/// Refuses a cluster that has something which a restore would destroy.
async fn check_unused(context: &Arc<Context>, state: &Arc<State>) -> Result<(), VersionError> {
    let mut changed_table_count = 0;
    if state.versions.any() {
        changed_table_count =
            ActiveFiles::of(context, Arc::clone(state)).await?.separate_tables().len();
    }
    let counts = [
        ("DKIM keys", state.dkim_keys.len()),
        // Each cluster makes its first secret by itself.
        ("rotated SRS secrets", state.path_secrets.len().saturating_sub(1)),
        ("TLS certificates", state.certificates.len()),
        ("fetched domains", state.https_domains.len()),
        ("locked users", state.locks.all(context.now()).count()),
        ("tables that were changed without a push", changed_table_count),
    ];
    let nonzero = counts.iter().filter(|(_, count)| *count > 0);
    let at_risk: Vec<String> = nonzero.map(|(kind, count)| format!("{kind} ({count})")).collect();
    if at_risk.is_empty() {
        return Ok(());
    }
    Err(VersionError::refused(format!(
        "expected a new cluster, but this one has {}. To replace them with those of the backup, add --replace",
        at_risk.join(", ")
    )))
}

/// Sorts the files of a backup into the pushed version and the tables that were changed since.
fn split_files(
    saved: &[pb::BackupFile],
    generation: u64,
) -> Result<(Manifest, Listing), VersionError> {
    let mut pushed = Vec::new();
    let mut changed = BTreeMap::new();
    for file in saved {
        let path = file.path.clone();
        let sha256 = file.sha256.clone();
        let bytes = file.bytes;
        match file.changed.clone() {
            None => pushed.push(pb::FileRef { path, sha256, bytes }),
            Some(table) if is_table_path(&path) && BlobHash::from_bytes(&sha256).is_some() => {
                let table = pb::ChangedPath { path, sha256, bytes, generation, ..table };
                changed.insert(table.path.clone(), table);
            }
            Some(_) => return Err(VersionError::refused(format!("{path:?} is not a table"))),
        }
    }
    let manifest =
        Manifest::new(pushed).map_err(|lines| VersionError::Refused { lines, forcible: false })?;
    Ok((manifest, Listing(changed)))
}

/// Activates the files of a backup. Returns `None` if another change was faster.
async fn try_restore(
    context: &Arc<Context>,
    state: &State,
    saved: &[pb::BackupFile],
    allows_open_relay: Option<bool>,
    credit: &pb::Credit,
    command: pb::Restore,
) -> Result<Option<pb::ActivatedEverywhere>, VersionError> {
    let (manifest, mut listing) = split_files(saved, state.versions.generation + 1)?;
    let encoded = manifest.encode();
    let file_set = FileSet { manifest: BlobHash::of(&encoded), changes: listing.hashes() };
    files::store(context, vec![encoded]).await?;

    // These files have been active before, perhaps under an older release. As in a rollback, they
    // must compile, but lesser problems are only logged.
    let compiled = prepare_here(context, &file_set, Review::Stored).await?;
    for table in listing.0.values_mut() {
        table.entries = compiled.entries_of(&table.path);
    }
    let encoded = listing.encode();
    let listing_hash = BlobHash::of(&encoded);
    files::store(context, vec![encoded]).await?;

    let entries = compiled.entries();
    // Older backups do not record this, but come from releases that relayed without a guard.
    let allows_open_relay = match allows_open_relay {
        None => Some(!compiled.objections().await.is_empty()),
        recorded => recorded,
    };
    let version =
        pb::NewVersion { allows_open_relay, ..manifest.version(file_set.manifest, entries) };
    let version = VersionChoice::Push(version);
    let relist = Some(state.relist(listing_hash));
    // The members fetch the files that they compile, and `blobs` names what they must store
    // besides. That is the listing, and the pushed content of each table that was changed later.
    // The pushed content is not in use now, but returns if an operator resets the table.
    let hidden = file_set.changes.keys().filter_map(|path| manifest.get(path));
    let blobs: Vec<BlobHash> = hidden.chain([listing_hash]).collect();
    // Unlike a push, a restore does not record which users come and go, so that step is empty.
    let assessed =
        Assessed::new(context, state, &file_set, &*compiled, &blobs, async { Ok(Vec::new()) })
            .await?;
    let done = assessed
        .activate(context, state, version, credit, |activate| {
            Change::Restore(pb::Restore { activate: Some(activate), relist, ..command })
        })
        .await?;
    Ok(done.map(|done| pb::ActivatedEverywhere { entries, ..done }))
}
