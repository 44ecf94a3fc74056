//! Turns the settings of ldap_table(5) into a call of `ldapsearch`.
//!
//! Postfix puts the lookup key into its filter, as in `(mail=%s)`. To list all entries, each
//! such comparison becomes a presence test, `(mail=*)`. The search then returns the compared
//! attributes, from which the keys of the table are built, along with the result attributes.

use super::query::{
    DEPTH_MAX, Export, KeyComparison, KeyPart, QUERY_BYTES_MAX, QueryError, Settings,
    merge_alternatives,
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

/// Returns the search that lists all entries which the table can find.
pub(super) fn export(settings: &Settings) -> Result<Export, QueryError> {
    settings.reject_unknown(KNOWN_SETTINGS)?;
    if settings.get("bind") == Some("sasl") || settings.is_on("chase_referrals") {
        return Err(QueryError::SaslOrReferrals);
    }

    let base = settings.get("search_base").unwrap_or_default();
    let filter = settings.get("query_filter").unwrap_or("(mailacceptinggeneralid=%s)");
    if base.contains('%') || filter.len() > QUERY_BYTES_MAX {
        return Err(QueryError::TooComplex);
    }
    let filter = if filter.starts_with('(') { filter.to_owned() } else { format!("({filter})") };
    let mut matches = Vec::new();
    let conditions =
        extract_key_comparisons(&filter, 0, &mut matches).ok_or(QueryError::TooComplex)?;

    let results = result_attributes(settings)?;

    let mut command = base_command(settings);
    let mut password_advice = String::new();
    let is_anonymous = matches!(settings.get("bind"), Some("no" | "none"));
    if !is_anonymous && let Some(name) = settings.get("bind_dn") {
        command.extend(["-D", name, "-y", PASSWORD_FILE].map(str::to_owned));
        password_advice = format!(" Write bind_pw into {PASSWORD_FILE}, without a line end.");
    }

    let scope = settings.get("scope").unwrap_or("sub");
    command.extend(["-b", base, "-s", scope, "-a", dereference_mode(settings)].map(str::to_owned));
    command.push(format!("(&{conditions}{})", presence_filter(&results)));
    for (_, key_attributes) in &matches {
        command.extend_from_slice(key_attributes);
    }
    command.extend_from_slice(&results);
    Ok(Export { command, matches, results, password_advice })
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

/// Moves the comparisons with the key into `matches`, and returns the conditions that remain.
/// Returns `None` if the filter uses the key in a way that cannot be translated.
fn extract_key_comparisons(
    filter: &str,
    depth: usize,
    matches: &mut Vec<KeyComparison>,
) -> Option<String> {
    if !filter.contains('%') {
        return Some(filter.to_owned());
    }
    if depth < DEPTH_MAX
        && let Some(operands) = operands(filter, "(&")
    {
        let mut conditions = String::new();
        for operand in operands {
            conditions.push_str(&extract_key_comparisons(operand, depth + 1, matches)?);
        }
        return Some(conditions);
    }
    let (part, attributes) = parse_comparison(filter, depth)?;
    let condition = presence_filter(&attributes);
    matches.push((part, attributes));
    Some(condition)
}

/// Parses a comparison of an attribute with the key, or an "or" of such comparisons.
fn parse_comparison(filter: &str, depth: usize) -> Option<KeyComparison> {
    if depth < DEPTH_MAX
        && let Some(operands) = operands(filter, "(|")
    {
        return merge_alternatives(
            operands.into_iter().map(|operand| parse_comparison(operand, depth + 1)),
        );
    }
    let (name, mut value) = filter.strip_prefix('(')?.strip_suffix(')')?.split_once('=')?;
    // A table source removes the kind of address from these attributes of Active Directory.
    if ["proxyaddresses", "targetaddress"].contains(&&*name.to_lowercase()) {
        value = value.strip_prefix("smtp:").or_else(|| value.strip_prefix("SMTP:"))?;
    }
    if !is_attribute(name) {
        return None;
    }
    Some((KeyPart::parse(value)?, vec![name.to_owned()]))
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
