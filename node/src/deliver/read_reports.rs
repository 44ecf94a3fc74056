//! Reads the DMARC and TLS reports that arrive for our domains. The messages are delivered as usual.

use std::{collections::BTreeMap, sync::Arc};

use ppsw_base::{AuthResult, SenderKind};
use ppsw_import::feedback;
use ppsw_mail::{
    AddrSpec, canonical,
    message::{files, header_and_body},
};
use ppsw_proto::control as pb;
use ppsw_spool::queue::{BodyReader, QueuedMessage, Replica};
use serde_json::Value;

use super::{context::DeliveryContext, traits::Routing};
use crate::{auth::provenance, sys::blocking};

/// Larger messages are not read.
const MESSAGE_BYTES_MAX: u64 = 10 << 20;

/// Attachments of a message that are unpacked. A report has one, and perhaps a logo.
const FILES_MAX: usize = 3;

/// Sources of one report that are kept: those with the most failures, and then the busiest.
const SOURCES_MAX: usize = 100;

/// Longest text from a report.
const TEXT_CHARS_MAX: usize = 100;

/// Whether this is the first attempt of a message that may contain a report.
pub(super) fn is_expected(message: &QueuedMessage, routing: &dyn Routing) -> bool {
    let names = &routing.options().report_recipients;
    let is_named = |local: &str| {
        names.iter().any(|name| match name.strip_suffix('*') {
            Some(start) => {
                local.get(..start.len()).is_some_and(|it| it.eq_ignore_ascii_case(start))
            }
            None => local.eq_ignore_ascii_case(name),
        })
    };
    let mut new = message.recipients.iter().filter(|attempt| attempt.attempts == 0);
    new.any(|attempt| {
        AddrSpec::new(&attempt.recipient.address).parts().is_some_and(|(local, _)| is_named(local))
    })
}

/// Shows the reports in a message to the managers of their domains.
pub(super) async fn read(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &QueuedMessage,
    routing: &dyn Routing,
) {
    let (id, envelope) = (message.id, &message.envelope);
    let dmarc = envelope.provenance.as_ref().and_then(|it| Some(it.authentication.as_ref()?.dmarc));
    let kind = provenance::kind_of(envelope);
    if message.size > MESSAGE_BYTES_MAX
        || dmarc == Some(AuthResult::Fail)
        || kind == SenderKind::Notice
    {
        return;
    }
    let (mut body, mut content) = (BodyReader::new(Arc::clone(replica), message), Vec::new());
    // The delivery that follows reports a message that cannot be read.
    while let Ok(Some(bytes)) = body.next().await {
        content.extend_from_slice(&bytes);
    }
    let author = envelope.provenance.as_ref().map_or("", |it| it.author.as_str());
    let sender =
        text(AddrSpec::new(if author.is_empty() { &envelope.sender } else { author }).domain());
    let reports = blocking::run(move || in_message(&content)).await;
    if reports.is_empty() {
        tracing::info!(%id, "found no readable DMARC or TLS report in a message for one of the report_recipients");
    }
    for report in reports {
        // Untrusted clients reach only our own domains.
        let is_addressed = |to: &str| {
            kind == SenderKind::Stranger && AddrSpec::new(to).canonical_domain() == report.domain
        };
        let parent = report.domain.split_once('.').map_or("", |(_, parent)| parent);
        if routing.hosts(&report.domain)
            || routing.hosts(parent)
            || envelope.recipients.iter().any(|to| is_addressed(&to.address))
        {
            let (sender, is_verified) = (sender.clone(), dmarc == Some(AuthResult::Pass));
            let arrived_ms = envelope.received.0;
            context.parts.received_reports.add(pb::ReceivedReport {
                sender,
                is_verified,
                arrived_ms,
                ..report
            });
        } else {
            tracing::info!(%id, domain = report.domain, "ignoring a report about a domain that is not ours");
        }
    }
}

fn in_message(message: &[u8]) -> Vec<pb::ReceivedReport> {
    let (header, body) = header_and_body(message);
    let texts = files(header, body).take(FILES_MAX).filter_map(|file| feedback::unpack(&file));
    texts
        .flat_map(|text| {
            if text.trim_start().starts_with('{') {
                of_tls(&text)
            } else {
                Vec::from_iter(of_dmarc(&text))
            }
        })
        .collect()
}

fn of_dmarc(xml: &str) -> Option<pb::ReceivedReport> {
    let report = feedback::aggregate(xml)?;
    let sources = report.records.iter().filter_map(|record| {
        let (failed, problem) = match (record.passes_dkim, record.passes_spf) {
            (true, true) => (0, String::new()),
            (true, false) => (0, "SPF fails".to_owned()),
            (false, true) => (0, "DKIM fails".to_owned()),
            (false, false) if record.spf_domain.is_empty() => {
                (record.count, "SPF and DKIM fail".to_owned())
            }
            (false, false) => {
                (record.count, text(&format!("SPF and DKIM fail; sent as {}", record.spf_domain)))
            }
        };
        let source = record.source?.to_string();
        Some(pb::ReportedSource {
            source,
            passed: record.count - failed,
            failed,
            problems: vec![problem],
            ..<_>::default()
        })
    });
    Some(received(
        "dmarc",
        &report.domain,
        &format!("{} {}", report.id, report.organization),
        sources,
    ))
}

/// Reads a TLS report (RFC 8460 §4), which may be about several domains.
fn of_tls(json: &str) -> Vec<pb::ReceivedReport> {
    /// JSON takes many times its size in memory.
    const JSON_BYTES_MAX: usize = 1 << 20;
    const POLICIES_MAX: usize = 10;
    let Some(Ok(report)) =
        (json.len() <= JSON_BYTES_MAX).then(|| serde_json::from_str::<Value>(json))
    else {
        return Vec::new();
    };
    let string = |value: &Value| text(value.as_str().unwrap_or_default());
    let of_policy = |(number, policy): (usize, &Value)| {
        let details = policy["failure-details"].as_array().into_iter().flatten();
        let problems = details.map(|it| {
            text(&format!(
                "{} {}",
                string(&it["result-type"]),
                string(&it["receiving-mx-hostname"])
            ))
        });
        let source = pb::ReportedSource {
            source: string(&report["organization-name"]),
            passed: policy["summary"]["total-successful-session-count"].as_u64().unwrap_or(0),
            failed: policy["summary"]["total-failure-session-count"].as_u64().unwrap_or(0),
            problems: problems.collect(),
            ..<_>::default()
        };
        let id = format!("{number} {}", string(&report["report-id"]));
        Some(received(
            "tls",
            policy["policy"]["policy-domain"].as_str()?,
            &id,
            [source].into_iter(),
        ))
    };
    report["policies"]
        .as_array()
        .into_iter()
        .flatten()
        .take(POLICIES_MAX)
        .enumerate()
        .filter_map(of_policy)
        .collect()
}

fn received(
    kind: &str,
    domain: &str,
    id: &str,
    all: impl Iterator<Item = pb::ReportedSource>,
) -> pb::ReceivedReport {
    let mut by_source: BTreeMap<String, pb::ReportedSource> = BTreeMap::new();
    for one in all {
        let one = pb::ReportedSource { kind: kind.to_owned(), ..one };
        crate::shared::received::add_up(by_source.entry(one.source.clone()).or_default(), &one);
    }
    let mut sources = Vec::from_iter(by_source.into_values());
    sources.sort_by_key(|it| std::cmp::Reverse((it.failed, it.passed)));
    sources.truncate(SOURCES_MAX);
    let domain = canonical(text(domain).trim_end_matches('.')).into_owned();
    pb::ReceivedReport { domain, id: format!("{kind} {}", text(id)), sources, ..<_>::default() }
}

/// Makes a stranger's text short, and safe for a terminal.
fn text(text: &str) -> String {
    text.trim()
        .chars()
        .filter(|it| *it == ' ' || it.is_ascii_graphic())
        .take(TEXT_CHARS_MAX)
        .collect()
}
