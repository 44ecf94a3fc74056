//! The next hop at which an address has failed, and what that says about the hop.

use crate::{Status, UnixMs};

/// Why an address was not delivered, in the terms by which the cluster judges whether mail flows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Obstacle {
    pub hop: NextHop,
    pub blame: Blame,
    pub status: Status,
    /// A checksum of the final address without its suffix, by which different mailboxes are
    /// counted. It is 0 if the hop is to blame.
    pub mailbox: u32,
    /// The time at which the failure shows the state of the hop. A repeated failure of an old
    /// message says nothing new about it.
    pub at: UnixMs,
}

/// The server, program or domain to which a message was to be passed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NextHop {
    pub kind: HopKind,
    pub name: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HopKind {
    /// A server or a program that the policy names, and that therefore has to work.
    Named,
    /// One of our domains whose server is found in the DNS.
    OwnDomain,
    /// A domain that is not ours.
    ForeignDomain,
}

/// The narrowest explanation of a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Blame {
    /// A stranger may have caused it, or the hop wants the mail to wait, as with greylisting.
    Message,
    /// Good mail has failed: that of our own senders, or that of anybody to this mailbox.
    Mailbox,
    /// The hop fails whatever the message is.
    Hop,
}
