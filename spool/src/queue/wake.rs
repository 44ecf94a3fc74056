//! Makes waiting addresses due, without ending a hold.
//!
//! The `Wake` entry needs `WAITS_VERSION`. While some node is too old for it, older kinds of
//! entries are written instead.

use std::{collections::BTreeSet, time::Duration};

use ppsw_base::{MessageId, Reason, UnixMs};

use super::{
    entry::{self, WAITS_VERSION},
    message::{AddressOutcome, AddressStatus, AttemptOutcome},
    outcomes::RecordError,
    replica::Replica,
    waits::FinalAddress,
};
use crate::{
    group::{ProposeError, Reply},
    limits::ADDRESSES_PER_ENTRY_MAX,
};

impl Replica {
    /// Sets the due time of all addresses of a message, as an operator asks.
    ///
    /// # Errors
    /// As for [`Self::hold`].
    pub async fn wake_all(
        &self,
        id: MessageId,
        due: UnixMs,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        if !self.may_write(WAITS_VERSION) {
            // Unlike a `Wake` entry, this fallback also ends a hold.
            return self.release(id, Some(due), deadline).await;
        }
        // An empty list stands for all addresses.
        self.propose(entry::wake(id, &[], due), deadline).await
    }

    /// Sets the due time of some addresses.
    ///
    /// # Errors
    /// As for [`Self::hold`].
    pub async fn wake(
        &self,
        id: MessageId,
        addresses: &[FinalAddress],
        due: UnixMs,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        if !self.may_write(WAITS_VERSION) {
            return match self.record(self.deferral_until(id, addresses, due), deadline).await {
                Ok(()) => Ok(Reply::Done),
                Err(RecordError::Refused(why)) => Ok(Reply::Refused(why)),
                Err(RecordError::Propose(error)) => Err(error),
            };
        }

        for part in addresses.chunks(ADDRESSES_PER_ENTRY_MAX) {
            let reply = self.propose(entry::wake(id, part, due), deadline).await?;
            if let Reply::Refused(_) = reply {
                return Ok(reply);
            }
        }
        Ok(Reply::Done)
    }

    /// Repeats the last deferral of each recipient with another due time. For older nodes, this is
    /// the only way to make mail due without also ending its hold.
    fn deferral_until(
        &self,
        id: MessageId,
        addresses: &[FinalAddress],
        due: UnixMs,
    ) -> AttemptOutcome {
        let mut outcome =
            AttemptOutcome { message: id, partial: true, ..AttemptOutcome::default() };
        let Some(message) = self.get(id) else { return outcome };
        for number in BTreeSet::from_iter(addresses.iter().map(|address| address.recipient)) {
            let Some(recipient) = message.recipients.get(number as usize) else { continue };
            // `Unanswered` means that the next hop may have the message already.
            if recipient.is_open()
                && recipient.next_due > due
                && recipient.reason != Reason::Unanswered
            {
                let verdict = AddressStatus::Deferred { next_due: due };
                let text = recipient.last_error.clone();
                let result = AddressOutcome::of_recipient(
                    number,
                    recipient,
                    verdict,
                    text,
                    recipient.reason,
                );
                outcome.results.push(result);
            }
        }
        outcome
    }
}
