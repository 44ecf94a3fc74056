//! The operator's side of a push. The client sends the hashes of all files, then the blobs that the
//! node lacks, and then the push itself.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::stream;
use ppsw_proto::control::{
    self as pb, activate_reply::Result as ActivationResult, admin_client::AdminClient,
};
use tonic::{Status, transport::Channel};

use crate::{limits, state::BlobHash};

/// Files to push, by their path below the directory.
#[derive(Clone, Debug, Default)]
pub struct NewVersion {
    pub files: BTreeMap<String, Bytes>,
    /// The person who pushes. May be empty.
    pub author: String,
    pub reason: String,
    /// Overrules objections that can be overruled.
    pub force: bool,
    /// Overrules only the objection that the policy is an open relay.
    pub allow_open_relay: bool,
}

/// Result of a push, and how much was sent.
#[derive(Clone, Debug, PartialEq)]
pub struct Pushed {
    pub done: ActivationResult,
    pub sent_files: usize,
    pub sent_bytes: u64,
}

/// Pushes a new version and activates it.
///
/// # Errors
/// The answer of the node.
pub async fn push(admin: &mut AdminClient<Channel>, version: NewVersion) -> Result<Pushed, Status> {
    let NewVersion { files, author, reason, force, allow_open_relay } = version;
    let Offered { refs, reply, sent_files, sent_bytes } =
        offer(admin, &files, /* strict */ true).await?;
    // The same files make a new version if the active one lacks the leave to be an open relay.
    if reply.unchanged && !allow_open_relay {
        let pb::OfferReply { generation, version, .. } = reply;
        let done = ActivationResult::Unchanged(pb::Activated { generation, version });
        return Ok(Pushed { done, sent_files, sent_bytes });
    }

    let push = pb::PushRequest {
        files: refs,
        expected: reply.generation,
        author,
        reason,
        force,
        allow_open_relay,
    };
    let done = activation_result(admin.push(push).await?.into_inner())?;
    Ok(Pushed { done, sent_files, sent_bytes })
}

/// Files that a node has received, but not activated.
#[derive(Clone, Debug)]
pub struct Staged {
    /// Later requests name the files by this list.
    pub files: Vec<pb::FileRef>,
    /// The feature level of the cluster, or 0 if the node is too old to say.
    pub feature_level: u32,
}

/// Sends files to the node without activating them.
///
/// # Errors
/// The answer of the node.
pub async fn stage(
    admin: &mut AdminClient<Channel>,
    files: &BTreeMap<String, Bytes>,
) -> Result<Staged, Status> {
    let Offered { refs, reply, .. } = offer(admin, files, /* strict */ false).await?;
    Ok(Staged { files: refs, feature_level: reply.feature_level })
}

/// The offered files, the node's reply to the offer, and the amount that had to be uploaded.
struct Offered {
    refs: Vec<pb::FileRef>,
    reply: pb::OfferReply,
    sent_files: usize,
    sent_bytes: u64,
}

/// Sends the hashes of files, and then the blobs that the node lacks.
async fn offer(
    admin: &mut AdminClient<Channel>,
    files: &BTreeMap<String, Bytes>,
    strict: bool,
) -> Result<Offered, Status> {
    let mut refs = Vec::new();
    let mut by_hash = BTreeMap::new();
    for (path, content) in files {
        let hash = BlobHash::of(content);
        let bytes = content.len() as u64;
        refs.push(pb::FileRef { path: path.clone(), sha256: hash.to_bytes(), bytes });
        by_hash.insert(hash, content);
    }
    let reply = admin.offer(pb::OfferRequest { files: refs.clone(), strict }).await?.into_inner();

    let mut lacking = Vec::new();
    for hash in reply.lacking.iter().filter_map(|hash| BlobHash::from_bytes(hash)) {
        if let Some(&content) = by_hash.get(&hash) {
            lacking.push((hash, content.clone()));
        }
    }
    let sent_files = lacking.len();
    let sent_bytes = lacking.iter().map(|(_, content)| content.len() as u64).sum();
    upload(admin, lacking).await?;
    Ok(Offered { refs, reply, sent_files, sent_bytes })
}

/// Changes user tables without a new version. `None` resets a table to its pushed content.
///
/// # Errors
/// The answer of the node.
pub async fn change(
    admin: &mut AdminClient<Channel>,
    files: Vec<(String, Option<Bytes>)>,
    author: String,
    reason: String,
    force: bool,
) -> Result<ActivationResult, Status> {
    let contents = files.iter().filter_map(|(_, content)| content.clone());
    upload(admin, contents.map(|content| (BlobHash::of(&content), content)).collect()).await?;

    // The request names each content by its hash. An empty hash resets the table.
    let files = files.into_iter().map(|(path, content)| pb::ChangedFile {
        path,
        sha256: content.map(|content| BlobHash::of(&content).to_bytes()).unwrap_or_default(),
    });
    let change = pb::ChangeRequest { files: files.collect(), author, reason, force };
    activation_result(admin.change(change).await?.into_inner())
}

/// Loads a backup into a cluster. With `replace`, the cluster may have keys or edits of its own.
///
/// # Errors
/// The answer of the node.
pub async fn restore(
    admin: &mut AdminClient<Channel>,
    mut backup: pb::BackupContent,
    replace: bool,
) -> Result<ActivationResult, Status> {
    // The contents are uploaded as blobs, so the request keeps only their hashes and sizes.
    let mut blobs = BTreeMap::new();
    for file in &mut backup.files {
        let content = std::mem::take(&mut file.content);
        let hash = BlobHash::of(&content);
        file.sha256 = hash.to_bytes();
        file.bytes = content.len() as u64;
        blobs.insert(hash, content);
    }

    // An upload may have no more files than a version. A backup can exceed that limit, because it
    // also holds the separately changed tables, so it is sent in batches.
    for batch in Vec::from_iter(blobs).chunks(limits::VERSION_FILES_MAX / 10) {
        upload(admin, batch.to_vec()).await?;
    }
    let request = pb::RestoreRequest { backup: Some(backup), replace };
    activation_result(admin.restore(request).await?.into_inner())
}

fn activation_result(reply: pb::ActivateReply) -> Result<ActivationResult, Status> {
    reply.result.ok_or_else(|| Status::internal("the node's answer is empty: update ppswctl"))
}

async fn upload(
    admin: &mut AdminClient<Channel>,
    contents: Vec<(BlobHash, Bytes)>,
) -> Result<(), Status> {
    if contents.is_empty() {
        return Ok(());
    }
    let chunks: Vec<pb::BlobChunk> =
        contents.into_iter().flat_map(|(hash, content)| chunks(hash, content)).collect();
    admin.upload(stream::iter(chunks)).await?;
    Ok(())
}

/// Splits a blob into chunks, which share its memory. Only the first one has the hash.
fn chunks(hash: BlobHash, content: Bytes) -> impl Iterator<Item = pb::BlobChunk> {
    let length = content.len();
    let chunk_count = length.div_ceil(limits::BLOB_CHUNK_BYTES).max(1);
    (0..chunk_count).map(move |index| {
        let begin = index * limits::BLOB_CHUNK_BYTES;
        let data = content.slice(begin..(begin + limits::BLOB_CHUNK_BYTES).min(length));
        match index {
            0 => pb::BlobChunk { sha256: hash.to_bytes(), bytes: length as u64, data },
            _ => pb::BlobChunk { data, ..pb::BlobChunk::default() },
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blobs_are_split_into_chunks() {
        let content = Bytes::from(vec![7; limits::BLOB_CHUNK_BYTES + 1]);
        let pieces: Vec<_> = chunks(BlobHash::of(&content), content.clone()).collect();
        assert_eq!(pieces.len(), 2);
        assert_eq!(pieces[0].bytes, content.len() as u64);
        assert!(pieces[1].sha256.is_empty() && pieces[1].data.len() == 1);
        let empty: Vec<_> = chunks(BlobHash::of(b""), Bytes::new()).collect();
        assert_eq!((empty.len(), empty[0].bytes), (1, 0));
        assert_eq!(empty[0].sha256.len(), 32);
    }
}
