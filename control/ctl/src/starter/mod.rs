//! `policy new`: writes the starter policy with the names of a site.

use std::{collections::BTreeMap, fmt, path::Path, process::ExitCode};

use ppsw_base::units::counted;
use ppsw_mail::{canonical, smtp::address::is_domain};
use ppsw_policy::files::TESTS;
use serde::Serialize;

use crate::{Failure, policy::write_directory};

/// The names that the starter uses.
const DOMAIN: &str = "example.edu";
const HOSTNAME: &str = "mx.example.edu";
const ALIAS_DOMAIN: &str = "example.org";

/// Longest name in the DNS (RFC 1035 section 2.3.4).
const NAME_BYTES_MAX: usize = 253;

macro_rules! starter {
    ($path:literal) => {
        ($path, include_str!(concat!("../../../../deploy/starter/", $path)))
    };
}

const FILES: [(&str, &str); 8] = [
    starter!("policy.kdl"),
    starter!("domains/example.edu/aliases"),
    starter!("tables/alias_domains"),
    starter!("tables/domainlist"),
    starter!("tables/inside"),
    starter!("users/passwd"),
    starter!("users/stores"),
    (TESTS, include_str!("tests.kdl")),
];

/// The files whose entries are only examples.
const EXAMPLES: [&str; 4] =
    ["domains/example.edu/aliases", "tables/inside", "users/passwd", "users/stores"];

pub(crate) fn write(
    dir: &Path,
    domain: &str,
    hostname: &str,
    no_examples: bool,
    as_json: bool,
) -> Result<ExitCode, Failure> {
    let files = files(domain, hostname, no_examples);
    write_directory(dir, &files)?;
    let report = Written { files: files.into_keys().collect(), dir, domain };
    crate::print(&report, as_json);
    Ok(ExitCode::SUCCESS)
}

/// Parses a domain or host name. The result needs no quoting in a policy, a table or a path.
pub(crate) fn dns_name(text: &str) -> Result<String, String> {
    let name = canonical(text);
    let is_qualified =
        name.rsplit_once('.').is_some_and(|(_, last)| last.starts_with(char::is_alphabetic));
    let has_stray_hyphen =
        name.split('.').any(|label| label.starts_with('-') || label.ends_with('-'));
    let fits_dns = name.is_ascii() && name.len() <= NAME_BYTES_MAX;
    if is_domain(&name) && is_qualified && fits_dns && !has_stray_hyphen {
        return Ok(name.into_owned());
    }
    Err(format!("expected a fully qualified name, such as {DOMAIN} or {HOSTNAME}"))
}

fn files(domain: &str, hostname: &str, no_examples: bool) -> BTreeMap<String, Vec<u8>> {
    // The site's names may contain those of the example, so no text is replaced twice.
    let rename = |text: &str| {
        let parts = text.split(HOSTNAME).map(|part| part.replace(DOMAIN, domain));
        parts.collect::<Vec<_>>().join(hostname)
    };
    let adapt = |(path, text): (&str, &str)| {
        // The site must not claim the mail of the starter's second domain.
        let lines = text.split_inclusive('\n').filter(|line| !line.starts_with(ALIAS_DOMAIN));
        let is_inactive = no_examples && EXAMPLES.contains(&path);
        let lines = lines.map(|line| match is_inactive && !line.starts_with('#') {
            true => format!("# {}", rename(line)),
            false => rename(line),
        });
        (rename(path), lines.collect::<String>().into_bytes())
    };
    FILES.into_iter().map(adapt).collect()
}

#[derive(Serialize)]
struct Written<'a> {
    files: Vec<String>,
    #[serde(skip)]
    dir: &'a Path,
    #[serde(skip)]
    domain: &'a str,
}

impl fmt::Display for Written<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { files, dir, domain } = self;
        let dir = dir.display();
        writeln!(
            f,
            "Wrote {} to {dir}. Replace the examples in these:",
            counted(files.len(), "file")
        )?;
        writeln!(f, "  tables/inside: the networks that may relay without a password")?;
        writeln!(
            f,
            "  users/stores, users/passwd: your users, their mail stores and their passwords"
        )?;
        writeln!(f, "  domains/{domain}/aliases: postmaster and other aliases")?;
        writeln!(
            f,
            "Then run `ppswctl policy test {dir}` and `ppswctl policy push {dir} --reason TEXT`."
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_of_the_example_remains() {
        for (path, content) in files("college.test", "relay.college.test", false) {
            let text = path + str::from_utf8(&content).unwrap();
            assert!(!text.contains(DOMAIN) && !text.contains(ALIAS_DOMAIN), "{text}");
        }
    }

    #[test]
    fn without_examples_only_the_domain_is_listed() {
        let files = files("college.test", "relay.college.test", true);
        let tables = files.iter().filter(|(path, _)| !path.ends_with(".kdl"));
        let lines = tables.flat_map(|(_, content)| str::from_utf8(content).unwrap().lines());
        assert_eq!(Vec::from_iter(lines.filter(|line| !line.starts_with('#'))), ["college.test"]);
    }

    #[test]
    fn names_may_resemble_those_of_the_example() {
        for domain in [ALIAS_DOMAIN, HOSTNAME, "cs.example.edu"] {
            let files = files(domain, "in.example.edu", false);
            let text = |path: &str| str::from_utf8(&files[path]).unwrap();
            assert!(text("policy.kdl").contains(r#"personality "mx" name="in.example.edu""#));
            assert_eq!(Vec::from_iter(text("tables/domainlist").lines().skip(1)), [domain]);
        }
    }

    #[test]
    fn names_are_checked_and_made_canonical() {
        assert_eq!(dns_name("Bücher.Test.").unwrap(), "xn--bcher-kva.test");
        let long = "a.".repeat(126) + "test";
        for wrong in ["", "mx", "../a.test", "a\".test", "*.test", "a-.test", "192.0.2.1", &long] {
            assert!(dns_name(wrong).is_err(), "{wrong}");
        }
    }
}
