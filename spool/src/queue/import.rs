//! A message of another cluster, on its way into a partition (`ppswd salvage --into`).

use bytes::Bytes;
use ppsw_base::{Envelope, MessageId, Recipient};
use ppsw_proto::queue as pb;
use prost::Message as _;

use super::{
    entry,
    message::{FormerId, RecipientEntry},
};
use crate::limits::CLUSTER_NAME_BYTES_MAX;

/// A message with the state that it had in its former cluster.
#[derive(Clone, Debug)]
pub struct Import {
    pub(super) former: FormerId,
    /// The stored form of the envelope and of the delivery state of all recipients.
    pub(super) record: pb::Record,
    /// The decoded envelope, with only the recipients that are left to deliver.
    envelope: Envelope,
}

impl Import {
    /// Reads the record of a message, as [`super::Salvage::record`] returns it.
    ///
    /// # Errors
    /// The reason why the record is invalid.
    pub fn read(cluster: &str, id: MessageId, record: Bytes) -> Result<Self, String> {
        let is_alphanumeric =
            !cluster.is_empty() && cluster.bytes().all(|byte| byte.is_ascii_alphanumeric());
        if !is_alphanumeric || cluster.len() > CLUSTER_NAME_BYTES_MAX {
            return Err(format!(
                "expected the name of a cluster, up to {CLUSTER_NAME_BYTES_MAX} letters and digits"
            ));
        }

        let record = pb::Record::decode(record)
            .map_err(|error| format!("the record of {id} cannot be decoded: {error}"))?;
        // No attempt of the former cluster runs any more.
        let mut record = pb::Record { begun: false, ..record };
        // An import loses the states of single members, so a hold extends to the whole message.
        if entry::has_held_member(&record) {
            record.held = true;
            record.envelope.iter_mut().for_each(|envelope| envelope.quarantine = None);
            for recipient in &mut record.recipients {
                recipient.held = false;
                recipient.waits.clear();
            }
        }
        let decoded = entry::read_record(record.clone()).map_err(|error| error.to_string())?;

        let open = decoded.recipients.into_iter().filter(RecipientEntry::is_open);
        let recipients: Vec<Recipient> = open.map(|entry| entry.recipient).collect();
        if recipients.is_empty() {
            return Err(format!("{id} has no recipient that is left to deliver"));
        }
        let mut addresses =
            recipients.iter().map(|to| &to.address).chain(Some(&decoded.envelope.sender));
        if addresses.any(|address| address.chars().any(char::is_control)) {
            return Err(format!("{id} has an address with control characters"));
        }

        let former = FormerId { cluster: cluster.to_owned(), id };
        Ok(Self { former, record, envelope: Envelope { recipients, ..decoded.envelope } })
    }

    /// Where the message comes from.
    #[must_use]
    pub fn former(&self) -> &FormerId {
        &self.former
    }

    /// The envelope, with the recipients that are left to deliver.
    #[must_use]
    pub fn envelope(&self) -> &Envelope {
        &self.envelope
    }

    /// Length of the message without the added header fields.
    #[must_use]
    pub fn body_bytes(&self) -> u64 {
        self.record.body_bytes
    }
}
