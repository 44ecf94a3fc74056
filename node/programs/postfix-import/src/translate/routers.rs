//! Translates copies, aliases and routes, in the order in which Postfix applies them.
//!
//! The policy tries its routers in order. Those for blind copies, virtual aliases and relocated
//! users come first. Then follow Postfix's *address classes*: local, virtual alias, virtual mailbox
//! and relay domains, and the default for all others. A class typically gets one router that
//! refuses its unknown recipients, and one that sends the rest to its transport.
//!
//! `transport_maps` overrides the transport of a class. A `nexthop` router searches those tables
//! itself, and a class without one gets a separate router for these *exceptions*.

use super::{
    output::{Kind, commented, literal, property, quoted},
    site::{Role, Site, UNFINISHED, cite},
    transports::Target,
    values::{DISCARDED, WAITING},
};
use crate::read::parameters::Parameters;

/// Postfix asks the DNS only when it delivers, and bounces mail to a host that does not exist.
const NEXT_HOP_OPTIONS: &str = r#"verify-targets=#false host-find-failed="fail""#;

/// Maximum length of the names of a set of tables that is written on one line.
const SET_BYTES_MAX: usize = 60;

/// The name of the router for `virtual_alias_maps`.
pub(super) const VIRTUAL_ALIASES: &str = "virtual_aliases";

/// An address class, or the addresses of no class.
#[derive(Clone, Copy)]
pub(super) struct AddressClass<'c> {
    pub(super) name: &'c str,
    /// Conditions of its routers.
    pub(super) conditions: &'c str,
    /// The parameter that names its transport.
    pub(super) parameter: &'c str,
}

/// Whether a later router can deliver locally the mail that a `nexthop` router passes on.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LocalFallback {
    Available,
    Absent,
}

/// The parameters of an address class whose recipients are listed in tables.
struct ListedClass {
    /// The name of those tables in the reply to an unknown recipient.
    table_title: &'static str,
    recipient_maps: &'static str,
    reject_code: &'static str,
    transport: &'static str,
}

const VIRTUAL_MAILBOX_CLASS: ListedClass = ListedClass {
    table_title: "virtual mailbox",
    recipient_maps: "virtual_mailbox_maps",
    reject_code: "unknown_virtual_mailbox_reject_code",
    transport: "virtual_transport",
};

const RELAY_CLASS: ListedClass = ListedClass {
    table_title: "relay recipient",
    recipient_maps: "relay_recipient_maps",
    reject_code: "unknown_relay_recipient_reject_code",
    transport: "relay_transport",
};

impl Site<'_> {
    /// Adds a router with a comment that cites its parameter.
    pub(super) fn add_router(&mut self, parameter: &str, statement: &str) {
        self.out.routers.push(commented(&cite(self.main, parameter), statement));
    }

    /// Adds all routers, in the order that the module comment describes.
    pub(super) fn translate_routing(&mut self) {
        if let Some(local) = self.classes.local.clone() {
            self.add_option("mydestination", &format!("local_domains {}", quoted(&local)));
        }
        self.add_bcc_routers();
        self.add_virtual_alias_router();
        self.add_hyphen_router();

        // Two kinds of routers are inserted here later, once the tables that need them have been
        // translated: those of `add_reserved_routers`, and those for labels. A label marks mail for
        // which a table has returned Postfix's action `FILTER`, and its router must come before the
        // ordinary routes in order to override them.
        self.label_routers_at = self.out.routers.len();
        self.add_relocated_router();
        self.add_class_routers();
        self.add_reserved_routers();
    }

    fn add_virtual_alias_router(&mut self) {
        let main = self.main;
        if !main.is_set("virtual_alias_maps") {
            // The default of that parameter is its old name.
            main.mark_translated("virtual_maps");
        }
        let aliases = self.translate_tables(main, "virtual_alias_maps", Role::VirtualAliases);
        if !aliases.is_empty() {
            let options = property("tables", &aliases) + self.keep_suffix("virtual");
            self.add_router(
                "virtual_alias_maps",
                &format!("aliases \"{VIRTUAL_ALIASES}\"{options} verify-targets=#false"),
            );
        }
    }

    fn add_relocated_router(&mut self) {
        let tables = self.translate_tables(self.main, "relocated_maps", Role::Plain);
        if !tables.is_empty() {
            self.add_router(
                "relocated_maps",
                &format!("relocated \"relocated\"{}", property("tables", &tables)),
            );
        }
    }

    /// Adds the routers of each address class, and last those for all other addresses.
    fn add_class_routers(&mut self) {
        self.add_local_routers();
        if let Some(domains) = self.classes.virtual_alias.clone() {
            let text =
                self.unknown_user_message("unknown_virtual_alias_reject_code", "virtual alias");
            let conditions = property("domains", &domains);
            self.add_router(
                "virtual_alias_domains",
                &format!("fail \"unknown_alias\"{conditions}{text}"),
            );
        }
        self.route_listed_class(&VIRTUAL_MAILBOX_CLASS, self.classes.virtual_mailbox.clone());
        self.route_listed_class(&RELAY_CLASS, self.classes.relay.clone());
        self.add_delivery_routers(AddressClass {
            name: "default",
            conditions: "",
            parameter: "default_transport",
        });
    }

    /// Adds the routers that refuse the unknown recipients of a class and deliver to the others.
    fn route_listed_class(&mut self, listed: &ListedClass, domains: Option<String>) {
        let ListedClass { table_title, recipient_maps, reject_code, transport } = *listed;
        let Some(domains) = domains else {
            self.report_unused(&[recipient_maps, transport], "its address class has no domains");
            return;
        };

        let conditions = property("domains", &domains);
        let name = transport.trim_end_matches("_transport");
        let class = AddressClass { name, conditions: &conditions, parameter: transport };
        let tables = self.translate_tables(self.main, recipient_maps, Role::Members);
        let message = self.unknown_user_message(reject_code, table_title);
        self.refuse_unlisted(class, recipient_maps, &tables, &message);
        self.add_delivery_routers(class);
    }

    fn add_bcc_routers(&mut self) {
        let always = self.main.text("always_bcc");
        if !always.is_empty() {
            self.add_router(
                "always_bcc",
                &format!("bcc \"always_bcc\"{}", property("to", &literal(&always))),
            );
        }
        for (name, key) in [("sender_bcc", "sender"), ("recipient_bcc", "address")] {
            let parameter = format!("{name}_maps");
            let tables = self.translate_tables(self.main, &parameter, Role::Plain);
            if !tables.is_empty() {
                let to = property("to", &search("address", &tables, key));
                self.add_router(&parameter, &format!("bcc \"{name}\"{to}"));
            }
        }
    }

    /// Returns the `message` for an address that a table lacks.
    pub(super) fn unknown_user_message(&self, code: &str, table: &str) -> String {
        // This only marks the code as translated. The ACL uses it to choose the kind of refusal.
        self.main.number(code);
        let shows_table = self.main.is_yes("show_user_unknown_table_name");
        let place = if shows_table { format!(" in {table} table") } else { String::new() };
        property("message", &format!("5.1.1 User unknown{place}"))
    }

    /// Adds the router that refuses the recipients of a class that its tables lack.
    ///
    /// Like Postfix, it checks only the addresses that clients name, and lets the targets of
    /// aliases through: `verify-only` keeps it out of deliveries, and verification does not follow
    /// the aliases. If there are no tables, all recipients count as known.
    ///
    /// ```text
    /// fail "relay_unlisted" domains="+relay_domains" verify-only=#true \
    ///     lookup="!{search:address:recipients:{address}}" message="5.1.1 User unknown"
    /// ```
    pub(super) fn refuse_unlisted(
        &mut self,
        class: AddressClass<'_>,
        parameter: &str,
        tables: &str,
        message: &str,
    ) {
        if !tables.is_empty() {
            let lookup = property("lookup", &format!("!{}", search("address", tables, "address")));
            let AddressClass { name, conditions, .. } = class;
            self.add_router(parameter, &format!("fail \"{name}_unlisted\"{conditions} verify-only=#true \\\n   {lookup}{message}"));
        }
    }

    /// Adds the routers that take all remaining addresses of a class.
    pub(super) fn add_delivery_routers(&mut self, class: AddressClass<'_>) {
        let AddressClass { name, conditions, parameter } = class;
        let origin = self.main.origin(parameter);
        let target = match self.target_of(&self.main.text(parameter), &origin) {
            Target::Transport(transport, hop) => {
                return self.add_next_hop_router(class, &transport, &hop);
            }
            Target::Local => {
                let what = format!("{parameter} asks for local delivery outside mydestination");
                self.report.attention(
                    &origin,
                    &what,
                    "Its mail waits. Name an LMTP server, and import again.",
                );
                Target::unfinished()
            }
            other => other,
        };
        // The mailboxes are a part of the local class, which has its exceptions already.
        if name != "mailboxes" {
            self.add_exceptions_router(class);
        }
        let statement = self.non_delivery_router(name, conditions, target);
        self.add_router(parameter, &statement);
    }

    /// Returns the router for a target that fails, defers or discards its mail.
    pub(super) fn non_delivery_router(
        &mut self,
        name: &str,
        conditions: &str,
        target: Target,
    ) -> String {
        match target {
            Target::Fail(text) => {
                format!("fail \"{name}\"{conditions}{}", property("message", &literal(&text)))
            }
            Target::Defer(text) => self.deferring_router(name, conditions, &text),
            _ => format!("discard \"{name}\"{conditions}"),
        }
    }

    /// Returns a router whose transport and next hop no table changes.
    pub(super) fn fixed_next_hop(
        &mut self,
        name: &str,
        conditions: &str,
        transport: &str,
        hop: &str,
    ) -> String {
        let tls_tables = self.tls_tables();
        let options = property("transport", transport)
            + &property("relayhost", hop)
            + &property("tls-tables", &self.table_set("smtp_tls_policy_maps", &tls_tables));
        let self_action = self.own_host_action(LocalFallback::Absent);
        format!(
            "nexthop \"{name}\"{conditions}{options} \\\n    {NEXT_HOP_OPTIONS} self=\"{self_action}\""
        )
    }

    /// Adds a router for the addresses of a class to which a table gives another transport.
    ///
    /// With `tables-only`, the router declines all other addresses, which go on to the remaining
    /// routers of the class.
    pub(super) fn add_exceptions_router(&mut self, class: AddressClass<'_>) {
        let main = self.main;
        let citations = cite_transport_tables(main, class);
        let has_routes =
            !self.translate_tables(main, "transport_maps", Role::Transports).is_empty();
        if !has_routes && self.sender_transports(class).is_empty() {
            return;
        }

        let options =
            self.plain_smtp_option() + &self.next_hop_table_options(class) + " tables-only=#true";
        // Only in the local class does the next router deliver locally if this one passes.
        let fallback =
            if class.name == "local" { LocalFallback::Available } else { LocalFallback::Absent };
        let self_action = self.own_host_action(fallback);
        let AddressClass { name, conditions, .. } = class;
        let statement = format!(
            "nexthop \"{name}_exceptions\"{conditions}{options} \\\n    {NEXT_HOP_OPTIONS} self=\"{self_action}\""
        );
        self.out.routers.push(commented(&citations.join(", "), &statement));
    }

    /// Adds the router that sends a class to a transport.
    ///
    /// `hop` is the part after the colon in a setting such as
    /// `relay_transport = smtp:[gw.example]`. If it is empty, `relayhost` applies to the default
    /// and relay classes.
    ///
    /// ```text
    /// nexthop "default" transport="smtp" relayhost="[gw.example]" \
    ///     verify-targets=#false host-find-failed="fail" self="fail"
    /// ```
    fn add_next_hop_router(&mut self, class: AddressClass<'_>, transport: &str, hop: &str) {
        let main = self.main;
        let mut options = property("transport", transport);
        let mut comment = cite(main, class.parameter);
        if matches!(class.name, "default" | "relay") {
            let relayhost = main.text("relayhost");
            let by_sender =
                self.translate_tables(main, "sender_dependent_relayhost_maps", Role::RelayHosts);
            if hop.is_empty() {
                options += &property("relayhost", &relayhost);
                options += &property("sender-relayhosts", &by_sender);
                for name in ["relayhost", "sender_dependent_relayhost_maps"] {
                    if !main.text(name).is_empty() {
                        comment += &format!(", {}", cite(main, name));
                    }
                }
            }
        }
        // This adds nothing if `hop` is empty, so the option never appears twice.
        options += &property("relayhost", hop);
        options += &self.next_hop_table_options(class);

        let AddressClass { name, conditions, .. } = class;
        let self_action = self.own_host_action(LocalFallback::Available);
        let statement = format!(
            "nexthop \"{name}\"{conditions}{options} \\\n    {NEXT_HOP_OPTIONS} self=\"{self_action}\""
        );
        self.out.routers.push(commented(&comment, &statement));
        if self_action == "pass" {
            self.add_best_mx_router(class);
        }
    }

    /// Adds the router that redirects mail to `myhostname` if its best MX host is this server.
    fn add_best_mx_router(&mut self, class: AddressClass<'_>) {
        let AddressClass { name, conditions, .. } = class;
        let to =
            property("to", &format!("{{local_part}}@{}", literal(&self.main.text("myhostname"))));
        self.add_router(
            "best_mx_transport",
            &format!("redirect \"{name}_best_mx\"{conditions}{to}"),
        );
    }

    /// Returns the option `self`, for the mail whose best host is the server itself.
    ///
    /// Postfix bounces such mail as a loop, unless `best_mx_transport` names a transport for it.
    /// Only `local` can be translated: the router passes the address on to the next one, which
    /// normally redirects it to the same user at `myhostname`. That leads to local delivery only if
    /// there is such a next router, and `myhostname` is a local domain. Otherwise the mail waits.
    fn own_host_action(&self, fallback: LocalFallback) -> &'static str {
        let best_mx_transport = self.main.text("best_mx_transport");
        if best_mx_transport.is_empty() {
            return "fail";
        }
        let is_local = best_mx_transport.split(':').next() == Some("local");
        if fallback == LocalFallback::Available
            && is_local
            && self.is_local_domain(&self.main.text("myhostname"))
        {
            return "pass";
        }
        self.report.attention(
            &self.main.origin("best_mx_transport"),
            "best_mx_transport was not translated",
            "Its mail waits. Use self=\"pass\" and a further router (docs/reference/routing.md).",
        );
        "defer"
    }

    /// Returns the options with the tables that override the transport and the level of TLS.
    fn next_hop_table_options(&mut self, class: AddressClass<'_>) -> String {
        let routes = self.translate_tables(self.main, "transport_maps", Role::Transports);
        let tls_tables = self.tls_tables();
        let mut options = property("tables", &self.table_set("transport_maps", &routes));
        if !routes.is_empty() && self.matches_subdomains("transport_maps") {
            options += &property("search", "transport-undotted");
        }
        options += &property("sender-transports", &self.sender_transports(class));
        options + &property("tls-tables", &self.table_set("smtp_tls_policy_maps", &tls_tables))
    }

    /// Defines a name for some tables, and returns a reference such as `+transport_maps`.
    ///
    /// This saves the router of each address class from repeating the list. A site without domains
    /// of its own has only the default class, so its list is returned as it is.
    fn table_set(&mut self, parameter: &str, tables: &str) -> String {
        if tables.is_empty() || self.classes.all.is_none() {
            return tables.to_owned();
        }
        let names: Vec<_> = tables.split(' ').map(quoted).collect();
        let separator = if tables.len() > SET_BYTES_MAX { " \\\n    " } else { " " };
        let statement = format!("table-set \"{parameter}\"{separator}{}", names.join(separator));
        let statement = commented(&cite(self.main, parameter), &statement);
        if !self.out.table_sets.contains(&statement) {
            self.out.table_sets.push(statement);
        }
        format!("+{parameter}")
    }

    /// Returns the tables that choose a transport by sender. Only the default class has them.
    fn sender_transports(&mut self, class: AddressClass<'_>) -> String {
        if class.name != "default" {
            return String::new();
        }
        self.translate_tables(
            self.main,
            "sender_dependent_default_transport_maps",
            Role::Transports,
        )
    }

    /// Returns the option `transport` for a router whose tables name the real ones.
    fn plain_smtp_option(&mut self) -> String {
        property("transport", &self.define_client(Kind::Smtp, "smtp", self.agent("smtp")))
    }

    /// Returns a router that defers its addresses.
    ///
    /// The router searches a table that is made for it, whose only entry answers `retry:` for every
    /// address. The transport that it names is therefore never used.
    pub(super) fn deferring_router(&mut self, name: &str, conditions: &str, text: &str) -> String {
        let lines = vec![
            format!("# The router {name} defers all its addresses."),
            format!("*  retry:{text}"),
        ];
        let table = property("tables", &self.out.own_table(&format!("{name}_deferred"), lines));
        format!("nexthop \"{name}\"{conditions}{}{table}", self.plain_smtp_option())
    }

    /// Adds the routers for the reserved domains [`DISCARDED`] and [`WAITING`], if they are used.
    ///
    /// Translated aliases lead to the first in place of `/dev/null`, and to the second in place of
    /// a target that could not be translated.
    fn add_reserved_routers(&mut self) {
        let mut routers = Vec::new();
        if self.reserved_domains.contains(DISCARDED) {
            let router = format!("discard \"dev_null\"{}", property("domains", DISCARDED));
            routers.push(commented("Aliases for /dev/null lead here.", &router));
        }
        if self.reserved_domains.contains(WAITING) {
            let router =
                self.deferring_router("unfinished", &property("domains", WAITING), UNFINISHED);
            routers.push(commented("TODO: aliases that were not translated lead here.", &router));
        }
        let position = self.label_routers_at;
        self.label_routers_at += routers.len();
        self.out.routers.splice(position..position, routers);
    }

    /// Reports those of these parameters that have a value, but no effect.
    pub(super) fn report_unused(&self, parameters: &[&str], reason: &str) {
        for name in parameters {
            if self.main.is_set(name) && !self.main.text(name).is_empty() {
                let what = format!("{name} has no effect, because {reason}");
                self.report.note(&self.main.origin(name), &what, "It was left out.");
            }
        }
    }
}

/// Cites the parameters whose tables can override the transport of a class.
fn cite_transport_tables(main: Parameters<'_>, class: AddressClass<'_>) -> Vec<String> {
    let parameters = ["transport_maps", "sender_dependent_default_transport_maps"];
    let parameters = if class.name == "default" { &parameters[..] } else { &parameters[..1] };
    let mut citations = Vec::new();
    for name in parameters.iter().filter(|name| !main.text(name).is_empty()) {
        citations.push(cite(main, name));
    }
    citations
}

/// Writes the placeholder `{search:ORDER:TABLES:{KEY}}`, which searches tables for the value of the
/// placeholder `key`.
pub(super) fn search(order: &str, tables: &str, key: &str) -> String {
    format!("{{search:{order}:{tables}:{{{key}}}}}")
}
