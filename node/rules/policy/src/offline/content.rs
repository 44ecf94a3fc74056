//! The message of an offline evaluation.

use std::sync::Arc;

use async_trait::async_trait;
use ppsw_mail::message::{Authors, HeaderScan, MimeScan, Parts, field_texts, header_and_body};

use crate::{Check, Checks, ContentNeeds, Edit, Filter, FilterResult, Finding};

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
    /// Our `Received` field.
    trace: String,
    /// The fields after rewriting and fix-ups.
    header: Vec<u8>,
    is_header_broken: bool,
    /// The authors before rewriting.
    authors: Authors,
    is_bounce: bool,
    parts: Parts,
    results: Vec<(Check, &'static str)>,
}

impl OfflineChecks {
    pub(super) fn new(
        content: &Content,
        is_bounce: bool,
        trace: String,
        header: Vec<u8>,
        needs: &ContentNeeds,
    ) -> Self {
        let (original_header, body) = header_and_body(&content.bytes);
        let new_scan = needs.part_reader().unwrap_or(MimeScan::new);
        let mut scan = new_scan(original_header);
        scan.add(body);
        let header_end = HeaderScan::default().end(&content.bytes);
        Self {
            trace,
            header,
            is_header_broken: header_end.is_some_and(|end| end.separator_missing),
            authors: Authors::of(original_header),
            is_bounce,
            parts: scan.finish(),
            results: content.results.clone(),
        }
    }
}

#[async_trait]
impl Checks for OfflineChecks {
    async fn finding(&self, check: Check) -> Finding {
        let given = self.results.iter().find(|(known, _)| *known == check);
        let words: &[&str] = match given.map_or("pass", |(_, word)| word) {
            // The DMARC policy of a domain applies only to mail that fails.
            "quarantine" => &["fail", "quarantine"],
            "reject" => &["fail", "reject"],
            word => {
                check.words().iter().find(|known| **known == word).map_or(&[], std::slice::from_ref)
            }
        };
        if check == Check::Dmarc
            && let Some(fault) = Finding::of_faulty_authors(&self.authors, self.is_bounce, || words)
        {
            return fault;
        }
        Finding {
            result_keywords: words,
            why: "assumed, because nothing is verified offline".to_owned(),
        }
    }

    fn fields(&self, name: &str) -> Vec<String> {
        field_texts(&self.header, name)
    }

    fn is_header_broken(&self) -> bool {
        self.is_header_broken
    }

    fn raw_header(&self) -> (&[u8], &[u8]) {
        (self.trace.as_bytes(), &self.header)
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{
        Configuration, Connection, Service, Stage, Transaction, Verdict, example, files::POLICY,
    };

    #[tokio::test]
    async fn single_header_needs_a_header_that_ends_properly() {
        let policy = r#"acl "local" { rcpt { deny }; data { accept single-header="X-Org" } }"#;
        let files = BTreeMap::from([(POLICY.to_owned(), policy.as_bytes().to_vec())]);
        let configuration = Configuration::from_files(&files).unwrap();
        for (message, is_single) in [
            ("X-Org: a\r\n\r\nX-Org: b\r\n", true),
            ("X-Org: a\r\n", true),
            ("X-Org: a\r\nX-Org: b\r\n\r\n", false),
            ("X-Org: a\r\nbroken line\r\nX-Org: b\r\n\r\n", false),
        ] {
            let content = Content { bytes: message.into(), results: Vec::new() };
            let header = header_and_body(&content.bytes).0.to_vec();
            let checks: Arc<dyn Checks> = Arc::new(OfflineChecks::new(
                &content,
                false,
                String::new(),
                header,
                &ContentNeeds::default(),
            ));
            let transaction =
                Transaction { content_checks: Some(checks), ..Transaction::default() };
            let address = "127.0.0.1:25".parse().unwrap();
            let mut connection = Connection::new(address, address, Service::Smtp);
            let world = example::eval_context(0);
            let decision =
                configuration.check(Stage::Data, &mut connection, &transaction, &world).await;
            assert_eq!(decision.verdict == Verdict::Accept, is_single, "{message}");
        }
    }
}
