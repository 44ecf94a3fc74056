//! Deals with other mail servers on this machine, and sends local programs' mail through the node.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
};

use ppsw_config::{NODE_CONFIG_BYTES_MAX, NodeConfig};
use ppsw_sys::{Failure, files};

use super::shell::{say, systemctl};

/// The address at which programs expect a mail server.
pub(super) const LOCALHOST: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 25);

/// The units of other mail servers.
const MAIL_SERVER_UNITS: [&str; 7] =
    ["postfix", "exim4", "exim", "sendmail", "opensmtpd", "maddy", "stalwart"];

const SENDMAIL: &str = "/usr/lib/ppswitch-sendmail/sendmail";
const SENDMAIL_SETTINGS: &str = "/etc/ppswd/sendmail.toml";

/// Returns the other mail servers that are running.
pub(super) fn running_servers() -> Vec<&'static str> {
    MAIL_SERVER_UNITS.into_iter().filter(|unit| systemctl(&["is-active", unit]).is_ok()).collect()
}

/// Disables the mail servers that are stopped but still enabled. Otherwise they would race the node
/// for port 25 at each boot.
pub(super) fn disable_stopped_servers() {
    let running = running_servers();
    for unit in MAIL_SERVER_UNITS {
        if running.contains(&unit) {
            say(&format!("{unit} is active too, and stays as it is."));
        } else if systemctl(&["is-enabled", unit]).is_ok_and(|state| state == "enabled") {
            disable(unit);
        }
    }
}

fn disable(unit: &str) {
    match systemctl(&["disable", unit]) {
        Ok(_) => say(&format!(
            "Disabled {unit}, so that it cannot take port 25 at the next boot. Any mail in its queue stays there."
        )),
        Err(error) => say(&format!(
            "Warning: {unit} may take port 25 at the next boot, so disable it. {error}"
        )),
    }
}

/// Tells the operator how to import the configuration of Postfix, if there is one.
pub(super) fn mention_import() {
    if files::exists(Path::new("/etc/postfix/main.cf")) {
        say(
            "Found a configuration in /etc/postfix. To keep its rules, use `ppswctl import postfix`: \
             /usr/share/doc/ppswitch/guides/from-postfix.md",
        );
    }
}

/// Makes `ppswitch-sendmail` send from `domain`, because mail from the machine's own name could get
/// no replies.
pub(super) fn connect_sendmail(config: &NodeConfig, domain: &str) -> Result<(), Failure> {
    if !config.takes_mail_at(LOCALHOST) {
        return Ok(());
    }
    if !files::exists(Path::new(SENDMAIL)) {
        say(
            "Warning: the mail of cron and other programs that call sendmail does not go through this node. Install the \
             package ppswitch-sendmail, and repeat this command.",
        );
        return Ok(());
    }

    let path = Path::new(SENDMAIL_SETTINGS);
    let content = files::read(path, NODE_CONFIG_BYTES_MAX).unwrap_or_default();
    let settings: toml::Table = toml::from_slice(&content).unwrap_or_default();
    if settings.get("address") != Some(&vec![LOCALHOST.to_string()].into()) {
        say(&format!("Kept {SENDMAIL_SETTINGS}, whose address is not {LOCALHOST}."));
    } else if !settings.contains_key("domain") {
        files::append(path, format!("\ndomain = {}\n", toml::Value::from(domain)).as_bytes())?;
        say(&format!("Programs now send as {domain}. Say in /etc/aliases who gets root's mail."));
    } else if let Some(other) = settings.get("domain")
        && other.as_str() != Some(domain)
    {
        say(&format!(
            "Warning: programs send as {other}, not as {domain}. Check {SENDMAIL_SETTINGS}."
        ));
    }
    Ok(())
}
