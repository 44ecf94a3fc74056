//! Turns the settings of ldap_table(5) into a call of `ldapsearch`.
//!
//! Postfix puts the lookup key into its filter, as in `(mail=%s)`. To list all entries, each
//! such comparison becomes a presence test, `(mail=*)`. The search then returns the compared
//! attributes, from which the keys of the table are built, along with the result attributes.
//!
//! The alternatives of a filter share one search if their other conditions are the same. Otherwise
//! a shell runs several searches, and each asks only for the attributes of its own alternatives.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    error::QueryError,
    query::{
        Alternatives, DEPTH_MAX, Export, KeyPart, Purpose, QUERY_BYTES_MAX, Settings, all_of,
        any_of, placeholder,
    },
};
use crate::read::text::words;

/// The settings that are translated, or that cannot change the result.
const KNOWN_SETTINGS: &str = "\
    server_host server_port search_base query_filter result_attribute scope bind \
    bind_dn bind_pw version timeout debuglevel dereference size_limit recursion_limit cache \
    chase_referrals start_tls tls_require_cert tls_ca_cert_file tls_ca_cert_dir tls_cert tls_key";

/// Settings of TLS, and their names in ldap.conf(5).
const TLS_FILES: [(&str, &str); 4] = [
    ("tls_ca_cert_file", "TLS_CACERT"),
    ("tls_ca_cert_dir", "TLS_CACERTDIR"),
    ("tls_cert", "TLS_CERT"),
    ("tls_key", "TLS_KEY"),
];

const PASSWORD_FILE: &str = "/etc/ppswd/ldap.password";

const SUBSTRING_ADVICE: &str = "The copy has only whole addresses, as if the filter had smtp:%s without stars. \
    With the stars, Postfix also finds any key with which an address begins.";

/// An operand of the "and" that makes up one alternative of a filter.
#[derive(Clone)]
enum Term<'a> {
    /// A filter that does not depend on the key.
    Condition(&'a str),
    Comparison {
        part: KeyPart,
        attribute: &'a str,
        has_stars: bool,
    },
}

/// The attributes from which one alternative takes its keys, in the order of their parts.
type KeyAttributes<'a> = BTreeSet<(KeyPart, &'a str)>;

/// The alternatives of a filter, by the conditions that they have apart from the key.
type Searches<'a> = BTreeMap<BTreeSet<&'a str>, BTreeSet<KeyAttributes<'a>>>;

/// Returns the search that lists all entries which the table can find.
pub(super) fn export(settings: &Settings, purpose: Purpose) -> Result<Export, QueryError> {
    if settings.get("special_result_attribute").is_some() {
        return Err(QueryError::References);
    }
    settings.reject_unknown(KNOWN_SETTINGS)?;
    if settings.get("bind") == Some("sasl") || settings.is_on("chase_referrals") {
        return Err(QueryError::SaslOrReferrals);
    }

    let base = settings.get("search_base").unwrap_or_default();
    if base.contains('%') {
        return Err(QueryError::BaseWithKey);
    }
    let filter = settings.get("query_filter").unwrap_or("(mailacceptinggeneralid=%s)");
    if filter.len() > QUERY_BYTES_MAX {
        return Err(QueryError::TooComplex);
    }
    let filter = if filter.starts_with('(') { filter.to_owned() } else { format!("({filter})") };
    let alternatives = alternatives(&filter, 0)?;
    let searches = group_by_conditions(&alternatives);

    let mut export = Export { command: base_command(settings), ..Export::default() };
    for attributes in searches.values().flatten() {
        export.keys.insert(key_template(attributes)?);
    }
    let results = result_attributes(settings)?;
    let has_result = presence_filter(&results);
    if !purpose.keys_only {
        export.results = results;
    }

    let is_anonymous = matches!(settings.get("bind"), Some("no" | "none"));
    if !is_anonymous && let Some(name) = settings.get("bind_dn") {
        export.command.extend(["-D", name, "-y", PASSWORD_FILE].map(str::to_owned));
        export.advice.push(format!("Write bind_pw into {PASSWORD_FILE}, without a line end."));
    }
    let mut terms = alternatives.iter().flatten();
    if terms.any(|term| matches!(term, Term::Comparison { has_stars: true, .. })) {
        export.advice.push(SUBSTRING_ADVICE.to_owned());
    }

    let scope = settings.get("scope").unwrap_or("sub");
    let place = ["-b", base, "-s", scope, "-a", dereference_mode(settings)];
    export.command.extend(place.map(str::to_owned));
    let arguments = search_arguments(&searches, &has_result, &export.results)?;
    export.command = run_each(export.command, &arguments);
    Ok(export)
}

/// Returns the names of the attributes that hold the values of the table.
fn result_attributes(settings: &Settings) -> Result<Vec<String>, QueryError> {
    let results = words(settings.get("result_attribute").unwrap_or("maildrop"));
    let results: Vec<String> = results.into_iter().map(str::to_owned).collect();
    if !results.iter().all(|name| is_attribute(name)) {
        return Err(QueryError::TooComplex);
    }
    Ok(results)
}

/// Returns the word of `ldapsearch` for Postfix's number that says when to follow LDAP aliases.
fn dereference_mode(settings: &Settings) -> &'static str {
    match settings.get("dereference") {
        Some("1") => "search",
        Some("2") => "find",
        Some("3") => "always",
        _ => "never",
    }
}

fn server_url(host: &str, default_port: &str) -> String {
    if host.contains("://") {
        host.to_owned()
    } else if host.contains(':') {
        format!("ldap://{host}")
    } else {
        format!("ldap://{host}:{default_port}")
    }
}

/// Returns the start of the command, with the options for reaching the server.
fn base_command(settings: &Settings) -> Vec<String> {
    let port = settings.get("server_port").unwrap_or("389");
    let hosts = words(settings.get("server_host").unwrap_or("localhost"));
    let urls: Vec<_> = hosts.into_iter().map(|host| server_url(host, port)).collect();
    let urls = urls.join(" ");

    // Use a simple bind (`-x`), print plain LDIF (`-LLL`), and fetch pages of 500 entries (`-E`).
    let start = ["/usr/bin/ldapsearch", "-x", "-LLL", "-E", "pr=500/noprompt", "-H", &urls];
    let mut command = start.map(str::to_owned).to_vec();
    if settings.is_on("start_tls") {
        command.push("-ZZ".to_owned());
    }
    for (setting, option) in TLS_FILES {
        if let Some(path) = settings.get(setting) {
            command.extend(["-o".to_owned(), format!("{option}={path}")]);
        }
    }
    command
}

/// Multiplies out those parts of a filter that depend on the key.
fn alternatives(filter: &str, depth: usize) -> Result<Alternatives<Term<'_>>, QueryError> {
    if !filter.contains('%') {
        return Ok(vec![vec![Term::Condition(filter)]]);
    }
    if depth > DEPTH_MAX {
        return Err(QueryError::TooComplex);
    }
    if let Some(operands) = operands(filter, "(&") {
        return all_of(operands.into_iter().map(|operand| alternatives(operand, depth + 1)));
    }
    if let Some(operands) = operands(filter, "(|") {
        return any_of(operands.into_iter().map(|operand| alternatives(operand, depth + 1)));
    }
    Ok(vec![vec![parse_comparison(filter)?]])
}

/// Parses a comparison of an attribute with the key.
fn parse_comparison(filter: &str) -> Result<Term<'_>, QueryError> {
    let inner = filter.strip_circumfix('(', ')');
    let (attribute, written) = inner
        .and_then(|inner| inner.split_once('='))
        .filter(|(attribute, _)| is_attribute(attribute))
        .ok_or(QueryError::TooComplex)?;

    let mut value = written;
    // A table source removes the kind of address from these attributes of Active Directory.
    if ["proxyaddresses", "targetaddress"].contains(&&*attribute.to_lowercase()) {
        value = match value.trim_matches('*').split_once(':') {
            Some((kind, address)) if kind.eq_ignore_ascii_case("smtp") => address,
            _ => return Err(QueryError::UntypedAddress),
        };
    }
    let part = match value {
        "%s" | "%u@%d" => KeyPart::Whole,
        "%u" => KeyPart::Local,
        "%d" => KeyPart::Domain,
        _ if value.contains('*') => return Err(QueryError::UnlistedKeys),
        _ => return Err(QueryError::TooComplex),
    };
    let has_stars = written.contains('*');
    if has_stars && part != KeyPart::Whole {
        return Err(QueryError::UnlistedKeys);
    }
    Ok(Term::Comparison { part, attribute, has_stars })
}

fn group_by_conditions<'a>(alternatives: &[Vec<Term<'a>>]) -> Searches<'a> {
    let mut searches = Searches::new();
    for terms in alternatives {
        let mut conditions = BTreeSet::new();
        let mut attributes = KeyAttributes::new();
        for term in terms {
            match *term {
                Term::Condition(filter) => conditions.insert(filter),
                Term::Comparison { part, attribute, .. } => attributes.insert((part, attribute)),
            };
        }
        searches.entry(conditions).or_default().insert(attributes);
    }
    searches
}

/// Returns the template for the keys of an alternative, and the part of the key that it yields.
fn key_template(attributes: &KeyAttributes<'_>) -> Result<(KeyPart, String), QueryError> {
    match Vec::from_iter(attributes.iter().copied())[..] {
        [] => Err(QueryError::UnlistedKeys),
        [(part, attribute)] => Ok((part, placeholder(attribute))),
        [(KeyPart::Local, local), (KeyPart::Domain, domain)] => {
            Ok((KeyPart::Whole, format!("{}@{}", placeholder(local), placeholder(domain))))
        }
        _ => Err(QueryError::TooComplex),
    }
}

/// Returns the filter and the attributes of each search.
fn search_arguments(
    searches: &Searches<'_>,
    has_result: &str,
    results: &[String],
) -> Result<Vec<Vec<String>>, QueryError> {
    let mut arguments = Vec::new();
    for (conditions, alternatives) in searches {
        let names: BTreeSet<&str> = alternatives.iter().flatten().map(|(_, name)| *name).collect();
        let mut attributes = Vec::from_iter(names.into_iter().map(str::to_owned));
        let has_key = presence_filter(&attributes);
        attributes.extend_from_slice(results);

        // A template applies to every entry that has its attributes, whichever search found it.
        let filled = searches.values().flatten().filter(|key| is_filled_by(key, &attributes));
        for key in filled {
            let mut allowing = searches.iter().filter(|(_, keys)| keys.contains(key));
            if !allowing.any(|(required, _)| required.is_subset(conditions)) {
                return Err(QueryError::TooComplex);
            }
        }

        let conditions = String::from_iter(conditions.iter().copied());
        attributes.insert(0, format!("(&{conditions}{has_key}{has_result})"));
        arguments.push(attributes);
    }
    Ok(arguments)
}

fn is_filled_by(key: &KeyAttributes<'_>, attributes: &[String]) -> bool {
    key.iter().all(|(_, name)| attributes.iter().any(|other| other.eq_ignore_ascii_case(name)))
}

/// Returns the command that runs `command` with each list of further arguments, and fails if one of
/// the runs does.
fn run_each(command: Vec<String>, arguments: &[Vec<String>]) -> Vec<String> {
    if let [only] = arguments {
        return [&command[..], only].concat();
    }
    let mut runs = Vec::new();
    for words in arguments {
        let words = words.iter().map(|word| format!(" '{}'", word.replace('\'', r"'\''")));
        runs.push(format!("\"$@\"{}", String::from_iter(words)));
    }
    // The word after the script is its name, and `"$@"` stands for the words after that.
    let shell = ["/bin/sh", "-c", &runs.join(" && "), "sh"].map(str::to_owned);
    shell.into_iter().chain(command).collect()
}

/// Splits a filter into its operands, if it begins with `start`, which is `(&` or `(|`. Counting
/// parentheses is enough, because those in values are escaped (RFC 4515).
fn operands<'a>(filter: &'a str, start: &str) -> Option<Vec<&'a str>> {
    let inner = filter.strip_prefix(start)?.strip_suffix(')')?.trim();
    let mut depth = 0;
    let pieces = inner.split_inclusive(|c| {
        depth += i32::from(c == '(') - i32::from(c == ')');
        c == ')' && depth == 0
    });
    Some(pieces.map(str::trim).collect())
}

/// Writes the filter for entries that have at least one of these attributes. For `mail` and `uid`,
/// that is `(|(mail=*)(uid=*))`.
fn presence_filter(attributes: &[String]) -> String {
    // The separator closes one presence test and opens the next.
    format!("(|({}=*))", attributes.join("=*)("))
}

fn is_attribute(name: &str) -> bool {
    name.starts_with(char::is_alphabetic)
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
}
