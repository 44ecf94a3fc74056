//! Says whether users see their held spam, and for how long it is kept.

use std::time::Duration;

use ppsw_base::Quarantine;

use crate::{
    accounts::{Record, UserPage},
    configuration::Configuration,
};

/// Mail that its recipients refuse must not fill the spool of a site without `hold_expiry`.
const UNWANTED_EXPIRY: Duration = Duration::from_secs(30 * 24 * 3_600);

impl Configuration {
    /// Whether users have a page for their held spam.
    #[must_use]
    pub fn offers_quarantine(&self) -> bool {
        self.offers(UserPage::Mail) || self.offers(UserPage::Spam)
    }

    /// Whether a user with these choices gets a daily digest of their quarantine.
    #[must_use]
    pub fn wants_digest(&self, record: &Record) -> bool {
        record.wants_digest.unwrap_or_else(|| self.options().quarantine_digest)
    }

    /// Returns the age at which a message expires that is held for this reason.
    #[must_use]
    pub fn hold_expiry(&self, reason: &str) -> Option<Duration> {
        match self.options().hold_expiry {
            None if reason.starts_with(Quarantine::UNWANTED) => Some(UNWANTED_EXPIRY),
            configured => configured,
        }
    }
}
