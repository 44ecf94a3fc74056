//! Translates the delivery agents of `master.cf`, and the values that name them.

use ppsw_mail::AddrSpec;

use super::{
    output::{Kind, commented, duration, literal, property},
    site::{Site, UNFINISHED, cite},
};
use crate::{
    read::{
        master::Service,
        parameters::Parameters,
        source,
        table::{Entry, Key, type_and_name},
    },
    report::Origin,
};

/// Maximum number of recipients of a transaction.
const RECIPIENTS_MAX: u64 = 100;

/// The files in which systems keep the public CAs.
const PUBLIC_CAS: [&str; 3] = ["ca-certificates.crt", "ca-bundle.crt", "cert.pem"];

/// The macros of pipe(8), with their placeholders.
const MACROS: [(&str, &str); 7] = [
    ("recipient", "{address}"),
    ("original_recipient", "{address}"),
    ("sender", "{sender}"),
    ("mailbox", "{local_part}"),
    ("user", "{local_part}"),
    ("domain", "{domain}"),
    ("nexthop", "{domain}"),
];

/// The meaning of `transport:nexthop`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// A transport of the policy, and the next hop, which may be empty.
    Transport(String, String),
    Fail(String),
    Defer(String),
    Discard,
    /// The local delivery agent.
    Local,
}

impl Target {
    pub(super) fn unfinished() -> Self {
        Self::Defer(UNFINISHED.to_owned())
    }
}

impl<'a> Site<'a> {
    /// Translates a value of a transport table.
    pub(super) fn route(&mut self, entry: &Entry) -> String {
        if self.keeps_class(entry) {
            return ":".to_owned();
        }
        if entry.value.starts_with([':', '$']) || entry.value.eq_ignore_ascii_case("dunno") {
            return entry.value.clone();
        }
        match self.target_of(&entry.value, &entry.origin) {
            Target::Transport(name, hop) => format!("{name}:{hop}"),
            Target::Fail(text) => format!("error:{text}"),
            Target::Defer(text) => format!("retry:{text}"),
            Target::Discard => "discard:".to_owned(),
            Target::Local => {
                let what = "local delivery for a domain outside mydestination has no equivalent";
                let advice =
                    "Its mail waits. Make the addresses virtual aliases, or name an LMTP server.";
                self.report.attention(&entry.origin, what, advice);
                format!("retry:{UNFINISHED}")
            }
        }
    }

    /// Whether an entry of a transport table asks for what the address class does anyway.
    pub(super) fn keeps_class(&self, entry: &Entry) -> bool {
        let is_local = |key: &str| self.is_local_domain(AddrSpec::new(key).parts_or(key).1);
        let name = entry.value.split(':').next().unwrap_or_default();
        entry.value == ":"
            || name == "local" && matches!(&entry.key, Key::Text(key) if is_local(key))
    }

    /// Translates `transport:nexthop`, and defines the transport.
    pub(super) fn target_of(&mut self, value: &str, origin: &Origin) -> Target {
        let (name, hop) = value.split_once(':').unwrap_or((value, ""));
        let hop = hop.trim();
        let service = self.agent(name);
        let program = match service {
            Some(service) => service.program.as_str(),
            None if ["error", "retry", "discard"].contains(&name) => name,
            None if !self.has_master_cf => {
                let what = format!("the transport {name} is not known without master.cf");
                let advice = "It is taken for a copy of smtp. Copy master.cf into the directory, and import again.";
                self.report.attention(origin, &what, advice);
                "smtp"
            }
            None => "",
        };
        let text = || if hop.is_empty() { "Address is undeliverable" } else { hop }.to_owned();
        let is_socket = hop.starts_with("unix:");
        let (what, advice) = match (program, service) {
            ("error", _) if name == "retry" => return Target::Defer(text()),
            ("error", _) => return Target::Fail(text()),
            ("retry", _) => return Target::Defer(text()),
            ("discard", _) => return Target::Discard,
            ("local", _) => return Target::Local,
            ("smtp" | "lmtp", _) if !is_socket => {
                let kind = if program == "smtp" { Kind::Smtp } else { Kind::Lmtp };
                return Target::Transport(self.client(kind, name, service), hop.to_owned());
            }
            ("pipe", Some(service)) => return self.pipe(service, hop),
            ("smtp" | "lmtp", _) => (
                format!("{value} is a Unix socket, which only one machine can reach"),
                "Let the server listen on TCP, write lmtp:inet:HOST:PORT, and import again.",
            ),
            ("virtual", _) => (
                "ppswitch does not write to mailboxes, as the transport virtual does".to_owned(),
                "Name an LMTP server such as Dovecot as lmtp:inet:HOST:PORT, and import again.",
            ),
            _ => (
                format!("master.cf has no delivery agent called {name:?}"),
                "Correct the name, and import again.",
            ),
        };
        self.report.attention(origin, &what, &format!("Its mail waits. {advice}"));
        Target::unfinished()
    }

    /// Defines a transport for SMTP or LMTP, and returns its name.
    pub(super) fn client(
        &mut self,
        kind: Kind,
        name: &str,
        service: Option<&'a Service>,
    ) -> String {
        if let Some(known) = self.transports.get(name) {
            return known.clone();
        }
        let parameters = service.map_or(self.main, |service| self.main.with(&service.overrides));
        let protocol = if kind == Kind::Smtp { "smtp" } else { "lmtp" };
        let text = |suffix: &str| parameters.text(&format!("{protocol}_{suffix}"));
        let mut options = self.tls(parameters, protocol);
        let port = text("tcp_port").parse::<u16>().ok();
        let is_implicit = protocol == "smtp" && parameters.yes("smtp_tls_wrappermode");
        options.extend(is_implicit.then(|| " tls-implicit=#true".to_owned()));
        options
            .extend(port.or_else(|| is_implicit.then_some(25)).map(|port| format!(" port={port}")));
        if kind == Kind::Smtp {
            options.push(property("helo-name", &text("helo_name")));
        }
        let protocols = parameters.text("inet_protocols");
        let family = match (protocols.as_str(), text("address_preference").as_str()) {
            (only @ ("ipv4" | "ipv6"), _) => only.to_owned(),
            (_, first @ ("ipv4" | "ipv6")) => format!("prefer-{first}"),
            _ => String::new(),
        };
        options.push(property("ip-family", &family));
        options.extend(self.login(parameters, protocol));
        let limits = [
            format!("{name}_destination_recipient_limit"),
            "default_destination_recipient_limit".to_owned(),
        ];
        if let Some(limit) = limits.iter().find(|limit| self.main.is_set(limit)) {
            let limit =
                Some(self.main.number(limit)).filter(|limit| (1..RECIPIENTS_MAX).contains(limit));
            options.extend(limit.map(|limit| format!(" max-recipients={limit}")));
        }
        let comment =
            service.filter(|_| self.has_master_cf).map(|service| service.origin.to_string());
        let defined = self.out.define(kind, name, &comment.unwrap_or_default(), &options.concat());
        self.transports.insert(name.to_owned(), defined.clone());
        self.pacing(name, &defined);
        defined
    }

    /// Translates the limits that a transport has for each destination.
    fn pacing(&mut self, name: &str, transport: &str) {
        let main = self.main;
        let parameter = |suffix: &str| {
            let names = [name, "default"].map(|name| format!("{name}_destination_{suffix}"));
            names.into_iter().find(|name| main.is_set(name))
        };
        let (limit, delay) = (parameter("concurrency_limit"), parameter("rate_delay"));
        let connections = limit.as_ref().map(|name| main.number(name)).filter(|count| *count > 0);
        let seconds = delay.as_ref().map(|name| main.seconds(name)).filter(|seconds| *seconds > 0);
        let options = match (seconds, connections) {
            (Some(seconds), _) => format!("connections=1 rate=\"1/{}\"", duration(seconds)),
            (None, Some(connections)) => format!("connections={connections}"),
            (None, None) => return,
        };
        let cited: Vec<_> = limit.iter().chain(&delay).map(|name| cite(main, name)).collect();
        let statement = format!("destination \"{transport}\" transports=\"{transport}\" {options}");
        self.out.options.push(commented(&cited.join(", "), &statement));
    }

    fn tls(&self, parameters: Parameters<'_>, protocol: &str) -> Vec<String> {
        let name = |suffix: &str| format!("{protocol}_{suffix}");
        let text = |suffix: &str| parameters.text(&name(suffix));
        let (level, enforced) = (text("tls_security_level"), text("enforce_tls") == "yes");
        let needs_tls = text("sasl_auth_enable") == "yes";
        text("use_tls");
        let level = match level.as_str() {
            "" if enforced => "verify",
            "none" if !needs_tls => "never",
            "" | "none" | "may" | "dane" => "may",
            "encrypt" => "must",
            "verify" | "secure" => "verify",
            other => {
                let what = format!("{} = {other} has no equivalent", name("tls_security_level"));
                let advice = "The certificate must now be valid for the name of the host. Check that it is, or use `tls-ca-file`.";
                self.report.attention(
                    &parameters.origin(&name("tls_security_level")),
                    &what,
                    advice,
                );
                "verify"
            }
        };
        let mut options = vec![property("tls", level)];
        let mut file = |option: &str, suffix: &str, path: &str| {
            let path = source::absolute(self.directory, path);
            let what = format!("{} is read from {path}", name(suffix));
            let advice = "Put the file there on each node, readable by ppswd.";
            self.report.note(&parameters.origin(&name(suffix)), &what, advice);
            options.push(property(option, &path));
        };
        if level == "verify" {
            let cas = text("tls_CAfile");
            if !cas.is_empty() && !PUBLIC_CAS.contains(&source::last_name(&cas)) {
                file("tls-ca-file", "tls_CAfile", &cas);
            }
        }
        let chain = parameters.words(&name("tls_chain_files"));
        let pair = |certificate: &'static str, key: &'static str| {
            (certificate, text(certificate), key, text(key))
        };
        let pairs = [
            // Each key comes before its certificates.
            (
                "tls_chain_files",
                chain
                    .get(1)
                    .filter(|_| chain.len() == 2)
                    .or_else(|| chain.first())
                    .cloned()
                    .unwrap_or_default(),
                "tls_chain_files",
                chain.first().cloned().unwrap_or_default(),
            ),
            pair("tls_cert_file", "tls_key_file"),
            pair("tls_eccert_file", "tls_eckey_file"),
        ];
        let own = pairs.iter().find(|(_, certificate, ..)| !certificate.is_empty());
        if let Some((of_certificate, certificate, of_key, key)) = own.filter(|_| level != "never") {
            file("tls-certificate-file", of_certificate, certificate);
            if !key.is_empty() && key != certificate {
                file("tls-key-file", of_key, key);
            }
        }
        options
    }

    /// Returns the options for logins at next hops. The passwords stay in their file.
    fn login(&self, parameters: Parameters<'_>, protocol: &str) -> Option<String> {
        let name = |suffix: &str| format!("{protocol}_{suffix}");
        let maps = name("sasl_password_maps");
        let (specs, origin) = (parameters.words(&maps), parameters.origin(&maps));
        let by_sender = parameters.text(&name("sender_dependent_authentication")) == "yes";
        if parameters.text(&name("sasl_auth_enable")) != "yes" {
            return None;
        }
        let path = match specs.iter().map(|spec| type_and_name(spec)).collect::<Vec<_>>()[..] {
            [("hash" | "btree" | "lmdb" | "cdb" | "dbm" | "texthash", path)] => {
                let path = source::absolute(self.directory, path);
                let what = format!("{maps}: the passwords stay in {path}, outside the policy");
                let advice = "Put the file there on each node, readable only by ppswd. Hosts must offer TLS for a login.";
                if source::open(self.directory, &path).is_ok() {
                    self.report.note(&origin, &what, advice);
                } else {
                    self.report.attention(
                        &origin,
                        &format!("{what}, but that file cannot be read"),
                        advice,
                    );
                }
                path
            }
            _ => {
                let path = "/etc/ppswd/sasl_passwd";
                let what = format!("{maps} is not a single text file");
                let advice = format!(
                    "Mail waits until each node has {path} with lines of the form `HOST USER:PASSWORD`."
                );
                self.report.attention(&origin, &what, &advice);
                path.to_owned()
            }
        };
        let only_login = parameters.words(&name("sasl_mechanism_filter")) == ["login"];
        let options = property("auth", if only_login { "login" } else { "plain" })
            + &property("auth-credentials-file", &path);
        Some(options + if by_sender { " auth-by-sender=#true" } else { "" })
    }

    fn pipe(&mut self, service: &Service, hop: &str) -> Target {
        let arguments = &service.arguments;
        let start = arguments.iter().position(|word| word.starts_with("argv="));
        let (attributes, command) = arguments.split_at(start.unwrap_or(arguments.len()));
        let word = |word: &String| {
            let mut text = literal(word.strip_prefix("argv=").unwrap_or(word));
            for (name, placeholder) in MACROS {
                let hop = literal(hop);
                let value = if name == "nexthop" && !hop.is_empty() { &hop } else { placeholder };
                for form in [format!("${{{{{name}}}}}"), format!("$({name})"), format!("${name}")] {
                    text = text.replace(&form, value);
                }
            }
            if text.contains([' ', '\'']) { format!("\"{text}\"") } else { text }
        };
        let command = command.iter().map(word).collect::<Vec<_>>().join(" ");
        if !command.starts_with('/') || command.contains('$') {
            let what = format!(
                "the command of {} has no full path, or a macro without an equivalent",
                service.name
            );
            let advice =
                "Its mail waits. Write a pipe transport for it (docs/reference/routing.md).";
            self.report.attention(&service.origin, &what, advice);
            return Target::unfinished();
        }
        let what = format!(
            "the transport {} runs a program, without the header fields that its flags add",
            service.name
        );
        let advice = "Install it on each node, or name one node with `via`. {local_part} includes the extension.";
        self.report.attention(&service.origin, &what, advice);
        self.main.text(&format!("{}_destination_recipient_limit", service.name));
        let user = attributes.iter().find_map(|word| word.strip_prefix("user=")?.split(':').next());
        let options = property("command", &command) + &property("user", user.unwrap_or_default());
        let name =
            self.out.define(Kind::Pipe, &service.name, &service.origin.to_string(), &options);
        Target::Transport(name, String::new())
    }
}
