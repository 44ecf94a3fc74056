//! `policy new`: writes the starter policy with the names of a site.
//!
//! The templates are compiled into the program. They use example names, which are replaced by the
//! site's in both the contents and the paths of the files.

mod values;

use std::{collections::BTreeMap, fmt, num::NonZeroU16, process::ExitCode};

use ppsw_base::units::counted;
use ppsw_policy::{POLICY, files::TESTS};
use serde::Serialize;

pub(crate) use self::values::{Provider, dns_name, login, network};
use crate::{Failure, args::NewPolicy, policy::write_directory};

/// The names that the starter uses.
const EXAMPLE_DOMAIN: &str = "example.edu";
const EXAMPLE_HOSTNAME: &str = "mx.example.edu";
const EXAMPLE_ALIAS_DOMAIN: &str = "example.org";

/// The table of the networks that may relay without a password.
const INSIDE_TABLE: &str = "tables/inside";

const SMTP_PORT: u16 = 25;
const SUBMISSION_PORT: u16 = 587;
const IMPLICIT_TLS_PORT: u16 = 465;

/// Expands to the path and the content of a file in `deploy/starter`.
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

/// The templates for `--relay-only`. [`routing`] generates the rest of their policy.
const RELAY_FILES: [(&str, &str); 4] = [
    (POLICY, include_str!("relay.kdl")),
    starter!("tables/inside"),
    starter!("users/passwd"),
    (TESTS, include_str!("relay-tests.kdl")),
];

/// The files whose entries are only examples.
const EXAMPLE_FILES: [&str; 4] =
    ["domains/example.edu/aliases", INSIDE_TABLE, "users/passwd", "users/stores"];

/// Ends a policy that has no users. Its domain may already get mail, which must not bounce.
const AWAIT_USERS: &str = r#"
// Until there is a user or an alias, mail for our domains is deferred instead of refused.
await_users "users/stores"
"#;

pub(crate) fn write(options: &NewPolicy, as_json: bool) -> Result<ExitCode, Failure> {
    let files = generate_files(options);
    write_directory(&options.dir, &files)?;
    let report = Written { files: files.into_keys().collect(), options };
    crate::print(&report, as_json);
    Ok(ExitCode::SUCCESS)
}

/// Returns the contents of the new policy directory, keyed by relative path.
fn generate_files(options: &NewPolicy) -> BTreeMap<String, Vec<u8>> {
    let templates: &[_] = if options.relay_only { &RELAY_FILES } else { &FILES };
    let mut files = BTreeMap::new();
    for (path, template) in templates {
        let mut text = adapt_template(path, template, options);
        if *path == INSIDE_TABLE {
            text.extend(options.network.iter().map(|network| format!("{network}\n")));
        }
        if *path == POLICY && options.relay_only {
            text += &routing(options);
        } else if *path == POLICY && options.no_examples {
            text += AWAIT_USERS;
        }
        files.insert(replace_example_names(path, options), text.into_bytes());
    }
    files
}

/// Puts the site's names into a template, and comments out the examples that are not wanted.
fn adapt_template(path: &str, template: &str, options: &NewPolicy) -> String {
    let is_replaced = path == INSIDE_TABLE && !options.network.is_empty();
    let is_commented_out = is_replaced || (options.no_examples && EXAMPLE_FILES.contains(&path));
    let mut text = String::new();
    // The site must not claim the mail of the starter's second domain.
    for line in
        template.split_inclusive('\n').filter(|line| !line.starts_with(EXAMPLE_ALIAS_DOMAIN))
    {
        if is_commented_out && !line.starts_with('#') {
            text += "# ";
        }
        text += &replace_example_names(line, options);
    }
    text
}

/// Replaces the example names with the site's. Those may contain the example names, so no text must
/// be replaced twice.
fn replace_example_names(text: &str, options: &NewPolicy) -> String {
    let parts =
        text.split(EXAMPLE_HOSTNAME).map(|part| part.replace(EXAMPLE_DOMAIN, &options.domain));
    Vec::from_iter(parts).join(&options.hostname)
}

/// Returns the routers and transports of a relay.
fn routing(options: &NewPolicy) -> String {
    let router = match &options.provider {
        Some(Provider { host, .. }) => format!(r#"manualroute "provider" route="{host}""#),
        None => r#"dnslookup "internet""#.to_owned(),
    };
    let usual_port = if options.provider_user.is_some() { SUBMISSION_PORT } else { SMTP_PORT };
    let port = options.provider.as_ref().and_then(|provider| provider.port);
    let port = port.map_or(usual_port, NonZeroU16::get);

    let mut transport = format!(r#"smtp "smtp" port={port} long-lines="fold-unsigned""#);
    if port == IMPLICIT_TLS_PORT {
        transport += " tls-implicit=#true";
    }
    if port == IMPLICIT_TLS_PORT || options.provider_user.is_some() {
        transport += r#" tls="verify""#;
    }
    if let Some(user) = &options.provider_user {
        transport += " \\\n        ";
        transport += &format!(
            r#"auth="plain" auth-user="{user}" auth-password-file="/etc/ppswd/relay-password""#
        );
    }
    format!("routers {{\n    {router} transport=\"smtp\"\n}}\ntransports {{\n    {transport}\n}}\n")
}

#[derive(Serialize)]
struct Written<'a> {
    files: Vec<String>,
    #[serde(skip)]
    options: &'a NewPolicy,
}

impl fmt::Display for Written<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let NewPolicy { dir, domain, relay_only, .. } = self.options;
        let dir = dir.display();
        let files = counted(self.files.len(), "file");
        writeln!(f, "Wrote {files} to {dir}. Replace the examples in these:")?;
        writeln!(f, "  tables/inside: the networks that may relay without a password")?;
        if *relay_only {
            writeln!(f, "  users/passwd: the devices and people that log in")?;
        } else {
            writeln!(
                f,
                "  users/stores, users/passwd: your users, their mail stores and their passwords"
            )?;
            writeln!(f, "  domains/{domain}/aliases: postmaster and other aliases")?;
        }
        writeln!(
            f,
            "Then run `ppswctl policy test {dir}` and `ppswctl policy push {dir} --reason TEXT`."
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(domain: &str, hostname: &str, no_examples: bool) -> BTreeMap<String, Vec<u8>> {
        generate_files(&NewPolicy {
            dir: "policy".into(),
            domain: domain.to_owned(),
            hostname: hostname.to_owned(),
            no_examples,
            relay_only: false,
            network: Vec::new(),
            provider: None,
            provider_user: None,
        })
    }

    #[test]
    fn no_name_of_the_example_remains() {
        for (path, content) in files("college.test", "relay.college.test", false) {
            let text = path + str::from_utf8(&content).unwrap();
            assert!(
                !text.contains(EXAMPLE_DOMAIN) && !text.contains(EXAMPLE_ALIAS_DOMAIN),
                "{text}"
            );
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
        for domain in [EXAMPLE_ALIAS_DOMAIN, EXAMPLE_HOSTNAME, "cs.example.edu"] {
            let files = files(domain, "in.example.edu", false);
            let text = |path: &str| str::from_utf8(&files[path]).unwrap();
            assert!(text("policy.kdl").contains(r#"personality "mx" name="in.example.edu""#));
            assert_eq!(Vec::from_iter(text("tables/domainlist").lines().skip(1)), [domain]);
        }
    }
}
