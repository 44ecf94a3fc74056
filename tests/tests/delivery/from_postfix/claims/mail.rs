//! A message of a case, and the words for what becomes of it.

use std::{collections::BTreeSet, net::IpAddr};

use ppsw_tests::client::Client;
use serde::Deserialize;

use super::ZONE;
use crate::comparison::{
    Server,
    world::{Delivery, ID_FIELD},
};

/// The fields that a server would add if they were missing.
const USUAL_FIELDS: [&str; 3] = [
    "From: author@home.example",
    "Date: Tue, 6 Jan 2026 09:00:00 +0000",
    "Message-ID: <1@home.example>",
];

/// A message. It has the expected [fate](Self::fate) in `both`, or in `postfix` and `ppswitch`.
#[derive(Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Mail {
    client: IpAddr,
    port: u16,
    pub(super) login: Option<String>,
    from: String,
    /// The parameters of `MAIL`.
    parameters: String,
    to: String,
    field: String,
    both: Option<String>,
    postfix: String,
    ppswitch: String,
}

impl Default for Mail {
    /// Returns mail from a client in `mynetworks`.
    fn default() -> Self {
        Self {
            client: [127, 40, 0, 1].into(),
            port: 25,
            login: None,
            from: "eve@home.example".to_owned(),
            parameters: String::new(),
            to: "anna@home.example".to_owned(),
            field: "Subject: Hello".to_owned(),
            both: None,
            postfix: String::new(),
            ppswitch: String::new(),
        }
    }
}

impl Mail {
    /// Returns the expected fates at Postfix and at the node.
    pub(super) fn expected(&self) -> (&str, &str) {
        match &self.both {
            Some(fate) => (fate, fate),
            None => (&self.postfix, &self.ppswitch),
        }
    }

    /// Sends the message, and returns the code of the reply that decides about it.
    pub(super) fn send(&self, server: &dyn Server, id: &str) -> u16 {
        let address = server.address(self.port == 587);
        let mut client = Client::connect_from(self.client, address).unwrap();
        client.command("EHLO client.home.example").unwrap().want(250).unwrap();
        if let Some(user) = &self.login {
            client.auth_plain(user, "any").unwrap();
        }
        let commands = [
            format!("MAIL FROM:<{}> {}", self.from, self.parameters),
            format!("RCPT TO:<{}>", self.to),
            "DATA".to_owned(),
            format!("{}\r\n\r\nA line.\r\n.", self.fields(id).join("\r\n")),
        ];
        let mut codes =
            commands.iter().map(|command| client.command(command.trim_end()).unwrap().code);
        let refusal = codes.find(|code| *code >= 400);
        client.quit();
        refusal.unwrap_or(250)
    }

    fn fields(&self, id: &str) -> Vec<String> {
        let mut fields = vec![format!("{ID_FIELD}: {id}"), self.field.clone()];
        fields.extend(USUAL_FIELDS.map(str::to_owned));
        fields
    }

    /// Describes the fate of the message: `refused` or `deferred` in the session, `discarded`, or
    /// a list of its deliveries, which ends with `waits` if the message is still queued.
    pub(super) fn fate(&self, code: u16, deliveries: &BTreeSet<Delivery>, waits: bool) -> String {
        let mut parts: Vec<_> = deliveries.iter().map(|one| self.describe(one)).collect();
        parts.sort();
        match code {
            500.. => parts.push("refused".to_owned()),
            400.. => parts.push("deferred".to_owned()),
            _ if waits => parts.push("waits".to_owned()),
            _ if parts.is_empty() => parts.push("discarded".to_owned()),
            _ => {}
        }
        parts.join("; ")
    }

    /// Describes a delivery by what is unusual about it, or as `delivered` if nothing is.
    fn describe(&self, delivery: &Delivery) -> String {
        if delivery.fields.is_empty() {
            return format!("bounce to {}", delivery.recipient);
        }
        let mut words = Vec::new();
        if delivery.sender != self.from {
            words.push(format!("from {}", delivery.sender));
        }
        if delivery.recipient != self.to {
            words.push(format!("to {}", delivery.recipient));
        }
        let hop = with_host_name(&delivery.hop);
        if hop != "mx.home.example" {
            words.push(format!("at {hop}"));
        }
        let sent = self.fields("ID");
        let removed = sent.iter().filter(|field| !delivery.fields.contains(field));
        words.extend(removed.map(|field| format!("-[{field}]")));
        let added = delivery.fields.iter().filter(|field| !sent.contains(field));
        words.extend(added.map(|field| format!("+[{field}]")));
        if words.is_empty() { "delivered".to_owned() } else { words.join(" ") }
    }
}

/// Shortens a hop such as `SMTP 127.30.0.1:25` to `mx.home.example`.
fn with_host_name(hop: &str) -> String {
    let (ip, port) = hop.trim_start_matches("SMTP ").split_once(':').unwrap();
    let record = format!(" A {ip}");
    let name = ZONE.lines().find_map(|line| line.strip_suffix(&record)).unwrap_or(ip);
    if port == "25" { name.to_owned() } else { format!("{name}:{port}") }
}
