//! Reads an `Accept` without decoding its envelope.

use bytes::Bytes;
use ppsw_base::{RequestKey, UnixMs};
use ppsw_proto::queue as pb;
use prost::Message as _;

use super::{
    Change, FIRST_VERSION, FormatError, NewBody, VERSION, convert::read_id,
    envelope::EncodedEnvelope, fields::fields,
};
use crate::queue::keys::join_hash;

/// Tag of `accept` in a `SpoolEntry`.
const ENTRY_ACCEPT: u32 = 3;

/// Tag of `envelope` in an `Accept`.
const ACCEPT_ENVELOPE: u32 = 2;

/// Decodes an `Accept` without its envelope, and returns the bytes of that beside it. Returns `None`
/// for any other entry, and for one that is not in the form in which this program writes it.
pub(super) fn split_accept(payload: &Bytes) -> Option<(pb::Accept, Bytes)> {
    let mut parts = fields(payload);
    let (first, kind) = (parts.next()?.ok()?, parts.next()?.ok()?);
    if kind.tag != ENTRY_ACCEPT || parts.next().is_some() {
        return None;
    }
    let version = pb::SpoolEntry::decode(first.encoded).ok()?.version;
    if !(FIRST_VERSION..=VERSION).contains(&version) {
        return None;
    }

    let mut accept = pb::Accept::default();
    let mut envelope = None;
    for field in fields(kind.content().ok()?) {
        let field = field.ok()?;
        if field.tag != ACCEPT_ENVELOPE {
            accept.merge(payload.slice_ref(field.encoded)).ok()?;
        } else if envelope.replace(field.content().ok()?).is_some() {
            return None;
        }
    }
    Some((accept, payload.slice_ref(envelope?)))
}

pub(super) fn read_accept(
    accept: pb::Accept,
    envelope: EncodedEnvelope,
) -> Result<Change, FormatError> {
    let body = match accept.body.ok_or(FormatError::Invalid("Accept without a body"))? {
        pb::accept::Body::Inline(data) => NewBody::Inline { bytes: data.len() as u64 },
        pb::accept::Body::Chunks(count) => NewBody::Chunks { count, bytes: accept.body_bytes },
    };
    let id = read_id(accept.message)?;
    Ok(Change::Accept { id, envelope, body, key: accept.key.map(read_key) })
}

fn read_key(key: pb::RequestKey) -> (RequestKey, UnixMs) {
    let hash = join_hash(key.hash_high, key.hash_low);
    (RequestKey { hash, digest: key.digest }, UnixMs(key.at_seconds.saturating_mul(1000)))
}
