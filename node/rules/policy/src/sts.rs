//! The table `mta_sts`, which has the MTA-STS policies that the nodes serve (RFC 8461 §3.2).

use ppsw_mail::smtp::address::is_domain;

use crate::tables::Tables;

/// The table with the policy of each domain.
pub const TABLE: &str = "mta_sts";

/// Seconds for which senders keep a policy, unless its entry has another value: a week.
const DEFAULT_MAX_AGE_SECONDS: u32 = 604_800;

/// The highest `max_age` that RFC 8461 allows, in seconds: a year.
const MAX_AGE_MAX: u32 = 31_557_600;

/// Turns an entry such as `enforce mx.example.org max_age=86400` into a policy.
///
/// # Errors
/// The entry is no valid policy. The text names the word that is wrong.
pub fn policy_text(entry: &str) -> Result<String, String> {
    let mut words = entry.split([' ', '\t', ',']).filter(|word| !word.is_empty());
    let mode = words.next().unwrap_or_default();
    if !["enforce", "testing", "none"].contains(&mode) {
        return Err(format!("expected the mode enforce, testing or none, but found {mode:?}"));
    }

    let mut mx_lines = Vec::new();
    let mut max_age = DEFAULT_MAX_AGE_SECONDS;
    for word in words {
        let host = word.trim_end_matches('.');
        if let Some(seconds) = word.strip_prefix("max_age=") {
            let seconds = seconds.parse::<u32>().ok().filter(|seconds| *seconds <= MAX_AGE_MAX);
            max_age = seconds.ok_or_else(|| {
                format!("expected max_age in seconds, at most {MAX_AGE_MAX}, but found {word:?}")
            })?;
        } else if is_mx_pattern(host) {
            mx_lines.push(format!("mx: {host}\r\n"));
        } else {
            return Err(format!(
                "expected an MX host such as mx.example.org or *.example.org, or max_age=SECONDS, but found {word:?}"
            ));
        }
    }
    if mx_lines.is_empty() && mode != "none" {
        return Err(format!("expected the MX hosts of the domain after {mode:?}, but found none"));
    }
    Ok(format!("version: STSv1\r\nmode: {mode}\r\n{}max_age: {max_age}\r\n", mx_lines.concat()))
}

/// Whether this is a host name such as `mx.example.org`, or a wildcard such as `*.example.org`.
fn is_mx_pattern(host: &str) -> bool {
    host.is_ascii() && host.contains('.') && is_domain(host.strip_prefix("*.").unwrap_or(host))
}

/// Returns the numbers of the lines that give no policy, with the reasons.
pub(crate) fn faults(tables: &Tables) -> impl Iterator<Item = (usize, String)> {
    tables.entries(TABLE).filter_map(move |(key, entry, line)| {
        // Requests are looked up by their exact domain, without a final dot.
        let domain = key.trim_end_matches('.');
        if !is_domain(domain) || tables.get(TABLE, domain).is_none() {
            return Some((
                line,
                format!("expected a domain such as example.org, but found {key:?}"),
            ));
        }
        policy_text(entry).err().map(|reason| (line, reason))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_become_policies() {
        assert_eq!(
            policy_text("enforce a.example., *.b.example max_age=60").unwrap(),
            "version: STSv1\r\nmode: enforce\r\nmx: a.example\r\nmx: *.b.example\r\nmax_age: 60\r\n"
        );
        assert!(policy_text("none").is_ok());
    }

    #[test]
    fn faults_have_their_lines() {
        let text = b"a.example none\nb.example enforcing mx.example\n*.c.example none\n";
        let files = [(format!("tables/{TABLE}"), text.to_vec())].into();
        let tables = Tables::from_files(&files).unwrap();
        assert_eq!(Vec::from_iter(faults(&tables).map(|(line, _)| line)), [2, 3]);
    }

    #[test]
    fn errors_name_the_wrong_word() {
        for word in ["max_age=1w", "max-age=60", "max_age=31557601", ".a.example", "a/b", "86400"] {
            let error = policy_text(&format!("testing a.example {word}")).unwrap_err();
            assert!(error.ends_with(&format!("found {word:?}")), "{error}");
        }
        for (entry, expected) in
            [("", "the mode"), ("enforcing a.example", "\"enforcing\""), ("enforce", "MX hosts")]
        {
            assert!(policy_text(entry).unwrap_err().contains(expected), "{entry}");
        }
    }
}
