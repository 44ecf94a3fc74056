//! Proposes changes of single [members](super::members).

use std::time::Duration;

use ppsw_base::{MessageId, UnixMs};

use super::{
    entry::{self, MEMBERS_VERSION},
    members::{MemberChange, Selected},
    replica::Replica,
};
use crate::{
    group::{ProposeError, Reply},
    limits::ADDRESSES_PER_ENTRY_MAX,
};

impl Replica {
    /// Whether every node understands changes of single members.
    pub fn knows_members(&self) -> bool {
        self.may_write(MEMBERS_VERSION)
    }

    /// Changes members, in several entries if one is not enough. Needs [`Self::knows_members`].
    ///
    /// # Errors
    /// As for [`Self::hold`]. The entries before an error or a refusal remain.
    pub async fn change_members(
        &self,
        id: MessageId,
        selected: &[Selected],
        change: MemberChange,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        for part in split(selected) {
            let reply = self.propose(entry::members(id, part, change), deadline).await?;
            if let Reply::Refused(_) = reply {
                return Ok(reply);
            }
        }
        Ok(Reply::Done)
    }

    /// Returns how many recipients [`Self::redirect`] can take at once.
    #[must_use]
    pub fn redirected_at_once(&self) -> usize {
        if self.knows_members() { ADDRESSES_PER_ENTRY_MAX } else { 1 }
    }

    /// Redirects the open recipient number `recipient` to `address`, due at `due`. The recipients in
    /// `others` get that address too, and stay due when they were.
    ///
    /// # Errors
    /// As for [`Self::hold`].
    pub async fn redirect(
        &self,
        id: MessageId,
        recipient: u32,
        address: &str,
        due: UnixMs,
        others: &[u32],
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        self.propose(entry::edit(id, recipient, address, due, others), deadline).await
    }
}

/// Splits a selection into parts that fit into an entry each. There is at least one.
fn split(selected: &[Selected]) -> Vec<Vec<Selected>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut room = ADDRESSES_PER_ENTRY_MAX;
    for Selected { recipient, members } in selected {
        let pieces: Vec<_> = match members {
            Some(keys) => keys.chunks(ADDRESSES_PER_ENTRY_MAX).map(Some).collect(),
            None => vec![None],
        };
        for keys in pieces {
            let size = keys.map_or(1, <[String]>::len);
            if size > room {
                parts.push(std::mem::take(&mut part));
                room = ADDRESSES_PER_ENTRY_MAX;
            }
            room -= size;
            part.push(Selected { recipient: *recipient, members: keys.map(<[String]>::to_vec) });
        }
    }
    parts.push(part);
    parts
}
