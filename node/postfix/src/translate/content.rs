//! Translates the checks of a message's content, and the addresses of helper servers.

use super::{
    output::{Kind, commented, duration, property},
    site::{Role, Site, cite},
};
use crate::{
    read::{
        parameters::{Parameters, seconds},
        text::{assignment, unbraced, words},
    },
    report::Origin,
};

/// The longest time that a filter may take to answer, in seconds.
const FILTER_TIMEOUT_MAX: u64 = 120;

impl<'a> Site<'a> {
    /// Returns the rules of a service for the stage `data`.
    pub(super) fn content_rules(&mut self, parameters: Parameters<'a>) -> Vec<String> {
        for name in ["content_filter", "smtpd_proxy_filter"] {
            if !parameters.text(name).is_empty() {
                let what =
                    format!("{name} passes mail through another server, which has no equivalent");
                let advice = "Use the filter as a milter, or call clamd and rspamd directly (docs/guides/spam-and-viruses.md).";
                self.report.blocker(&parameters.origin(name), &what, advice);
            }
        }
        let is_off = |option| parameters.has_word("receive_override_options", option);
        if is_off("no_address_mappings") {
            let what = "receive_override_options: no_address_mappings has no equivalent";
            let advice = "Aliases and rewriting apply to all mail. Restrict their routers with `personality` if they must not.";
            self.report.attention(&parameters.origin("receive_override_options"), what, advice);
        }
        let mut rules = Vec::new();
        if !is_off("no_header_body_checks") {
            let cleanup = self.agent(&parameters.text("cleanup_service_name"));
            rules.extend(self.header_checks(
                cleanup.map_or(self.main, |cleanup| self.main.with(&cleanup.overrides)),
            ));
        }
        let milters = if is_off("no_milters") { String::new() } else { self.milters(parameters) };
        if !milters.is_empty() {
            rules.push(commented(
                &cite(parameters, "smtpd_milters"),
                &format!("require{}", property("passes", &milters)),
            ));
        }
        let name = "smtp_header_checks";
        let tables = self.tables_of(self.main, name, Role::HeaderChecks);
        if !tables.is_empty() {
            let what = "smtp_header_checks now apply when a message arrives";
            self.report.note(
                &self.main.origin(name),
                what,
                "They also change mail that is delivered by LMTP or to programs.",
            );
            rules.push(commented(
                &cite(self.main, name),
                &format!("check{} part-headers=#false", property("header-checks", &tables)),
            ));
        }
        rules
    }

    fn header_checks(&mut self, parameters: Parameters<'_>) -> Vec<String> {
        let names = ["header_checks", "mime_header_checks", "nested_header_checks"];
        let [own, mime, nested] =
            names.map(|name| self.tables_of(parameters, name, Role::HeaderChecks));
        let mut rules = Vec::new();
        if !own.is_empty() {
            let parts = if mime == own || nested == own { "" } else { " part-headers=#false" };
            rules.push(commented(
                &cite(parameters, names[0]),
                &format!("check{}{parts}", property("header-checks", &own)),
            ));
        }
        for (name, tables, known) in [(names[1], &mime, &own), (names[2], &nested, &mime)] {
            if !tables.is_empty() && tables != known && *tables != own {
                let what = format!("{name} now apply to all header fields");
                self.report.note(
                    &parameters.origin(name),
                    &what,
                    "Check that their patterns name the fields that they mean.",
                );
                rules.push(commented(
                    &cite(parameters, name),
                    &format!("check{}", property("header-checks", tables)),
                ));
            }
        }
        rules
    }

    /// Defines the milters of a service, and returns their names.
    fn milters(&mut self, parameters: Parameters<'_>) -> String {
        let origin = parameters.origin("smtpd_milters");
        let mut names = Vec::new();
        for milter in parameters.words("smtpd_milters") {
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
                + &property("timeout", &timeout.unwrap_or_default());
            names.push(self.out.define(
                Kind::Milter,
                "milter",
                &cite(parameters, "smtpd_milters"),
                &options,
            ));
        }
        names.join(" ")
    }

    /// Translates `inet:host:port` or `unix:path`, the address of a milter or a similar server.
    pub(super) fn server(&self, address: &str, origin: &Origin) -> String {
        let (server, is_local) = if let Some(server) = address.strip_prefix("inet:") {
            let server = if server.starts_with('[') && server.contains('.') {
                server.replace(['[', ']'], "")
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
        }
        server
    }
}
