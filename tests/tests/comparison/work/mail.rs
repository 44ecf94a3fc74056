//! Clients and envelopes.

use ppsw_tests::envelopes::Envelope;

use super::{Generator, day::password};
use crate::masks::{lines, readable};

/// The addresses of strangers. `zone.txt` gives them a good name, a forged one, none, and an error.
const STRANGERS: [&str; 8] = [
    "192.0.2.77",
    "192.0.2.77",
    "192.0.2.77",
    "192.0.2.77",
    "192.0.2.77",
    "192.0.2.78",
    "192.0.2.79",
    "192.0.2.80",
];

const GREETING: &str = "EHLO out.far.example";
const ODD_GREETINGS: [&str; 5] =
    ["HELO out.far.example", "EHLO [192.0.2.77]", "EHLO PRINTER_3", "ehlo localhost", "EHLO a..b"];

const MAIL_PARAMETERS: [&str; 8] = [
    " BODY=7BIT",
    " SIZE=1500",
    " SIZE=999999999",
    " RET=FULL ENVID=order+2B7",
    " RET=HDRS",
    " AUTH=<>",
    " SMTPUTF8",
    " REQUIRETLS",
];

const RCPT_PARAMETERS: [&str; 4] = [
    " NOTIFY=NEVER",
    " NOTIFY=SUCCESS,FAILURE",
    " NOTIFY=FAILURE,DELAY ORCPT=rfc822;old+2Bname@far.example",
    " ORCPT=rfc822;Dora@far.example",
];

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Sender {
    Stranger,
    OwnMachine,
    User(&'static str),
    /// Exchange Online, on behalf of the site's tenant or of another.
    Tenant,
}

#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) address: String,
    pub(crate) server: &'static str,
    pub(crate) port: u16,
    pub(crate) greeting: String,
    pub(crate) starts_tls: bool,
    pub(crate) has_certificate: bool,
    /// A user and a password.
    pub(crate) login: Option<(String, String)>,
}

#[derive(Clone)]
pub(crate) struct Mail {
    kind: &'static str,
    pub(crate) client: Client,
    /// The arguments of `MAIL FROM:` and of each `RCPT TO:`, with their parameters.
    pub(crate) sender: String,
    pub(crate) recipients: Vec<String>,
    pub(crate) prefers_chunks: bool,
    /// Whether neighbouring messages with this mark may be sent at the same time.
    pub(crate) may_overlap: bool,
    pub(crate) content: Vec<u8>,
    /// The structure of the content, for people.
    pub(super) shape: String,
    /// The operator's actions that concern this message.
    circumstances: String,
}

impl Mail {
    pub(super) fn description(&self) -> String {
        let Client { address, port, greeting, login, .. } = &self.client;
        let mut lines = vec![format!("{} at {address} to port {port}: {greeting}", self.kind)];
        lines.extend(login.iter().map(|(user, password)| format!("login {user} with {password}")));
        lines.push(format!("MAIL FROM:{}", self.sender));
        lines.extend(self.recipients.iter().map(|recipient| format!("RCPT TO:{recipient}")));
        lines.extend(varied_fields(&self.content));
        lines.push(format!("content: {}", self.shape));
        lines.extend(self.circumstances.lines().map(|line| format!("operator: {line}")));
        lines.join("\n")
    }
}

impl Generator<'_> {
    pub(super) fn sender(&mut self) -> Sender {
        let mut senders = vec![Sender::Stranger, Sender::Stranger];
        senders.extend([Sender::OwnMachine, Sender::OwnMachine]);
        senders.extend(self.site.users.iter().take(2).map(|user| Sender::User(user)));
        if self.site.has_tenant {
            senders.extend([Sender::Tenant, Sender::Tenant]);
        }
        self.dice.deal("sender", &senders)
    }

    /// Returns a message that is unusual in only a few ways, so that most messages are accepted.
    pub(super) fn ordinary_mail(&mut self) -> Mail {
        let sender = self.sender();
        let usual = self.address_of(sender);
        let from = match self.dice.deal("return path", &Vec::from_iter(0..16)) {
            0 => String::new(),
            1 => self.own_address(),
            2 => self.address_of(Sender::Stranger),
            3 | 4 => self.respell("spelling of a sender", &usual),
            _ => usual,
        };
        let mut recipients = Vec::new();
        for _ in 0..self.dice.deal("number of recipients", &[1, 1, 1, 1, 1, 2, 3]) {
            let mut recipient = self.recipient(sender);
            if self.dice.one_in(4) {
                recipient = self.respell("spelling of a recipient", &recipient);
            }
            recipients.push(recipient);
        }
        let mut mail = self.mail(sender, &from, &recipients);
        if self.dice.one_in(12) {
            mail.client.greeting = self.dice.deal("greeting", &ODD_GREETINGS).to_owned();
        }
        if self.dice.one_in(30) {
            mail.client.login = None;
        }
        if self.dice.one_in(5) {
            let parameter = self.dice.deal("parameters of MAIL", &MAIL_PARAMETERS);
            if !mail.sender.contains(&parameter[..5]) {
                mail.sender += parameter;
            }
        }
        if self.dice.one_in(5) {
            mail.recipients[0] += self.dice.deal("parameters of RCPT", &RCPT_PARAMETERS);
        }
        mail
    }

    /// Returns a message with this envelope, and with a generated header and body.
    pub(super) fn mail(&mut self, sender: Sender, from: &str, recipients: &[String]) -> Mail {
        let mut mail = self.plain_mail(sender, from, &recipients[0]);
        mail.recipients = recipients.iter().map(|recipient| format!("<{recipient}>")).collect();
        mail.prefers_chunks = self.dice.one_in(6);
        let author = if from.is_empty() { self.address_of(sender) } else { from.to_owned() };
        let body = self.body();
        mail.content = [self.header(sender, &author, &recipients[0]), body.bytes].concat();
        mail.shape = body.shape;
        if !mail.content.is_ascii() && !self.dice.one_in(4) {
            mail.sender += " BODY=8BITMIME";
        }
        if !from.is_ascii() || recipients.iter().any(|recipient| !recipient.is_ascii()) {
            mail.sender += " SMTPUTF8";
        }
        mail
    }

    /// Returns a message that has nothing unusual.
    pub(super) fn plain_mail(&mut self, sender: Sender, from: &str, to: &str) -> Mail {
        let token = self.token();
        let content = format!("From: {from}\r\nTo: {to}\r\nSubject: {token}\r\n\r\nHello\r\n");
        Mail {
            kind: match sender {
                Sender::Stranger => "a stranger",
                Sender::OwnMachine => "an own machine",
                Sender::User(_) => "a user",
                Sender::Tenant => "Exchange Online",
            },
            client: self.client(sender),
            sender: format!("<{from}>"),
            recipients: vec![format!("<{to}>")],
            prefers_chunks: false,
            may_overlap: false,
            content: content.into_bytes(),
            shape: "one word".to_owned(),
            circumstances: self.circumstances.clone(),
        }
    }

    /// Sends an envelope that has been made from the words of a configuration of Postfix.
    pub(super) fn send_envelope(&mut self, envelope: &Envelope) {
        let mut mail = self.mail(Sender::Stranger, &envelope.sender, &envelope.recipients);
        mail.kind = "a client";
        mail.client.address = envelope.client.to_string();
        mail.client.port = if envelope.submission { 587 } else { 25 };
        mail.client.greeting = format!("EHLO {}", envelope.helo);
        mail.content.splice(..0, format!("{}\r\n", envelope.field).into_bytes());
        self.send(mail);
    }

    fn client(&mut self, sender: Sender) -> Client {
        let mut client = Client {
            address: STRANGERS[0].to_owned(),
            server: self.site.mx,
            port: 25,
            greeting: GREETING.to_owned(),
            starts_tls: self.dice.one_in(6),
            has_certificate: false,
            login: None,
        };
        match sender {
            Sender::Stranger => client.address = self.dice.deal("client", &STRANGERS).to_owned(),
            Sender::OwnMachine => {
                client.address = self.site.own_client.to_owned();
                client.server = self.site.smarthost;
            }
            Sender::User(user) => {
                client.server = self.site.submission;
                client.port = self.dice.deal("port", &[587, 587, 465]);
                client.starts_tls = client.port == 587;
                client.login = Some((user.to_owned(), password(user, 0)));
            }
            Sender::Tenant => {
                client.address = "40.92.0.1".to_owned();
                client.starts_tls = true;
                client.has_certificate = !self.dice.one_in(8);
            }
        }
        client
    }
}

/// Returns the lines of the header that the generators vary.
fn varied_fields(content: &[u8]) -> Vec<String> {
    let mut header = lines(&readable(content));
    header.truncate(header.iter().position(String::is_empty).unwrap_or(0));
    header.retain(|line| {
        !["X-Test-Id:", "Date:", "Message-ID:", "MIME-", "Content-", " boundary="]
            .iter()
            .any(|name| line.starts_with(name))
    });
    header
}
