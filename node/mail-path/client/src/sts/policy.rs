//! Reads the DNS record and the policy file of MTA-STS (RFC 8461 §3).

use std::time::Duration;

/// Longest time for which a policy may be kept: 365.25 days (RFC 8461 §3.2).
const AGE_MAX: Duration = Duration::from_secs(31_557_600);

/// Maximum number of `mx` patterns that are kept. Real policies have only a few.
const HOSTS_MAX: usize = 100;

/// A policy file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    pub mode: Mode,
    /// Names of the domain's servers. `*.` at the start stands for one label.
    pub hosts: Vec<String>,
    pub(crate) max_age: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Mail goes only to listed hosts with a valid certificate.
    Enforce,
    /// Problems are only reported.
    Testing,
    /// The domain has no policy any more.
    None,
}

impl Policy {
    /// Reads the file. Returns `None` if it is not valid: then there is no policy.
    pub fn parse(text: &str) -> Option<Self> {
        let mut version = None;
        let mut mode = None;
        let mut max_age = None;
        let mut hosts = Vec::new();
        for line in text.lines().filter(|line| !line.trim().is_empty()) {
            let (name, value) = line.split_once(':')?;
            let value = value.trim();
            // The first value of each field counts.
            match name.trim() {
                "version" => version = version.or(Some(value)),
                "mode" => mode = mode.or(Some(value)),
                "max_age" => max_age = max_age.or(Some(value)),
                "mx" if hosts.len() < HOSTS_MAX => {
                    hosts.push(value.trim_end_matches('.').to_ascii_lowercase());
                }
                _ => {}
            }
        }
        let mode = match mode? {
            "enforce" => Mode::Enforce,
            "testing" => Mode::Testing,
            "none" => Mode::None,
            _ => return None,
        };
        if version? != "STSv1" || (mode != Mode::None && hosts.is_empty()) {
            return None;
        }
        let max_age = Duration::from_secs(max_age?.parse().ok()?).min(AGE_MAX);
        Some(Self { mode, hosts, max_age })
    }

    /// Whether a host is listed.
    pub fn allows(&self, host: &str) -> bool {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        self.hosts.iter().any(|pattern| match pattern.strip_prefix("*.") {
            Some(parent) => host.split_once('.').is_some_and(|(_, rest)| rest == parent),
            None => host == *pattern,
        })
    }
}

/// Returns the id of the policy from the TXT records of `_mta-sts.DOMAIN`. Several records count as
/// none.
pub fn id(records: &[String]) -> Option<String> {
    let mut sts_records = records.iter().filter(|record| is_sts_record(record));
    let record = sts_records.next()?;
    if sts_records.next().is_some() {
        return None;
    }
    let id = record.split(';').find_map(|field| field.trim().strip_prefix("id="))?.trim();
    let is_valid = (1..=32).contains(&id.len()) && id.bytes().all(|b| b.is_ascii_alphanumeric());
    if is_valid { Some(id.to_owned()) } else { None }
}

fn is_sts_record(record: &str) -> bool {
    record.split(';').next().is_some_and(|version| version.trim() == "v=STSv1")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policies_are_read() {
        let text = "version: STSv1\r\nmode: enforce\r\nmx: Mail.example.org\r\nmx: *.example.net\r\n\
                    max_age: 86400\r\nnew: x\r\n";
        let policy = Policy::parse(text).unwrap();
        assert_eq!((policy.mode, policy.max_age.as_secs()), (Mode::Enforce, 86_400));
        for (host, allowed) in [
            ("mail.example.org", true),
            ("MAIL.example.org.", true),
            ("a.example.net", true),
            ("a.b.example.net", false),
            ("example.net", false),
            ("example.org", false),
        ] {
            assert_eq!(policy.allows(host), allowed, "{host}");
        }
        assert!(Policy::parse("version: STSv1\nmode: none\nmax_age: 1\n").is_some());
        for wrong in [
            "",
            "<html>",
            "version: STSv2\nmode: none\nmax_age: 1\n",
            "version: STSv1\nmode: enforce\nmax_age: 1\n",
            "version: STSv1\nmode: none\n",
            "version: STSv1\nmode: none\nmax_age: -1\n",
        ] {
            assert_eq!(Policy::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn records_are_read() {
        let id_of = |records: &[&str]| {
            id(&records.iter().map(|record| (*record).to_owned()).collect::<Vec<_>>())
        };
        assert_eq!(id_of(&["v=spf1", "v=STSv1; id=20260101;"]).as_deref(), Some("20260101"));
        for wrong in [
            &["v=STSv1; id="] as &[&str],
            &["v=STSv1"],
            &["v=STSv12; id=1"],
            &["v=STSv1; id=a b"],
            &["v=STSv1; id=1", "v=STSv1; id=2"],
        ] {
            assert_eq!(id_of(wrong), None, "{wrong:?}");
        }
    }
}
