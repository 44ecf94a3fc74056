//! `dns records|check|reports`.

use comfy_table::{Table, presets};
use ppsw_base::units::counted;
use ppsw_proto::control::{
    CheckDnsRequest, DnsFinding, DnsRecordsRequest, ReportedSource, dns_finding::State,
};
use serde_json::{Value, json};

use crate::{Failure, address::Admin, args::DnsCommand};

pub(crate) async fn run(
    admin: &mut Admin,
    command: DnsCommand,
    as_json: bool,
) -> Result<(), Failure> {
    match command {
        DnsCommand::Records { domain } => {
            let zone = admin.dns_records(DnsRecordsRequest { domain }).await?.into_inner().zone;
            if as_json {
                say!("{}", json!({ "zone": zone }));
            } else {
                say!("{}", zone.trim_end());
            }
            Ok(())
        }
        DnsCommand::Reports { domain } => {
            show_reports(
                &admin.dns_reports(DnsRecordsRequest { domain }).await?.into_inner().sources,
                as_json,
            );
            Ok(())
        }
        DnsCommand::Check { domain } => {
            let request = CheckDnsRequest { domain: domain.unwrap_or_default() };
            show(&admin.check_dns(request).await?.into_inner().findings, as_json)
        }
    }
}

fn show(findings: &[DnsFinding], as_json: bool) -> Result<(), Failure> {
    if as_json {
        say!("{}", Value::from_iter(findings.iter().map(to_json)));
    } else {
        for of_domain in findings.chunk_by(|one, next| one.domain == next.domain) {
            say!("{}", of_domain[0].domain);
            for finding in of_domain {
                say!("  {:<8} {:<8} {}", word(finding), finding.check, finding.message);
                for line in finding.fix.lines() {
                    say!("{:20}{line}", "");
                }
            }
        }
    }
    match findings.iter().filter(|finding| finding.state() == State::Error).count() {
        0 => Ok(()),
        errors => Err(Failure::Found(format!("the DNS has {}", counted(errors, "error")))),
    }
}

fn show_reports(sources: &[ReportedSource], as_json: bool) {
    if as_json {
        let rows = sources.iter().map(
            |ReportedSource { kind, source, passed, failed, problems, reporters }| {
                json!({
                    "kind": kind, "source": source, "passed": passed, "failed": failed,
                    "problems": problems, "reporters": reporters,
                })
            },
        );
        say!("{}", Value::from_iter(rows));
    } else if sources.is_empty() {
        say!("no reports have arrived in the last 30 days");
    } else {
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY);
        table.set_header(["report", "source", "passed", "failed", "problems", "reported by"]);
        for one in sources {
            let (passed, failed) = (one.passed.to_string(), one.failed.to_string());
            table.add_row([
                &one.kind,
                &one.source,
                &passed,
                &failed,
                &one.problems.join(", "),
                &one.reporters.join(", "),
            ]);
        }
        say!("{table}");
    }
}

fn word(finding: &DnsFinding) -> &'static str {
    match finding.state() {
        State::Ok => "ok",
        State::Warning => "warning",
        State::Error => "error",
    }
}

fn to_json(finding: &DnsFinding) -> Value {
    // A script that shows only the message still shows the repair.
    let message = match finding.fix.as_str() {
        "" => finding.message.clone(),
        fix => format!("{} Publish: {fix}", finding.message),
    };
    json!({
        "domain": finding.domain,
        "check": finding.check,
        "state": word(finding),
        "message": message,
        "records": Vec::from_iter(finding.fix.lines()),
    })
}
