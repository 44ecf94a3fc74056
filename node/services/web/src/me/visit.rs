//! Establishes which user a request is about, and whether a page is offered to them.

use std::{sync::Arc, time::Duration};

use ppsw_policy::{
    Configuration,
    accounts::{Account, Record, UserPage},
    rate::Rate,
};

use crate::{
    error::PageError,
    pages::{Visitor, me::Frame},
    records,
    services::Actor,
    session::User,
    site::Site,
};

/// A rate limit that applies to each user separately.
pub(super) struct Limit {
    pub(super) requests: u32,
    pub(super) seconds: u64,
    /// The message for a user who exceeds the limit.
    pub(super) refusal: &'static str,
}

/// Changes are limited because each one is work for every node.
const CHANGES: Limit = Limit {
    requests: 120,
    seconds: 3_600,
    refusal: "You have made many changes in the last hour. Try again in a few minutes.",
};

/// A user of this site on one of their pages.
pub(super) struct Me<'a> {
    pub(super) site: &'a Site,
    pub(super) user: &'a User,
    pub(super) configuration: Arc<Configuration>,
    pub(super) account: Account,
    /// The user's mail addresses, of which there is at least one.
    pub(super) addresses: Vec<String>,
}

impl<'a> Me<'a> {
    /// Admits a user if the site offers any of `pages` and the user has a mail address here. Guests
    /// who come through single sign-on have none.
    pub(super) async fn admit(
        site: &'a Site,
        user: &'a User,
        pages: &[UserPage],
    ) -> Result<Self, PageError> {
        let configuration = site.cluster.configuration();
        if !pages.iter().any(|page| configuration.offers(*page)) {
            return Err(PageError::Refused(
                "The administrators do not offer this page.".to_owned(),
            ));
        }
        if let Some(account) = configuration.account(&user.name) {
            let addresses = configuration.addresses_of(&account).await;
            if !addresses.is_empty() {
                return Ok(Self { site, user, configuration, account, addresses });
            }
        }
        let domains = configuration.options().user_domains().join(" or ");
        Err(PageError::Refused(format!(
            "These pages are for people with a mail address at {domains}, but {} has none.",
            user.name
        )))
    }

    /// Returns the user's settings, without the application passwords that have ended.
    pub(super) fn record(&self) -> Record {
        let mut record = records::read(self.site, &self.account);
        self.configuration.remove_ended_passwords(&self.account, &mut record);
        record
    }

    /// Counts a request of one kind, and fails if the user has exceeded its limit.
    pub(super) async fn enforce_limit(&self, kind: &str, limit: &Limit) -> Result<(), PageError> {
        let key = format!("{kind} {}", self.account.name());
        if let Some(rate) = Rate::new(limit.requests, Duration::from_secs(limit.seconds))
            && !self.site.cluster.allows(rate, &key).await
        {
            return Err(PageError::TooOften(limit.refusal));
        }
        Ok(())
    }

    pub(super) async fn enforce_change_limit(&self) -> Result<(), PageError> {
        self.enforce_limit("change", &CHANGES).await
    }

    /// Applies `change` to the user's settings, saves them, and logs `audit_text`.
    pub(super) async fn change(
        &self,
        audit_text: &str,
        change: impl Fn(&mut Record) -> Result<(), PageError> + Send,
    ) -> Result<(), PageError> {
        records::change(self.site, &self.account, &self.user.name, change).await?;
        self.site.cluster.audit(Actor::User(&self.user.name), audit_text);
        Ok(())
    }

    pub(super) fn frame(&self) -> Frame<'_> {
        let visitor = Visitor::new(self.site, self.user);
        Frame { visitor, configuration: &self.configuration, addresses: &self.addresses }
    }
}
