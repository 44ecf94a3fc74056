//! Everything that rules can ask about a message whose content has arrived.

use std::sync::Arc;

use async_trait::async_trait;
use ppsw_base::MutexExt as _;
use ppsw_filter::{MilterResult, unchecked};
use ppsw_mail::message::{Header, Parts, claimed_server, field, field_texts, verbatim_field};
use ppsw_policy::{Check, Checks, Edit, Filter, FilterResult, Finding, Protocol};
use ppsw_sign_and_verify::verify::SenderCheck;
use ppsw_sys::{blocking, limits::LONG_HEADER_BYTES};
use tokio::{sync::Mutex, task::yield_now};

use crate::{filtering::Filtering, intake::StoredBody, new_body::BodyError};

/// Answers the questions of the rules about one message.
#[derive(Debug)]
pub(super) struct MessageChecks {
    /// The SPF, DKIM, DMARC and ARC checks.
    pub(super) sender: SenderCheck,
    /// Our name in `Authentication-Results`.
    pub(super) server: String,
    /// Our `Received` field. Empty unless filters or rules read it.
    pub(super) received: String,
    /// The header before any changes.
    pub(super) header: Header,
    /// The header ends at a malformed line.
    pub(super) is_header_broken: bool,
    /// The MIME parts of the message. They are collected only if rules ask for them.
    pub(super) parts: Parts,
    /// The body for filters, or why it cannot be read.
    pub(super) body: Result<Arc<dyn StoredBody>, BodyError>,
    pub(super) filtering: Filtering,
    /// The results of the milters that have been asked. Each is asked only once, although the
    /// rules run for every group of recipients.
    pub(super) milters: Mutex<Vec<(Arc<Filter>, MilterResult)>>,
    /// The numbers of the recipients for which the rules run at the moment.
    pub(super) recipients: std::sync::Mutex<Vec<usize>>,
}

#[async_trait]
impl Checks for MessageChecks {
    async fn finding(&self, check: Check) -> Finding {
        self.sender.finding(check).await
    }

    fn fields(&self, name: &str) -> Vec<String> {
        field_texts(self.header.as_bytes(), name)
    }

    fn is_header_broken(&self) -> bool {
        self.is_header_broken
    }

    fn raw_header(&self) -> (&[u8], &[u8]) {
        (self.received.as_bytes(), self.header.as_bytes())
    }

    fn parts(&self) -> &Parts {
        &self.parts
    }

    async fn filter_result(&self, filter: &Arc<Filter>, edits: &[Edit]) -> FilterResult {
        if filter.protocol != Protocol::Milter {
            return match &self.body {
                Ok(_) => self.filtering.filter_result(filter).await,
                Err(why) => unreadable(filter, why),
            };
        }

        let mut cached_results = self.milters.lock().await;
        if let Some((_, milter_result)) = cached_results.iter().find(|(milter, _)| milter == filter)
        {
            return self.result_for_current_recipients(milter_result);
        }
        let milter_result = self.ask_milter(filter, edits).await;
        let filter_result = self.result_for_current_recipients(&milter_result);
        cached_results.push((Arc::clone(filter), milter_result));
        filter_result
    }

    async fn known_filter_result(&self, filter: &Arc<Filter>) -> Option<FilterResult> {
        if filter.protocol != Protocol::Milter {
            return self.filtering.result_of_scan(filter).await;
        }
        let cached_results = self.milters.lock().await;
        let (_, milter_result) = cached_results.iter().find(|(milter, _)| milter == filter)?;
        Some(self.result_for_current_recipients(milter_result))
    }
}

fn unreadable(filter: &Filter, why: &BodyError) -> FilterResult {
    unchecked(filter, &format!("cannot read the message: {why}"))
}

impl MessageChecks {
    /// Returns a milter's result for the first of the current recipients. Recipients with another
    /// result are later split off into a group of their own.
    fn result_for_current_recipients(&self, milter_result: &MilterResult) -> FilterResult {
        let first_recipient = self.recipients.locked().first().copied();
        let refused =
            milter_result.refused.iter().find(|(number, _)| Some(*number) == first_recipient);
        refused.map_or(&milter_result.result, |(_, refusal)| refusal).clone()
    }

    /// Shows a milter the message as it would be after `edits`.
    async fn ask_milter(&self, filter: &Arc<Filter>, edits: &[Edit]) -> MilterResult {
        let mut header = self.header.clone();
        let mut body = self.body.clone();
        for edit in edits {
            if let Edit::ReplaceBody(filter_name) = edit {
                body = self.filtering.new_bodies.so_far(filter_name).await;
            } else {
                self.change_header(&mut header, edit).await;
            }
        }
        match body {
            Ok(body) => self.filtering.ask_milter(filter, header.as_bytes(), &*body).await,
            Err(why) => MilterResult { result: unreadable(filter, &why), refused: Vec::new() },
        }
    }

    /// Applies a change of the header. Returns false if the change concerns something else.
    pub(super) async fn change_header(&self, header: &mut Header, edit: &Edit) -> bool {
        // Each change reads the whole header, and a filter may want one for each field.
        if header.as_bytes().len() > LONG_HEADER_BYTES {
            yield_now().await;
        }
        match edit {
            Edit::AddField { name, value } => header.add(&field(name, value)),
            Edit::InsertField { at, name, value } => {
                header.insert(*at, &verbatim_field(name, value));
            }
            Edit::ChangeField { name, number, value } => {
                let new = value.as_ref().map(|value| verbatim_field(name, value));
                header.replace(name, *number, &new.unwrap_or_default());
            }
            Edit::RemoveField { name, value } => {
                // Only the first match is removed, because `take` clears the flag.
                let mut is_first = true;
                header.remove(name, |found| found == value && std::mem::take(&mut is_first));
            }
            Edit::RemoveFields { name } => header.remove(name, |_| true),
            Edit::ChangeFields(change) => {
                let is_long = header.as_bytes().len() > LONG_HEADER_BYTES;
                let change = change.clone();
                let mut fields = std::mem::take(header);
                *header = blocking::run_if(is_long, move || {
                    change.apply(&mut fields);
                    fields
                })
                .await;
            }
            Edit::AuthenticationResults => {
                // Other programs trust the fields with our name, so only we may write them.
                header.remove("Authentication-Results", |value| self.claims_our_name(value));
                header.add(&self.sender.field().await);
            }
            _ => return false,
        }
        true
    }

    /// Whether the value of an `Authentication-Results` field claims that we have written it.
    fn claims_our_name(&self, value: &[u8]) -> bool {
        let name = claimed_server(value);
        let name = name.strip_suffix(b".").unwrap_or(name);
        name.eq_ignore_ascii_case(self.server.as_bytes())
    }
}
