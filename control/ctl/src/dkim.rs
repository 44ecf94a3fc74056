//! `dkim add|list|rotate|remove` and `secrets rotate`: manages the keys that sign messages, and the
//! secret that signs return paths.

use std::fmt;

use ppsw_control::{
    report::Time,
    state::dkim::{RETIRED_KEY_MS, signs},
};
use ppsw_interface::dkim::{short_rsa_bits, zone_text};
use ppsw_proto::control::{
    AddDkimRequest, DkimKey, ListDkimRequest, RemoveDkimRequest, RotateSecretRequest,
};
use serde::Serialize;

use crate::{
    Failure,
    address::{Admin, read, read_optional},
    args::{DkimCommand, NewKey},
};

pub(crate) async fn run(
    admin: &mut Admin,
    command: DkimCommand,
    as_json: bool,
) -> Result<(), Failure> {
    let keys = match command {
        DkimCommand::Add { key, key_file } => {
            let pem = read_optional(key_file, read)?;
            admin.add_dkim(add_request(key, pem)).await?
        }
        DkimCommand::Rotate { key } => {
            let request = AddDkimRequest { rotate: true, ..add_request(key, String::new()) };
            admin.add_dkim(request).await?
        }
        DkimCommand::List => admin.list_dkim(ListDkimRequest {}).await?,
        DkimCommand::Remove { domain, selector } => {
            let selector = selector.unwrap_or_default();
            let removed = admin.remove_dkim(RemoveDkimRequest { domain, selector }).await?;
            let removed = removed.into_inner().keys;
            crate::print(&Removed(removed.iter().map(Key::new).collect()), as_json);
            return Ok(());
        }
    };
    let keys = keys.into_inner().keys;
    print_warnings(&keys);
    crate::print(&Keys(keys.iter().map(Key::new).collect()), as_json);
    Ok(())
}

/// Warns of mistaken selectors and of short RSA keys, unless the key is retired.
fn print_warnings(keys: &[DkimKey]) {
    for key in keys.iter().filter(|key| key.retired_ms == 0) {
        if key.selector.contains("._domainkey") {
            note!(
                "warning: the name {} has _domainkey twice: the selector is only the part before it",
                record_name(key)
            );
        }
        if let Some(bits) = short_rsa_bits(&key.value) {
            note!(
                "warning: the key {} has only {bits} bits, and RFC 8301 recommends 2048: replace it with `ppswctl dkim rotate {}`",
                record_name(key),
                key.domain
            );
        }
    }
}

/// Replaces the secret that signs return paths.
pub(crate) async fn rotate_secret(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let reply = admin.rotate_secret(RotateSecretRequest {}).await?.into_inner();
    let secret = reply.secret.unwrap_or_default();
    let report = Secret { number: secret.number, by: secret.by, created: Time(secret.created_ms) };
    crate::print(&report, as_json);
    Ok(())
}

/// Builds the request for a new key. If `pem` is empty, the cluster generates the key.
fn add_request(key: NewKey, pem: String) -> AddDkimRequest {
    let NewKey { domain, selector, ed25519 } = key;
    AddDkimRequest {
        domain,
        selector: selector.unwrap_or_default(),
        ed25519,
        key: pem,
        rotate: false,
    }
}

/// Name of the DNS record of a key.
fn record_name(key: &DkimKey) -> String {
    format!("{}._domainkey.{}", key.selector, key.domain)
}

fn state_name(key: &DkimKey) -> &'static str {
    match key {
        key if signs(key) => "signing",
        key if key.retired_ms > 0 => "retired",
        _ => "waiting",
    }
}

fn describe_state(key: &Key<'_>) -> String {
    match key.state {
        "signing" => format!("signing since {}", key.signing_since),
        "retired" => {
            format!("retired: keep its record until {}", Time(key.retired.0 + RETIRED_KEY_MS))
        }
        _ => "waiting for this record:".to_owned(),
    }
}

/// Quotes the value of a TXT record for a zone file. A long value becomes several strings, which
/// are put into parentheses so that the record can be broken into lines.
fn format_txt_value(value: &str) -> String {
    let text = zone_text(value);
    if text.contains("\" \"") { format!("( {text} )") } else { text }
}

#[derive(Serialize)]
struct Key<'a> {
    domain: &'a str,
    selector: &'a str,
    algorithm: &'a str,
    record: String,
    value: &'a str,
    state: &'static str,
    created: Time,
    signing_since: Time,
    retired: Time,
    by: &'a str,
}

impl<'a> Key<'a> {
    fn new(key: &'a DkimKey) -> Self {
        Self {
            domain: &key.domain,
            selector: &key.selector,
            algorithm: &key.algorithm,
            record: record_name(key),
            value: &key.value,
            state: state_name(key),
            created: Time(key.created_ms),
            signing_since: Time(key.signing_ms),
            retired: Time(key.retired_ms),
            by: &key.by,
        }
    }
}

#[derive(Serialize)]
struct Keys<'a>(Vec<Key<'a>>);

impl fmt::Display for Keys<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for key in &self.0 {
            writeln!(f, "{} {}, {}", key.domain, key.selector, describe_state(key))?;
            writeln!(f, "{}. IN TXT {}\n", key.record, format_txt_value(key.value))?;
        }
        if self.0.is_empty() {
            writeln!(f, "no keys: `ppswctl dkim add DOMAIN` creates one")?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Removed<'a>(Vec<Key<'a>>);

impl fmt::Display for Removed<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for key in &self.0 {
            writeln!(f, "removed {}; its record may be removed in a week", key.record)?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Secret {
    number: u32,
    by: String,
    created: Time,
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "secret {} is now used for SRS and BATV tags", self.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_records_have_several_strings() {
        assert_eq!(format_txt_value("v=DKIM1"), "\"v=DKIM1\"");
        let long = "x".repeat(300);
        let expected = format!("( \"{}\" \"{}\" )", "x".repeat(255), "x".repeat(45));
        assert_eq!(format_txt_value(&long), expected);
    }
}
