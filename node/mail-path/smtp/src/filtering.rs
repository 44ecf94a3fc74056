//! Runs the external filters that the rules may consult about a message.
//!
//! Filters read the message from the spool once it is complete, so that a slow client occupies none
//! of their connections. The *scanners* (clamd, spamd and rspamd) all start at once. Milters run
//! one after another, because each must see the changes that were made before it.

use std::sync::Arc;

use ppsw_filter::{Facts, Filters, Message, MilterResult, Milters, Scan, unchecked};
use ppsw_policy::{ContentNeeds, Filter, FilterResult, PartReader, Protocol};
use tokio::sync::Mutex;

use super::{intake::StoredBody, new_body::ReplacementBodies};

/// The milters of a session. The session and the checks of its message take turns to use them.
pub(super) type SharedMilters = Arc<Mutex<Milters>>;

/// The filters of one message.
#[derive(Debug)]
pub(super) struct Filtering {
    /// The node's client for talking to external filters.
    filters: Filters,
    /// Set if milters have taken part in the session.
    milters: Option<SharedMilters>,
    /// The filters that the rules may consult.
    wanted: Vec<Arc<Filter>>,
    part_reader: Option<PartReader>,
    /// Whether rules check each field as it is written.
    pub(super) needs_raw_header: bool,
    /// The details of the session and the envelope that filters are told.
    facts: Arc<Facts>,
    pub(super) new_bodies: Arc<ReplacementBodies>,
    /// One scan for each scanner. The list is empty until [`Self::scan`] starts them.
    scans: Vec<Scan>,
}

impl Filtering {
    pub(super) fn new(
        filters: Filters,
        milters: Option<SharedMilters>,
        needs: ContentNeeds,
        facts: Facts,
        new_bodies: Arc<ReplacementBodies>,
    ) -> Self {
        let part_reader = needs.part_reader();
        let ContentNeeds { filters: wanted, raw_header: needs_raw_header, .. } = needs;
        let facts = Arc::new(facts);
        Self {
            filters,
            milters,
            wanted,
            part_reader,
            needs_raw_header,
            facts,
            new_bodies,
            scans: Vec::new(),
        }
    }

    /// Returns the function that begins to read the parts of the message, if rules need them.
    pub(super) fn part_reader(&self) -> Option<PartReader> {
        self.part_reader
    }

    /// Whether rules may ask a filter.
    pub(super) fn has_filters(&self) -> bool {
        !self.wanted.is_empty()
    }

    /// Whether rules may ask a milter.
    pub(super) fn has_milters(&self) -> bool {
        self.wanted.iter().any(|filter| filter.protocol == Protocol::Milter)
    }

    /// Starts the scanners. `header` begins with our `Received` field.
    pub(super) fn scan(&mut self, header: &[u8], body: &Arc<dyn StoredBody>) {
        let scanners = self.wanted.iter().filter(|filter| filter.protocol != Protocol::Milter);
        self.scans = scanners
            .map(|filter| self.filters.scan(filter, &self.facts, header, Arc::clone(body)))
            .collect();
    }

    /// Waits for the result of a scanner.
    pub(super) async fn filter_result(&self, filter: &Filter) -> FilterResult {
        let result = self.result_of_scan(filter).await;
        result.unwrap_or_else(|| {
            unchecked(filter, "the policy has changed while the message arrived")
        })
    }

    /// Like [`Self::filter_result`], but returns `None` if the filter has not been asked.
    pub(super) async fn result_of_scan(&self, filter: &Filter) -> Option<FilterResult> {
        Some(self.scans.iter().find(|scan| scan.filter() == filter)?.filter_result().await)
    }

    /// Lets a milter read the message.
    pub(super) async fn ask_milter(
        &self,
        milter: &Arc<Filter>,
        header: &[u8],
        body: &dyn StoredBody,
    ) -> MilterResult {
        let message = Message { header, body, new_bodies: &*self.new_bodies };
        match &self.milters {
            Some(milters) => milters.lock().await.check(milter, &self.facts, message).await,
            None => Milters::new(self.filters.clone()).check(milter, &self.facts, message).await,
        }
    }
}
