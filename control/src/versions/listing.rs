//! The list of the tables that differ from the pushed version. Like a manifest, it is a blob.

use std::collections::BTreeMap;

use bytes::Bytes;
use ppsw_proto::control as pb;
use prost::Message;

use super::ListError;
use crate::state::BlobHash;

/// Format of the encoded listing.
const FORMAT_VERSION: u32 = 1;

/// The *listing* names, by path, the current file of each table that was changed without a push.
/// These tables override those of the pushed version. The listing is itself stored as a blob.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Listing(pub(crate) BTreeMap<String, pb::ChangedPath>);

impl Listing {
    /// Decodes the result of [`Self::encode`].
    pub(crate) fn decode(encoded: &[u8]) -> Result<Self, ListError> {
        let list = "the list of changed tables";
        let listing =
            pb::Listing::decode(encoded).map_err(|error| ListError::Damaged { list, error })?;
        if listing.version != FORMAT_VERSION {
            return Err(ListError::Format { list, found: listing.version, known: FORMAT_VERSION });
        }
        Ok(Self(listing.paths.into_iter().map(|table| (table.path.clone(), table)).collect()))
    }

    pub(crate) fn encode(&self) -> Bytes {
        let paths = self.0.values().cloned().collect();
        pb::Listing { version: FORMAT_VERSION, paths }.encode_to_vec().into()
    }

    /// Returns the hash of a changed table.
    pub(crate) fn get(&self, path: &str) -> Option<BlobHash> {
        BlobHash::from_bytes(&self.0.get(path)?.sha256)
    }

    /// Returns the hashes of all changed tables, by path.
    pub(crate) fn hashes(&self) -> BTreeMap<String, BlobHash> {
        let mut hashes = BTreeMap::new();
        for table in self.0.values() {
            if let Some(hash) = BlobHash::from_bytes(&table.sha256) {
                hashes.insert(table.path.clone(), hash);
            }
        }
        hashes
    }
}
