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
        text::{attribute, unbraced, words},
    },
    report::Origin,
};

/// The longest time that a filter may take to answer, in seconds.
pub(super) const FILTER_TIMEOUT_MAX: u64 = 120;

/// The default of `milter_command_timeout` in seconds, which needs no option in the policy.
const MILTER_TIMEOUT_DEFAULT: u64 = 30;

/// Returns a setting from the words in a milter's braces, or else from `milter_NAME`.
fn milter_setting(parameters: Parameters<'_>, words: &[&str], name: &str) -> String {
    let general = parameters.text(&format!("milter_{name}"));
    attribute(words, name).map_or(general, str::to_owned)
}

impl<'a> Site<'a> {
    /// Returns the rules of a service for the stage `data`.
    pub(super) fn content_rules(&mut self, parameters: Parameters<'a>) -> Vec<String> {
        let mut rules = Vec::from_iter(self.content_checks(parameters));
        let milters = if parameters.has_word("receive_override_options", "no_milters") {
            String::new()
        } else {
            self.define_milters(parameters, "smtpd_milters")
        };
        let milter_header_checks = self.milter_header_checks(parameters);
        if !milters.is_empty() {
            rules.push(commented(
                &cite(parameters, "smtpd_milters"),
                &format!("require{}", property("passes", &milters)),
            ));
            rules.extend(milter_header_checks);
        }

        rules.extend(self.spamd_rules(parameters));
        rules.extend(self.review_filter(parameters));
        self.define_service_answers();
        rules
    }

    /// Lets `non_smtpd_milters` see the mail of programs on the nodes.
    pub(super) fn add_local_milters(&mut self) {
        let name = "non_smtpd_milters";
        let pickup = self.pickup();
        let milters = self.define_milters(self.cleanup_of(pickup), name);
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
    fn extra_milter_macros(&self, parameters: Parameters<'_>) -> String {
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

    /// Defines the milters that a parameter lists, and returns their names, separated by spaces.
    fn define_milters(&mut self, parameters: Parameters<'_>, parameter_name: &str) -> String {
        let origin = parameters.origin(parameter_name);
        let mut names = Vec::new();
        for milter in parameters.words(parameter_name) {
            let words = words(unbraced(&milter));
            let action = milter_setting(parameters, &words, "default_action");
            let unavailable = match action.to_ascii_lowercase().as_str() {
                "accept" => "accept",
                "quarantine" => "hold",
                "reject" => {
                    let what = "a milter's default action `reject` becomes a deferral";
                    let advice = "Expect senders to try again while the milter is down.";
                    self.report.note(&origin, what, advice);
                    "defer"
                }
                _ => "defer",
            };
            let timeout = milter_setting(parameters, &words, "command_timeout");
            let timeout = match seconds(&timeout, 's') {
                None | Some(MILTER_TIMEOUT_DEFAULT) => String::new(),
                Some(seconds) => duration(seconds.clamp(1, FILTER_TIMEOUT_MAX)),
            };

            let server = self.server_address(words.first().unwrap_or(&""), &origin);
            let options = property("server", &server)
                + &property("unavailable", unavailable)
                + &property("macros", &self.extra_milter_macros(parameters))
                + &property("timeout", &timeout);
            names.push(self.out.define(
                Kind::Milter,
                "milter",
                &cite(parameters, parameter_name),
                &options,
            ));
        }
        names.join(" ")
    }

    /// Translates `inet:host:port` or `unix:path`, the address of a milter or a similar server.
    pub(super) fn server_address(&self, address: &str, origin: &Origin) -> String {
        if let Some(server) = address.strip_prefix("inet:") {
            return self.tcp_server(server, origin);
        }
        let path = address.strip_prefix("unix:").or_else(|| address.strip_prefix("local:"));
        self.unix_server(path.unwrap_or(address), origin)
    }

    /// Returns `host:port`. An IPv4 address loses its brackets, and a bare port gets `localhost`.
    fn tcp_server(&self, address: &str, origin: &Origin) -> String {
        let server = if address.starts_with('[') && address.contains('.') {
            address.replace(['[', ']'], "")
        } else if address.parse::<u16>().is_ok() {
            format!("localhost:{address}")
        } else {
            address.to_owned()
        };
        if ["127.", "localhost:", "[::1]"].iter().any(|start| server.starts_with(start)) {
            self.report_local_server(&server, origin);
        }
        server
    }

    /// Returns the absolute path of a socket. A relative one begins in Postfix's queue directory.
    fn unix_server(&self, path: &str, origin: &Origin) -> String {
        if let Some(service) = self.agent(path.trim_start_matches("private/")) {
            let what =
                format!("master.cf starts the server {}, which ppswitch does not do", service.name);
            let advice = "Run it on each node, for example with a socket unit of systemd, and correct its address in the policy.";
            self.report.attention(&service.origin, &what, advice);
            return format!("{}/{path}", self.main.text("queue_directory"));
        }

        let server = if path.starts_with('/') {
            path.to_owned()
        } else {
            format!("{}/{path}", self.main.text("queue_directory"))
        };
        self.report_local_server(&server, origin);
        server
    }

    fn report_local_server(&self, server: &str, origin: &Origin) {
        let what = format!("the server at {server} is on the machine of Postfix");
        let advice =
            "Run it on each node where ppswd can reach it, or correct its address in the policy.";
        self.report.note(origin, &what, advice);
        self.report.need(&format!("The server at {server}."));
    }
}
