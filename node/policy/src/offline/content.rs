//! The message of an offline evaluation.

use std::sync::Arc;

use async_trait::async_trait;
use ppsw_mail::message::{MimeScan, Parts, field_texts, header_and_body};

use crate::{Check, Checks, Edit, Filter, FilterResult, Finding};

/// A message. No filter is asked about it: all of them find it clean.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Content {
    /// Header and body, with CRLF.
    pub bytes: Vec<u8>,
    /// Results of SPF, DKIM and DMARC, as one of [`Check::words`]. The default is `pass`.
    pub results: Vec<(Check, &'static str)>,
}

/// Answers the questions of rules about a message.
#[derive(Debug)]
pub(super) struct OfflineChecks {
    pub(super) header: Vec<u8>,
    parts: Parts,
    results: Vec<(Check, &'static str)>,
}

impl OfflineChecks {
    pub(super) fn of(content: &Content) -> Self {
        let (header, body) = header_and_body(&content.bytes);
        let mut scan = MimeScan::with_fields(header);
        scan.add(body);
        Self { header: header.to_vec(), parts: scan.finish(), results: content.results.clone() }
    }
}

#[async_trait]
impl Checks for OfflineChecks {
    async fn finding(&self, check: Check) -> Finding {
        let given = self.results.iter().find(|(known, _)| *known == check);
        let words: &[&str] = match given.map_or("pass", |(_, word)| word) {
            // A policy of the domain applies only to mail that fails.
            "quarantine" => &["fail", "quarantine"],
            "reject" => &["fail", "reject"],
            word => {
                check.words().iter().find(|known| **known == word).map_or(&[], std::slice::from_ref)
            }
        };
        Finding { words, why: "assumed, because nothing is verified offline".to_owned() }
    }

    fn fields(&self, name: &str) -> Vec<String> {
        field_texts(&self.header, name)
    }

    fn raw_header(&self) -> (&[u8], &[u8]) {
        (&[], &self.header)
    }

    fn parts(&self) -> &Parts {
        &self.parts
    }

    async fn filter_result(&self, filter: &Arc<Filter>, _: &[Edit]) -> FilterResult {
        FilterResult {
            why: format!("{}: not asked offline", filter.name),
            ..FilterResult::default()
        }
    }
}
