//! Translates the checks of a message's content, and the addresses of helper servers.

use std::collections::BTreeSet;

use super::{
    output::{Kind, commented, duration, property},
    session::Stages,
    site::{Site, cite},
};
use crate::{
    read::{
        parameters::{Parameters, seconds},
        text::{assignment, unbraced, words},
    },
    report::Origin,
};

/// The longest time that a filter may take to answer, in seconds.
pub(super) const FILTER_TIMEOUT_MAX: u64 = 120;

impl<'a> Site<'a> {
    /// Returns the rules of a service for the stage `data`.
    pub(super) fn content_rules(&mut self, parameters: Parameters<'a>) -> Vec<String> {
        let is_off = |option| parameters.has_word("receive_override_options", option);
        let mut rules = Vec::from_iter(self.content_checks(parameters));
        let milters = if is_off("no_milters") {
            String::new()
        } else {
            self.milters(parameters, "smtpd_milters")
        };
        let of_milters = self.milter_header_checks(parameters);
        if !milters.is_empty() {
            rules.push(commented(
                &cite(parameters, "smtpd_milters"),
                &format!("require{}", property("passes", &milters)),
            ));
            rules.extend(of_milters);
        }
        rules.extend(self.spamd_rules(parameters));
        rules.extend(self.review_filter(parameters));
        self.service_answers();
        rules
    }

    /// Lets `non_smtpd_milters` see the mail of programs on the nodes.
    pub(super) fn local_milters(&mut self) {
        let name = "non_smtpd_milters";
        let pickup = self.pickup();
        let milters = self.milters(self.cleanup_of(pickup), name);
        if milters.is_empty() || pickup.has_word("receive_override_options", "no_milters") {
            return;
        }
        let mut stages = Stages::default();
        stages.add("rcpt", r#"require hosts="@[]""#.to_owned());
        stages.add("rcpt", r#"require verify="recipient""#.to_owned());
        stages.add("data", format!("require{}", property("passes", &milters)));
        self.out.define(Kind::Service, "local", &cite(self.main, name), &stages.block(&[]));
    }

    /// Returns the macros that the milters of a service get besides the usual ones.
    fn macros(&self, parameters: Parameters<'_>) -> String {
        let mut macros = BTreeSet::new();
        let name = parameters.text("milter_macro_daemon_name");
        if name.contains(char::is_whitespace) {
            self.report.attention(
                &parameters.origin("milter_macro_daemon_name"),
                "milter_macro_daemon_name has several words",
                "Choose one word, and import again.",
            );
        } else if name != parameters.text("myhostname") {
            macros.insert(format!("daemon_name={name}"));
        }
        for step in ["connect", "helo", "mail", "rcpt", "data", "end_of_header", "end_of_data"] {
            let list = format!("milter_{step}_macros");
            for word in parameters.words(&list) {
                match word.trim_matches(['{', '}']) {
                    name @ ("client_name" | "client_port" | "client_ptr" | "client_resolve") => {
                        macros.insert(name.to_owned());
                    }
                    "client_connections" | "cert_issuer" if parameters.is_set(&list) => {
                        self.report.attention(
                            &parameters.origin(&list),
                            &format!("milters do not get the macro {word}"),
                            "Check whether they need it.",
                        );
                    }
                    // The others are always sent, or have no value in Postfix.
                    _ => {}
                }
            }
        }
        Vec::from_iter(macros).join(" ")
    }

    /// Defines the milters of a service, and returns their names.
    fn milters(&mut self, parameters: Parameters<'_>, list: &str) -> String {
        let origin = parameters.origin(list);
        let mut names = Vec::new();
        for milter in parameters.words(list) {
            let found = words(unbraced(&milter));
            let setting = |name: &str| {
                let general = parameters.text(&format!("milter_{name}"));
                let mut own = found.iter().filter_map(|word| assignment(unbraced(word)));
                own.find(|(key, _)| *key == name).map_or(general, |(_, value)| value.to_owned())
            };
            let unavailable = match setting("default_action").as_str() {
                "accept" => "accept",
                "quarantine" => "hold",
                _ => "defer",
            };
            let timeout =
                seconds(&setting("command_timeout"), 's').filter(|timeout| *timeout != 30);
            let timeout = timeout.map(|timeout| duration(timeout.clamp(1, FILTER_TIMEOUT_MAX)));
            let server = self.server(found.first().unwrap_or(&""), &origin);
            let options = property("server", &server)
                + &property("unavailable", unavailable)
                + &property("macros", &self.macros(parameters))
                + &property("timeout", &timeout.unwrap_or_default());
            names.push(self.out.define(Kind::Milter, "milter", &cite(parameters, list), &options));
        }
        names.join(" ")
    }

    /// Translates `inet:host:port` or `unix:path`, the address of a milter or a similar server.
    pub(super) fn server(&self, address: &str, origin: &Origin) -> String {
        let (server, is_local) = if let Some(server) = address.strip_prefix("inet:") {
            let server = if server.starts_with('[') && server.contains('.') {
                server.replace(['[', ']'], "")
            } else if server.parse::<u16>().is_ok() {
                format!("localhost:{server}")
            } else {
                server.to_owned()
            };
            let is_local =
                ["127.", "localhost:", "[::1]"].iter().any(|start| server.starts_with(start));
            (server, is_local)
        } else {
            let path = address
                .strip_prefix("unix:")
                .or_else(|| address.strip_prefix("local:"))
                .unwrap_or(address);
            if let Some(service) = self.agent(path.trim_start_matches("private/")) {
                let what = format!(
                    "master.cf starts the server {}, which ppswitch does not do",
                    service.name
                );
                let advice = "Run it on each node, for example with a socket unit of systemd, and correct its address in the policy.";
                self.report.attention(&service.origin, &what, advice);
                return format!("{}/{path}", self.main.text("queue_directory"));
            }
            let root = if path.starts_with('/') {
                String::new()
            } else {
                self.main.text("queue_directory") + "/"
            };
            (root + path, true)
        };
        if is_local {
            let what = format!("the server at {server} is on the machine of Postfix");
            self.report.note(origin, &what, "Run it on each node where ppswd can reach it, or correct its address in the policy.");
            self.report.need(&format!("The server at {server}."));
        }
        server
    }
}
