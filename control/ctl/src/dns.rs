//! `dns records|check|reports`: prints the DNS records that a domain needs, checks the published
//! ones, and shows what other sites have reported about the domain's mail.

use std::fmt;

use comfy_table::{Table, presets};
use ppsw_base::units::counted;
use ppsw_proto::control::{
    CheckDnsRequest, DnsFinding, DnsRecordsRequest, ReportedSource, dns_finding::State,
};
use serde::Serialize;

use crate::{Failure, address::Admin, args::DnsCommand};

pub(crate) async fn run(
    admin: &mut Admin,
    command: DnsCommand,
    as_json: bool,
) -> Result<(), Failure> {
    match command {
        DnsCommand::Records { domain } => {
            let zone = admin.dns_records(DnsRecordsRequest { domain }).await?.into_inner().zone;
            crate::print(&Records { zone }, as_json);
            Ok(())
        }
        DnsCommand::Reports { domain } => {
            let reply = admin.dns_reports(DnsRecordsRequest { domain }).await?.into_inner();
            crate::print(&Sources(reply.sources.iter().map(Source::new).collect()), as_json);
            Ok(())
        }
        DnsCommand::Check { domain } => {
            let request = CheckDnsRequest { domain: domain.unwrap_or_default() };
            report_findings(&admin.check_dns(request).await?.into_inner().findings, as_json)
        }
    }
}

/// Prints the findings, and fails if any of them is an error.
fn report_findings(findings: &[DnsFinding], as_json: bool) -> Result<(), Failure> {
    crate::print(&Findings(findings.iter().map(Finding::new).collect()), as_json);
    match findings.iter().filter(|finding| finding.state() == State::Error).count() {
        0 => Ok(()),
        errors => Err(Failure::Found(format!("the DNS has {}", counted(errors, "error")))),
    }
}

fn state_name(finding: &DnsFinding) -> &'static str {
    match finding.state() {
        State::Ok => "ok",
        State::Warning => "warning",
        State::Error => "error",
    }
}

#[derive(Serialize)]
struct Records {
    zone: String,
}

impl fmt::Display for Records {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.zone.trim_end())
    }
}

#[derive(Serialize)]
struct Findings<'a>(Vec<Finding<'a>>);

impl fmt::Display for Findings<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for domain_findings in self.0.chunk_by(|row, next| row.domain == next.domain) {
            writeln!(f, "{}", domain_findings[0].domain)?;
            for finding in domain_findings {
                writeln!(f, "  {:<8} {:<8} {}", finding.state, finding.check, finding.summary)?;
                for line in &finding.records {
                    writeln!(f, "{:20}{line}", "")?;
                }
            }
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Finding<'a> {
    domain: &'a str,
    check: &'a str,
    state: &'static str,
    message: String,
    /// The records that the operator should publish to fix the problem.
    records: Vec<&'a str>,
    /// The message without those records.
    #[serde(skip)]
    summary: &'a str,
}

impl<'a> Finding<'a> {
    fn new(finding: &'a DnsFinding) -> Self {
        // The message includes the fix, for scripts that show nothing but the message.
        let message = match finding.fix.as_str() {
            "" => finding.message.clone(),
            fix => format!("{} Publish: {fix}", finding.message),
        };
        Self {
            domain: &finding.domain,
            check: &finding.check,
            state: state_name(finding),
            message,
            records: finding.fix.lines().collect(),
            summary: &finding.message,
        }
    }
}

#[derive(Serialize)]
struct Sources<'a>(Vec<Source<'a>>);

impl fmt::Display for Sources<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return writeln!(f, "no reports have arrived in the last 30 days");
        }
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY);
        table.set_header(["report", "source", "passed", "failed", "problems", "reported by"]);
        for row in &self.0 {
            table.add_row([
                row.kind.to_owned(),
                row.source.to_owned(),
                row.passed.to_string(),
                row.failed.to_string(),
                row.problems.join(", "),
                row.reporters.join(", "),
            ]);
        }
        writeln!(f, "{table}")
    }
}

/// The totals of the reports about one source. DMARC reports count messages, and TLS reports count
/// sessions.
#[derive(Serialize)]
struct Source<'a> {
    /// The type of the reports: `dmarc` or `tls`.
    kind: &'a str,
    /// For DMARC, the address that has sent mail in the domain's name. For TLS, the organization
    /// that has sent mail to the domain.
    source: &'a str,
    passed: u64,
    failed: u64,
    problems: &'a [String],
    reporters: &'a [String],
}

impl<'a> Source<'a> {
    fn new(reported: &'a ReportedSource) -> Self {
        Self {
            kind: &reported.kind,
            source: &reported.source,
            passed: reported.passed,
            failed: reported.failed,
            problems: &reported.problems,
            reporters: &reported.reporters,
        }
    }
}
