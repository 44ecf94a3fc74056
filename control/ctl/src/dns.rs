//! `dns records|check`.

use ppsw_proto::control::{CheckDnsRequest, DnsFinding, DnsRecordsRequest, dns_finding::State};
use serde_json::{Value, json};

use crate::{Failure, address::Admin, args::DnsCommand, plural::counted};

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
