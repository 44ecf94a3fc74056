//! Decodes arbitrary bytes as messages of other nodes, entries and checkpoints. Used by the fuzz
//! target `raft_wire`, and with chosen bytes by the tests.

#![allow(unreachable_pub, reason = "the fuzz targets reach it through the feature `fuzzing`")]

use bytes::Bytes;
use ppsw_proto::raft as wire;
use prost::Message;

use super::{service, types};

/// Decodes `data` as each of the formats that consensus uses. Encodes what was understood, and
/// decodes it again. Where a result is discarded, the only check is that the call does not panic.
///
/// # Panics
/// If the result differs, because a format loses something.
pub fn raft_wire(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    if let Ok(payload) = types::decode_payload(&bytes) {
        let round_tripped = types::decode_payload(&types::encode_payload(&payload));
        assert_eq!(round_tripped.as_ref(), Ok(&payload));
        let _ = types::proposal_of(&bytes);
    }
    if let Ok(request) = wire::AppendRequest::decode(bytes.clone()) {
        let _ = service::append_from_wire(&request);
    }
    if let Ok(stored) = wire::StoredCheckpoint::decode(bytes.clone())
        && let Ok((meta, state)) = types::checkpoint_from_wire(stored)
    {
        let round_tripped =
            types::checkpoint_from_wire(types::checkpoint_to_wire(&meta, state.clone()));
        assert_eq!(round_tripped, Ok((meta, state)));
    }
    if let Ok(ballot) = wire::Ballot::decode(bytes) {
        assert_eq!(types::vote_to_wire(&types::vote_from_wire(&ballot)), ballot);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 5000, failure_persistence: None, ..ProptestConfig::default()
        })]

        #[test]
        fn arbitrary_bytes_are_decoded_or_refused(data in prop::collection::vec(any::<u8>(), 0..200)) {
            raft_wire(&data);
        }

        #[test]
        fn bytes_like_entries_are_decoded_or_refused(
            first in prop_oneof![Just(0x10_u8), Just(0x11), Just(0x12), any::<u8>()],
            rest in prop::collection::vec(0..40_u8, 0..60),
        ) {
            raft_wire(&[&[first], &rest[..]].concat());
        }
    }
}
