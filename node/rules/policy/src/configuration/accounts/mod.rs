//! The users of a site: who they are, what they own and may choose, and how they come and go.

pub(super) mod changed_addresses;
pub(crate) mod decoy;
pub(crate) mod delivery;
pub(super) mod grants;
pub(super) mod history_expiry;
pub(super) mod history_repair;
pub(super) mod identity;
pub(super) mod ownership;
pub(super) mod people;
pub(super) mod quarantine;
pub(super) mod removed_passwords;
pub(super) mod rollback_access;
pub(crate) mod spam_limits;
pub(super) mod turnover;
pub(super) mod users;
