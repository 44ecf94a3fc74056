//! Takes over from a local mail server: points to the import, and sends programs' mail to the node.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
};

use ppsw_config::{NODE_CONFIG_BYTES_MAX, NodeConfig};
use ppsw_sys::{Failure, files};

use super::shell::say;

/// The address at which programs expect a mail server.
pub(super) const LOCALHOST: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 25);

const SENDMAIL: &str = "/usr/lib/ppswitch-sendmail/sendmail";
const SENDMAIL_SETTINGS: &str = "/etc/ppswd/sendmail.toml";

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
