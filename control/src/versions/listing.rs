//! The list of the tables that differ from the pushed version. Like a manifest, it is stored as a blob.

use std::collections::BTreeMap;

use bytes::Bytes;
use ppsw_proto::control as pb;
use prost::Message;

use crate::state::BlobHash;

/// Format of the encoded listing.
const VERSION: u32 = 1;

/// The changed tables, by path.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Listing(pub(crate) BTreeMap<String, pb::ChangedPath>);

impl Listing {
    /// # Errors
    /// If it is damaged or has another format.
    pub(crate) fn decode(encoded: &[u8]) -> Result<Self, String> {
        let listing = pb::Listing::decode(encoded)
            .map_err(|error| format!("the list of changed tables is damaged: {error}"))?;
        if listing.version != VERSION {
            return Err(format!(
                "the list of changed tables has format {}, this program reads {VERSION}: use a newer ppswd",
                listing.version
            ));
        }
        Ok(Self(listing.paths.into_iter().map(|table| (table.path.clone(), table)).collect()))
    }

    pub(crate) fn encode(&self) -> Bytes {
        let paths = self.0.values().cloned().collect();
        pb::Listing { version: VERSION, paths }.encode_to_vec().into()
    }

    /// Returns the hash of a changed table.
    pub(crate) fn get(&self, path: &str) -> Option<BlobHash> {
        BlobHash::from_bytes(&self.0.get(path)?.sha256)
    }

    pub(crate) fn hashes(&self) -> BTreeMap<String, BlobHash> {
        let hash = |table: &pb::ChangedPath| BlobHash::from_bytes(&table.sha256);
        self.0.values().filter_map(|table| Some((table.path.clone(), hash(table)?))).collect()
    }
}
