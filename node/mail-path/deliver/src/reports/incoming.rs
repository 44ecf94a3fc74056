//! Reads the DMARC and TLS reports that arrive for our domains. The messages are delivered as
//! usual.
//!
//! On the first attempt of a message to one of the `report_recipients`, its attachments are
//! unpacked and parsed: JSON as a TLS report, and anything else as DMARC's XML. Each report is
//! reduced to counts by *source*, which is the sending address for DMARC and the reporter for TLS.
//! Anybody can send such mail, so all sizes are limited and the texts are sanitised.

use std::{collections::BTreeMap, sync::Arc};

use ppsw_base::{AuthResult, Envelope, SenderKind};
use ppsw_documents::feedback;
use ppsw_mail::{
    AddrSpec, canonical,
    message::{files, header_and_body},
};
use ppsw_proto::control as pb;
use ppsw_sign_and_verify::provenance;
use ppsw_soft_state::received::{OTHERS, add_up, condense, missing};
use ppsw_spool::queue::{BodyReader, QueuedMessage, Replica};
use ppsw_sys::blocking;
use serde_json::Value;

use crate::{context::DeliveryContext, traits::Routing};

/// The rest of a larger message is not read.
const MESSAGE_BYTES_MAX: u64 = 10 << 20;

/// No further attachment of a message is unpacked after this many bytes.
const UNPACKED_BYTES_MAX: u64 = 3 * feedback::UNPACKED_BYTES_MAX;

/// Attachments of a message that are unpacked.
const FILES_MAX: u64 = 32;

/// Reports that are taken from one message, which usually has one.
const REPORTS_MAX: usize = 100;

/// Sources of one report that get a row of their own.
const SOURCES_MAX: usize = 100;

/// Longest text from a report.
const TEXT_CHARS_MAX: usize = 100;

/// Whether this is the first attempt of a message that may contain a report.
pub(crate) fn may_contain_new_report(message: &QueuedMessage, routing: &dyn Routing) -> bool {
    let names = &routing.options().report_recipients;
    for entry in &message.recipients {
        if entry.attempts == 0
            && let Some((local, _)) = AddrSpec::new(&entry.recipient.address).parts()
            && names.iter().any(|name| matches_name(local, name))
        {
            return true;
        }
    }
    false
}

/// Whether a local part matches one of the `report_recipients`, which may end with `*`.
fn matches_name(local: &str, name: &str) -> bool {
    match name.strip_suffix('*') {
        Some(prefix) => local.get(..prefix.len()).is_some_and(|it| it.eq_ignore_ascii_case(prefix)),
        None => local.eq_ignore_ascii_case(name),
    }
}

/// Shows the reports in a message to the managers of their domains.
pub(crate) async fn import_dmarc_and_tls_reports(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &QueuedMessage,
    routing: &dyn Routing,
) {
    let id = message.id;
    let envelope = &message.envelope;
    let dmarc = dmarc_result(envelope);
    let kind = provenance::kind_of(envelope);
    // A message that fails DMARC may not come from the reporter that it names. A `Notice` is mail
    // that this cluster has written itself, such as a bounce or one of our own reports.
    if dmarc == Some(AuthResult::Fail) || kind == SenderKind::Notice {
        return;
    }

    let mut body = BodyReader::new(Arc::clone(replica), message);
    let content = read_up_to_limit(&mut body).await;
    let sender = reporter_domain(envelope);
    let reports = blocking::run(move || parse_attachments(&content)).await;
    if reports.is_empty() {
        tracing::info!(%id, "found no readable DMARC or TLS report in a message for one of the report_recipients");
    }
    for report in reports {
        // A stranger is a client that has not logged in and may not relay. We accept its mail only
        // for domains that we serve, so the domain of any of its recipients counts as ours too.
        let is_ours = is_own_domain_or_child(routing, &report.domain)
            || (kind == SenderKind::Stranger && has_recipient_in(envelope, &report.domain));
        if is_ours {
            let sender = sender.clone();
            let is_verified = dmarc == Some(AuthResult::Pass);
            let arrived_ms = envelope.received.0;
            context.deps.received_reports.add(pb::ReceivedReport {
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

async fn read_up_to_limit(body: &mut BodyReader) -> Vec<u8> {
    let mut content = Vec::new();
    // A read error is ignored here, because the delivery that follows will report it.
    while content.len() as u64 <= MESSAGE_BYTES_MAX
        && let Ok(Some(bytes)) = body.next().await
    {
        content.extend_from_slice(&bytes);
    }
    content
}

/// Returns the domain of the author, or else that of the envelope sender.
fn reporter_domain(envelope: &Envelope) -> String {
    let address = match &envelope.provenance {
        Some(provenance) if !provenance.author.is_empty() => provenance.author.as_str(),
        _ => envelope.sender.as_str(),
    };
    sanitise(AddrSpec::new(address).domain())
}

fn is_own_domain_or_child(routing: &dyn Routing, domain: &str) -> bool {
    let parent = domain.split_once('.').map_or("", |(_, parent)| parent);
    routing.is_own_domain(domain) || routing.is_own_domain(parent)
}

fn dmarc_result(envelope: &Envelope) -> Option<AuthResult> {
    let provenance = envelope.provenance.as_ref()?;
    Some(provenance.authentication.as_ref()?.dmarc)
}

fn has_recipient_in(envelope: &Envelope, domain: &str) -> bool {
    envelope.recipients.iter().any(|to| AddrSpec::new(&to.address).canonical_domain() == domain)
}

/// Parses the attachments. If reports are missing, adds a note for the domain in the subject.
fn parse_attachments(message: &[u8]) -> Vec<pb::ReceivedReport> {
    let (header, body) = header_and_body(message);
    let mut reports = Vec::new();
    // Each file is charged against `UNPACKED_BYTES_MAX`. One that cannot be unpacked counts as a
    // file of the largest size.
    let mut charged_bytes = 0;
    let mut is_complete = message.len() as u64 <= MESSAGE_BYTES_MAX;
    for file in files(header, body) {
        if charged_bytes >= UNPACKED_BYTES_MAX || reports.len() > REPORTS_MAX {
            is_complete = false;
            break;
        }
        let Some(text) = feedback::unpack(&file) else {
            charged_bytes += feedback::UNPACKED_BYTES_MAX;
            is_complete = false;
            continue;
        };
        // The minimum charge ensures that no more than `FILES_MAX` small files are parsed.
        charged_bytes += (text.len() as u64).max(UNPACKED_BYTES_MAX / FILES_MAX);
        if text.trim_start().starts_with('{') {
            reports.extend(parse_tls_report(&text));
        } else {
            reports.extend(parse_dmarc_report(&text));
        }
    }
    // The note is needed if part of the message was skipped, if no report could be parsed, or if
    // there are more reports than we keep.
    if !is_complete || !(1..=REPORTS_MAX).contains(&reports.len()) {
        reports.truncate(REPORTS_MAX);
        reports.extend(unreadable_report_note(header));
    }
    reports
}

/// Returns a note in place of the report that the subject announces (RFC 7489 §7.2.1.1, RFC 8460
/// §5.3), so that nobody takes the sums for complete.
///
/// Such a subject reads `Report Domain: a.example Submitter: b.example`. Without it, the result is
/// `None`, because the message may be ordinary mail, and we know no domain for the note.
fn unreadable_report_note(header: &[u8]) -> Option<pb::ReceivedReport> {
    let header = String::from_utf8_lossy(header).to_ascii_lowercase();
    let domain = header.split_once("subject: report domain:")?.1.split_whitespace().next()?;
    let kind = if header.contains("tls-report-domain:") { "tls" } else { "dmarc" };
    let note = missing(kind, "a report was damaged or too large");
    Some(received_report(kind, domain, "unread", [note].into_iter()))
}

fn parse_dmarc_report(xml: &str) -> Option<pb::ReceivedReport> {
    let report = feedback::aggregate(xml)?;
    let id = format!("{} {}", report.id, report.organization);
    Some(received_report("dmarc", &report.domain, &id, report.records.iter().map(dmarc_source)))
}

/// Converts one record of a DMARC report into a row of counts.
///
/// DMARC needs only one of SPF and DKIM to pass, so a row can name a problem although none of its
/// messages has failed. An empty problem means that there is none, and [`add_up`] drops it.
fn dmarc_source(record: &feedback::Record) -> pb::ReportedSource {
    let failed = if record.passes_dkim || record.passes_spf { 0 } else { record.count };
    let problem = match (record.passes_dkim, record.passes_spf) {
        (true, true) => String::new(),
        (true, false) => "SPF fails".to_owned(),
        (false, true) => "DKIM fails".to_owned(),
        (false, false) if record.spf_domain.is_empty() => "SPF and DKIM fail".to_owned(),
        (false, false) => sanitise(&format!("SPF and DKIM fail; sent as {}", record.spf_domain)),
    };
    let source = match record.source {
        Some(address) => address.to_string(),
        None => OTHERS.to_owned(),
    };
    pb::ReportedSource {
        source,
        passed: record.count - failed,
        failed,
        problems: vec![problem],
        ..<_>::default()
    }
}

/// The results of all policies of one domain in a TLS report.
struct TlsResults {
    /// The index of the domain's first policy, which gives each domain a different report id.
    first_policy: usize,
    sources: Vec<pb::ReportedSource>,
}

/// Reads a TLS report (RFC 8460 §4), which may be about several domains.
fn parse_tls_report(json: &str) -> Vec<pb::ReceivedReport> {
    /// JSON takes many times its size in memory.
    const JSON_BYTES_MAX: usize = 1 << 20;
    if json.len() > JSON_BYTES_MAX {
        return Vec::new();
    }
    let Ok(report) = serde_json::from_str::<Value>(json) else { return Vec::new() };
    let mut by_domain: BTreeMap<&str, TlsResults> = BTreeMap::new();
    let organization = text_of(&report["organization-name"]);
    for (number, policy) in elements_of(&report["policies"]).iter().enumerate() {
        let Some(domain) = policy["policy"]["policy-domain"].as_str() else { continue };
        let source = tls_source(&organization, policy);
        let results = by_domain
            .entry(domain)
            .or_insert_with(|| TlsResults { first_policy: number, sources: Vec::new() });
        results.sources.push(source);
    }
    let id = text_of(&report["report-id"]);
    let mut reports = Vec::with_capacity(by_domain.len());
    for (domain, TlsResults { first_policy, sources }) in by_domain {
        reports.push(received_report(
            "tls",
            domain,
            &format!("{first_policy} {id}"),
            sources.into_iter(),
        ));
    }
    reports
}

/// Returns the sessions that a reporter has counted under one policy.
fn tls_source(organization: &str, policy: &Value) -> pb::ReportedSource {
    let mut problems = Vec::new();
    for detail in elements_of(&policy["failure-details"]) {
        let result = text_of(&detail["result-type"]);
        let host = text_of(&detail["receiving-mx-hostname"]);
        problems.push(sanitise(&format!("{result} {host}")));
    }
    pb::ReportedSource {
        source: organization.to_owned(),
        passed: policy["summary"]["total-successful-session-count"].as_u64().unwrap_or(0),
        failed: policy["summary"]["total-failure-session-count"].as_u64().unwrap_or(0),
        problems,
        ..<_>::default()
    }
}

/// Returns a JSON string in a safe form. Any other value counts as empty.
fn text_of(value: &Value) -> String {
    sanitise(value.as_str().unwrap_or_default())
}

/// Returns the elements of a JSON array. Any other value has none.
fn elements_of(value: &Value) -> &[Value] {
    match value {
        Value::Array(elements) => elements,
        _ => &[],
    }
}

/// Builds a report in which the rows of each source are added up.
///
/// Sources beyond [`SOURCES_MAX`] share one row, so that the totals stay right. The report's id, by
/// which a second copy is recognised, is `kind` followed by `id`. For a report that Example Inc has
/// numbered 4711, it is `dmarc 4711 Example Inc`, or `tls 0 4711` for the first policy's domain.
fn received_report(
    kind: &str,
    domain: &str,
    id: &str,
    rows: impl Iterator<Item = pb::ReportedSource>,
) -> pb::ReceivedReport {
    let mut by_source: BTreeMap<String, pb::ReportedSource> = BTreeMap::new();
    for row in rows {
        let row = pb::ReportedSource { kind: kind.to_owned(), ..row };
        add_up(by_source.entry(row.source.clone()).or_default(), &row);
    }
    let sources = condense(by_source.into_values().collect(), SOURCES_MAX);
    let domain = canonical(sanitise(domain).trim_end_matches('.')).into_owned();
    pb::ReceivedReport { domain, id: format!("{kind} {}", sanitise(id)), sources, ..<_>::default() }
}

/// Makes a stranger's text short, and safe for a terminal.
fn sanitise(text: &str) -> String {
    text.trim()
        .chars()
        .filter(|it| *it == ' ' || it.is_ascii_graphic())
        .take(TEXT_CHARS_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn rows(files: &[String]) -> Vec<pb::ReportedSource> {
        let mut message = "Subject: Report Domain: a.example Submitter: b.example\r\n\
                           Content-Type: multipart/mixed; boundary=b\r\n\r\n"
            .to_owned();
        for file in files {
            message += &format!("--b\r\nContent-Type: application/octet-stream\r\n\r\n{file}\r\n");
        }
        message += "--b--\r\n";
        let reports = parse_attachments(message.as_bytes());
        assert!(reports.iter().all(|report| report.domain == "a.example"), "{reports:?}");
        reports.into_iter().flat_map(|report| report.sources).collect()
    }

    #[test]
    fn every_record_counts() {
        let record = |source: &str, result: &str| {
            format!(
                "<record><row><source_ip>{source}</source_ip><count>2</count>\
                 <policy_evaluated><spf>{result}</spf></policy_evaluated></row></record>\r\n"
            )
        };
        let mut xml =
            "<feedback><policy_published><domain>a.example</domain></policy_published>".to_owned();
        xml.extend((1..=400).map(|host| record(&format!("2001:db8::{host}"), "fail")));
        xml.extend([record("unknown", "fail"), record("203.0.113.1", "pass")]);
        let rows = rows(&[xml + "</feedback>"]);
        assert_eq!(rows.len(), SOURCES_MAX + 1);
        assert_eq!(rows.iter().map(|row| row.failed).sum::<u64>(), 802);
        assert!(rows.iter().any(|row| row.source == "203.0.113.1" && row.passed == 2));
    }

    #[test]
    fn every_policy_and_attachment_counts_or_is_reported_missing() {
        let policy = json!({
            "policy": {"policy-domain": "a.example"},
            "summary": {"total-failure-session-count": 1},
        });
        let files = vec![json!({"policies": vec![policy; 25]}).to_string(); 40];
        assert_eq!(Vec::from_iter(rows(&files[..5]).iter().map(|row| row.failed)), [25; 5]);
        assert_eq!(rows(&files).last().unwrap().source, "missing reports");
        assert_eq!(rows(&["<feedback>".to_owned()])[0].source, "missing reports");
    }
}
