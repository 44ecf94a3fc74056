//! `dkim add|list|rotate|remove` and `secrets rotate`.

use ppsw_control::secrets::dkim::{short_rsa_bits, zone_text};
use ppsw_control::state::dkim::{RETIRED_KEY_MS, signs};
use ppsw_proto::control::{
    AddDkimRequest, DkimKey, ListDkimRequest, RemoveDkimRequest, RotateSecretRequest,
};
use serde_json::{Value, json};

use crate::{
    Failure,
    address::{Admin, read},
    age::rfc3339,
    args::{DkimCommand, NewKey},
};

pub(crate) async fn run(
    admin: &mut Admin,
    command: DkimCommand,
    as_json: bool,
) -> Result<(), Failure> {
    let keys = match command {
        DkimCommand::Add { key, key_file } => {
            let pem = key_file.map(|file| read(&file)).transpose()?.unwrap_or_default();
            admin.add_dkim(request(key, pem, false)).await?
        }
        DkimCommand::Rotate { key } => admin.add_dkim(request(key, String::new(), true)).await?,
        DkimCommand::List => admin.list_dkim(ListDkimRequest {}).await?,
        DkimCommand::Remove { domain, selector } => {
            let selector = selector.unwrap_or_default();
            let removed = admin.remove_dkim(RemoveDkimRequest { domain, selector }).await?;
            let removed = removed.into_inner().keys;
            if as_json {
                say!("{}", removed.iter().map(to_json).collect::<Value>());
            } else {
                for key in removed {
                    say!("removed {}; its record may be removed in a week", record(&key));
                }
            }
            return Ok(());
        }
    };
    let keys = keys.into_inner().keys;
    for key in keys.iter().filter(|key| key.retired_ms == 0) {
        if key.selector.contains("._domainkey") {
            note!(
                "warning: the name {} has _domainkey twice: the selector is only the part before it",
                record(key)
            );
        }
        if let Some(bits) = short_rsa_bits(&key.value) {
            note!(
                "warning: the key {} has only {bits} bits, and RFC 8301 recommends 2048: replace it with `ppswctl dkim rotate {}`",
                record(key),
                key.domain
            );
        }
    }
    if as_json {
        say!("{}", keys.iter().map(to_json).collect::<Value>());
        return Ok(());
    }
    for key in &keys {
        say!("{} {}, {}", key.domain, key.selector, explain(key));
        say!("{}. IN TXT {}\n", record(key), strings(&key.value));
    }
    if keys.is_empty() {
        say!("no keys: `ppswctl dkim add DOMAIN` creates one");
    }
    Ok(())
}

/// Replaces the secret that marks return paths.
pub(crate) async fn rotate_secret(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let reply = admin.rotate_secret(RotateSecretRequest {}).await?.into_inner();
    let secret = reply.secret.unwrap_or_default();
    if as_json {
        let created = rfc3339(secret.created_ms);
        say!("{}", json!({ "number": secret.number, "by": secret.by, "created": created }));
    } else {
        say!("secret {} is now used for SRS and BATV tags", secret.number);
    }
    Ok(())
}

fn request(key: NewKey, pem: String, rotate: bool) -> AddDkimRequest {
    let NewKey { domain, selector, ed25519 } = key;
    AddDkimRequest { domain, selector: selector.unwrap_or_default(), ed25519, key: pem, rotate }
}

/// Name of the DNS record of a key.
fn record(key: &DkimKey) -> String {
    format!("{}._domainkey.{}", key.selector, key.domain)
}

fn state(key: &DkimKey) -> &'static str {
    match key {
        key if signs(key) => "signing",
        key if key.retired_ms > 0 => "retired",
        _ => "waiting",
    }
}

fn explain(key: &DkimKey) -> String {
    let time = |ms: u64| rfc3339(ms).as_str().unwrap_or("-").to_owned();
    match state(key) {
        "signing" => format!("signing since {}", time(key.signing_ms)),
        "retired" => {
            format!("retired: keep its record until {}", time(key.retired_ms + RETIRED_KEY_MS))
        }
        _ => "waiting for this record:".to_owned(),
    }
}

/// Puts a record of several strings into parentheses, so that it can be broken into lines.
fn strings(value: &str) -> String {
    let text = zone_text(value);
    if text.contains("\" \"") { format!("( {text} )") } else { text }
}

fn to_json(key: &DkimKey) -> Value {
    json!({
        "domain": key.domain,
        "selector": key.selector,
        "algorithm": key.algorithm,
        "record": record(key),
        "value": key.value,
        "state": state(key),
        "created": rfc3339(key.created_ms),
        "signing_since": rfc3339(key.signing_ms),
        "retired": rfc3339(key.retired_ms),
        "by": key.by,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_records_have_several_strings() {
        assert_eq!(strings("v=DKIM1"), "\"v=DKIM1\"");
        let long = "x".repeat(300);
        let expected = format!("( \"{}\" \"{}\" )", "x".repeat(255), "x".repeat(45));
        assert_eq!(strings(&long), expected);
    }
}
