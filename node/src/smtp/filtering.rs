//! Lets the filters that the rules may ask check a message. Milters read it after its end, because each
//! gets what others have changed before. All other filters read it while it arrives.

use std::sync::Arc;

use bytes::Bytes;
use ppsw_filter::{Facts, Filters, Scan, unchecked};
use ppsw_mail::message::Header;
use ppsw_policy::{ContentNeeds, Filter, FilterResult, Protocol};

use super::{intake::Arrived, new_body::NewMessages};

/// The filters of one message.
#[derive(Debug)]
pub(super) struct Filtering {
    filters: Filters,
    wanted: Vec<Arc<Filter>>,
    /// Whether rules ask for the types and names of the message's parts.
    pub(super) needs_parts: bool,
    facts: Arc<Facts>,
    pub(super) new_bodies: Arc<NewMessages>,
    /// One for each filter that reads the message while it arrives, from the end of the header on.
    scans: Vec<Scan>,
}

impl Filtering {
    pub(super) fn new(
        filters: Filters,
        needs: ContentNeeds,
        facts: Facts,
        new_bodies: Arc<NewMessages>,
    ) -> Self {
        let ContentNeeds { filters: wanted, parts: needs_parts, .. } = needs;
        let facts = Arc::new(facts);
        Self { filters, wanted, needs_parts, facts, new_bodies, scans: Vec::new() }
    }

    /// Whether rules may ask a milter.
    pub(super) fn has_milters(&self) -> bool {
        self.wanted.iter().any(|filter| filter.protocol == Protocol::Milter)
    }

    /// Starts with the fields of the message. The empty line after them comes with the body.
    pub(super) fn begin(&mut self, fields: [&[u8]; 2]) {
        let now = self.wanted.iter().filter(|filter| filter.protocol != Protocol::Milter);
        let mut now = now.peekable();
        if now.peek().is_some() {
            let fields = Bytes::from(fields.concat());
            let begin = |filter| self.filters.begin(filter, &self.facts, &fields);
            self.scans = now.map(begin).collect();
        }
    }

    /// Waits if a filter is slower than the client.
    pub(super) async fn add(&mut self, bytes: &[u8]) {
        if self.scans.is_empty() {
            return;
        }
        let bytes = Bytes::copy_from_slice(bytes);
        for scan in &mut self.scans {
            scan.add(&bytes).await;
        }
    }

    pub(super) async fn end(&mut self) {
        for scan in &mut self.scans {
            scan.end().await;
        }
    }

    /// Returns what a filter thinks that has read the message while it arrived.
    pub(super) async fn filter_result(&self, filter: &Filter) -> FilterResult {
        match self.scans.iter().find(|scan| scan.filter() == filter) {
            Some(scan) => scan.filter_result().await,
            None => unchecked(filter, "the policy has changed while the message arrived"),
        }
    }

    /// Lets a milter read the message.
    pub(super) async fn ask_milter(
        &self,
        milter: &Arc<Filter>,
        header: Header,
        body: &dyn Arrived,
    ) -> FilterResult {
        let fields = Bytes::from(header.into_bytes());
        let mut scan = self.filters.begin(milter, &self.facts, &fields);
        for number in 0.. {
            match body.part(number).await {
                Ok(Some(bytes)) if scan.add(&bytes).await => {}
                Ok(_) => break,
                Err(why) => return unchecked(milter, &format!("cannot read the message: {why}")),
            }
        }
        scan.end().await;
        scan.filter_result().await
    }
}
