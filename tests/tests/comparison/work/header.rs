//! Header fields, as people and careless programs write them.

use super::{Generator, mail::Sender};

/// The forms of a field with addresses. `LOCAL` is the local part of `ADDRESS`.
const MAILBOXES: [&str; 22] = [
    "ADDRESS",
    "<ADDRESS>",
    "Anna Berg <ADDRESS>",
    "\"Berg, Anna\" <ADDRESS>",
    "Berg, Anna <ADDRESS>",
    "Dr. A. Berg <ADDRESS>",
    "Berg & Sons (Sales) <ADDRESS>",
    "Support: Tickets <ADDRESS>",
    "[Shop] 24\" screens <ADDRESS>",
    "\"Anna \\\"Ann\\\" Berg\" <ADDRESS>",
    "ADDRESS (Anna Berg)",
    "ADDRESS <ADDRESS>",
    "=?UTF-8?Q?J=C3=B6rg_M=C3=BCller?= <ADDRESS>",
    "=?ISO-8859-1?Q?M=FCller=2C_J=F6rg?= <ADDRESS>",
    "Jörg Müller <ADDRESS>",
    "Anna Berg\r\n\t<ADDRESS>",
    "ADDRESS, Erik <erik@far.example>",
    "Team: ADDRESS, erik@far.example;",
    "LOCAL",
    "LOCAL (Cron Daemon)",
    "Anna <LOCAL>",
    "Anna Berg",
];

const SUBJECTS: [&str; 8] = [
    "Subject: Lunch",
    "Subject: Re: [club] Lunch",
    "Subject: [EXTERNAL] Fwd: Lunch",
    "Subject: =?UTF-8?B?R3LDvMOfZQ==?=",
    "Subject: Grüße",
    "Subject: A subject that is so long that the program\r\n has folded it",
    "subject:help",
    "Comments: There is no subject in",
];

const OTHER_FIELDS: [&str; 20] = [
    "Bcc: hidden@far.example",
    "Cc: undisclosed-recipients:;",
    "Sender: office@far.example",
    "Return-Path: <earlier@far.example>",
    "Delivered-To: earlier@far.example",
    "Received: from a.far.example by b.far.example; Mon, 1 Mar 2021 08:59:00 +0000",
    "Resent-From: erik@far.example\r\nResent-To: dora",
    "Auto-Submitted: auto-replied",
    "Auto-Submitted: auto-generated",
    "Precedence: bulk",
    "List-Id: <other.far.example>\r\nList-Unsubscribe: <mailto:leave@far.example>",
    "In-Reply-To: <1@far.example>\r\nReferences: <0@far.example>\r\n <1@far.example>",
    "Disposition-Notification-To: erik@far.example",
    "Authentication-Results: node.ppswitch.example; dmarc=pass",
    "DKIM-Signature: v=1; a=rsa-sha256; d=far.example; s=gone; h=from; bh=AAAA; b=AAAA",
    "X-Spam: No",
    "X-Original-To: earlier@far.example",
    "Feedback-ID: 1:2:3:shop",
    "TLS-Required: No",
    "X-Empty:",
];

impl Generator<'_> {
    /// Returns all fields but those of MIME.
    pub(super) fn header(&mut self, sender: Sender, author: &str, recipient: &str) -> Vec<u8> {
        let token = self.token();
        let mut fields = vec![format!("X-Test-Id: {token}")];
        // Each kind of sender has a deck of its own, because each has rules of its own.
        let dimension = match sender {
            Sender::Stranger => "author of a stranger",
            Sender::User(_) => "author of a user",
            Sender::OwnMachine | Sender::Tenant => "author of a machine",
        };
        if !self.dice.one_in(40) {
            fields.push(format!("From: {}", self.mailbox(dimension, author)));
        }
        fields.push(format!("To: {}", self.mailbox("addressee", recipient)));
        if self.dice.one_in(8) {
            let name = self.dice.pick(&["Cc", "Reply-To"]);
            let address = self.own_address();
            fields.push(format!("{name}: {}", self.mailbox("other mailbox", &address)));
        }
        fields.push(format!("{} {token}", self.dice.deal("subject", &SUBJECTS)));
        if !self.dice.one_in(5) {
            fields.push("Date: Mon, 1 Mar 2021 09:00:00 +0000".to_owned());
        }
        if !self.dice.one_in(5) {
            fields.push(format!("Message-ID: <{token}@far.example>"));
        }
        if self.dice.one_in(3) {
            fields.push(self.dice.deal("other field", &OTHER_FIELDS).to_owned());
        }
        if sender == Sender::Tenant {
            let tenant = if self.dice.one_in(4) { "far.example" } else { self.site.domain };
            fields.push(format!("X-OriginatorOrg: {tenant}"));
        }
        fields.push(String::new());
        fields.join("\r\n").into_bytes()
    }

    fn mailbox(&mut self, dimension: &'static str, address: &str) -> String {
        if self.dice.one_in(2) {
            return format!("Anna Berg <{address}>");
        }
        let local_part = address.split('@').next().unwrap();
        self.dice
            .deal(dimension, &MAILBOXES)
            .replace("LOCAL", local_part)
            .replace("ADDRESS", address)
    }
}
