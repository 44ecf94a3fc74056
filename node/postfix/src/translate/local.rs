//! Translates the local delivery agent: the aliases and the other recipients of `mydestination`.

use super::{
    accounts::{ALWAYS_LISTED, Mailboxes},
    output::{commented, literal, property, quoted},
    routers::{Class, VIRTUAL_ALIASES, search},
    site::{Role, Site, UNFINISHED},
    tables::missing,
};
use crate::read::table::{NoTable, type_and_name};

/// The parameters that only the local delivery agent uses.
const PARAMETERS: [&str; 6] = [
    "alias_maps",
    "local_recipient_maps",
    "local_transport",
    "mailbox_transport",
    "fallback_transport",
    "luser_relay",
];

/// The parameters that take the mail for users without an alias. The first that is set counts.
const TAKERS: [&str; 3] = ["mailbox_transport", "fallback_transport", "luser_relay"];

/// The macros of `luser_relay`, with their placeholders.
const LUSER_MACROS: [(&str, &str); 5] = [
    ("user", "{local_part}"),
    ("local", "{local_part}{suffix}"),
    ("mailbox", "{local_part}{suffix}"),
    ("domain", "{domain}"),
    ("recipient", "{local_part}{suffix}@{domain}"),
];

impl Site<'_> {
    pub(super) fn local_routers(&mut self) {
        if self.choices.no_local_mailboxes || self.classes.local.is_none() {
            self.unused(
                &["mailbox_command", "mailbox_command_maps"],
                "no Unix account receives mail",
            );
        }
        let Some(domains) = self.classes.local.clone() else {
            return self.unused(&PARAMETERS, "mydestination is empty");
        };
        let conditions = property("domains", &domains);
        let class = Class { name: "local", conditions: &conditions, parameter: "local_transport" };
        let transport = self.main.text("local_transport");
        let agent = self.agent(transport.split(':').next().unwrap_or_default());
        let is_local = agent.is_some_and(|agent| agent.program == "local");
        let (aliases, has_all_aliases) = self.local_tables("alias_maps", Role::LocalAliases);
        let (mut listed, has_all_listed) = self.local_tables("local_recipient_maps", Role::Members);
        if !has_all_aliases || !has_all_listed {
            let router = self.deferring("local_unfinished", &conditions, UNFINISHED);
            let comment = "TODO: a table of alias_maps or local_recipient_maps is missing or unfinished. Correct it, and remove this router.";
            self.out.routers.push(commented(comment, &router));
        }
        let is_set = |name: &str| is_local && !self.main.text(name).is_empty();
        let rest = TAKERS.into_iter().find(|name| is_set(name));
        let has_mailboxes = is_local && rest != Some("mailbox_transport");
        let lists_only_aliases = listed.iter().all(|table| aliases.contains(table));
        let accounts = self.accounts(Mailboxes {
            exist: has_mailboxes,
            have_fallback: rest.is_some(),
            are_listed: !lists_only_aliases,
        });
        let checks_recipients = !self.main.text("local_recipient_maps").is_empty();
        // Then the routers for deliveries know the same recipients as the SMTP server of Postfix.
        let is_exact = is_local
            && checks_recipients
            && lists_only_aliases
            && aliases.iter().all(|table| listed.contains(table))
            && accounts.is_none()
            && rest.is_none();
        listed.extend(accounts.clone().filter(|_| self.lists_accounts()));
        let message = self.unknown_user("unknown_local_recipient_reject_code", "local recipient");
        if checks_recipients && !(is_exact && self.main.text("transport_maps").is_empty()) {
            self.unlisted_local_users(class, &listed, &message);
        }
        if !is_local || rest.is_some() {
            let router =
                format!("discard \"double_bounce\"{conditions} local-parts=\"double-bounce\"");
            self.router("double_bounce_sender", &router);
        }
        if !is_local {
            self.unused(&TAKERS, "local_transport is not the local delivery agent");
            return self.deliver(class);
        }
        self.exceptions(class);
        self.alias_routers(&conditions, &aliases);
        if let Some(accounts) = accounts.filter(|_| has_mailboxes) {
            let lookup = property("lookup", &search("address", &accounts, "address"));
            let router = self.deferring(
                "accounts",
                &format!("{conditions} no-verify=#true{lookup}"),
                UNFINISHED,
            );
            self.out.routers.push(commented(
                "TODO: Postfix delivered this mail to the mailboxes of Unix accounts.",
                &router,
            ));
        }
        if let Some(parameter) = rest.filter(|name| *name != "luser_relay") {
            self.unused(&["luser_relay"], "all other mail goes to a transport");
            return self.deliver(Class { name: "mailboxes", parameter, ..class });
        }
        if !is_exact {
            let comment = "Postfix finds out only after it has accepted the message that no account has this name.";
            let router = format!("accept \"local_accepted\"{conditions} verify-only=#true");
            self.out.routers.push(commented(comment, &router));
        }
        if rest.is_some() {
            self.luser_relay(&conditions);
        } else {
            self.without_postmaster(&conditions, is_exact);
        }
        self.out.routers.push(format!("fail \"unknown_user\"{conditions}{message}"));
    }

    fn unlisted_local_users(&mut self, class: Class<'_>, tables: &[String], message: &str) {
        let name = "local_recipient_maps";
        let others = ALWAYS_LISTED.map(|local_part| format!("!{local_part}")).join(" ");
        let conditions = format!("{}{}", class.conditions, property("local-parts", &others));
        if tables.is_empty() {
            let router = format!("fail \"local_unlisted\"{conditions} verify-only=#true{message}");
            return self.router(name, &router);
        }
        self.unlisted(Class { conditions: &conditions, ..class }, name, &tables.join(" "), message);
    }

    /// Returns the tables of a parameter, and whether all could be read.
    fn local_tables(&mut self, name: &str, role: Role) -> (Vec<String>, bool) {
        let origin = self.main.origin(name);
        let (mut tables, mut complete) = (Vec::new(), true);
        for spec in self.main.words(name) {
            if role == Role::LocalAliases && matches!(type_and_name(&spec).0, "regexp" | "pcre") {
                let what = format!("the patterns of {name} see only the local part in Postfix");
                let advice = "Mail for mydestination is deferred. Adapt the patterns in the imported table to whole addresses.";
                self.report.attention(&origin, &what, advice);
                complete = false;
            }
            match self.table(&spec, role, name, &origin) {
                Ok(table) => tables.push(table),
                Err(NoTable::Type(kind)) if kind == "unix" => {}
                // The default of `alias_maps` names NIS, which few sites have.
                Err(NoTable::Type(kind)) if kind == "nis" && !self.main.is_set("alias_maps") => {}
                // This one is reported with `alias_maps`.
                Err(_)
                    if role == Role::Members && self.main.words("alias_maps").contains(&spec) => {}
                Err(error) => {
                    let advice = format!("Mail for mydestination is deferred. {}", error.advice());
                    self.report.attention(&origin, &missing(name, &spec, &error), &advice);
                    complete = false;
                }
            }
        }
        (tables, complete)
    }

    /// Returns the option that keeps local targets from the virtual aliases, which Postfix applies
    /// only before its local delivery agent gets the mail.
    fn skipping_virtual_aliases(&mut self) -> String {
        let tables = self.tables_of(self.main, "virtual_alias_maps", Role::VirtualAliases);
        property("targets-skip", if tables.is_empty() { "" } else { VIRTUAL_ALIASES })
    }

    /// Returns the condition that removes the extension from `{local_part}`. It is empty if addresses
    /// have no extensions.
    fn extension(&self) -> String {
        let delimiters = self.main.text("recipient_delimiter");
        let suffixes: Vec<_> =
            delimiters.chars().map(|delimiter| format!("{delimiter}*")).collect();
        property("local-part-suffix", &suffixes.join(" "))
    }

    fn optional_extension(&self) -> String {
        let extension = self.extension();
        if extension.is_empty() { extension } else { extension + " affix-optional=#true" }
    }

    fn alias_routers(&mut self, conditions: &str, tables: &[String]) {
        if tables.is_empty() {
            return;
        }
        let tables = tables.join(" ");
        let options = format!(
            "{}{} verify-targets=#false{}",
            property("tables", &tables),
            self.keep_suffix("alias"),
            self.skipping_virtual_aliases()
        );
        if self.main.yes("owner_request_special") && self.has_alias_owners() {
            let owned =
                property("lookup", &format!("{{search:exact:{tables}:owner-{{local_part}}}}"))
                    + &property("errors-to", "owner-{local_part}@{qualify_domain}");
            let router = format!("aliases \"owned_aliases\"{conditions}{options} \\\n   {owned}");
            let comment = "The bounces of an alias NAME go to owner-NAME, if that exists.";
            self.out.routers.push(commented(comment, &router));
            let extension = self.extension();
            if !extension.is_empty() {
                let whole = quoted(&format!("!{{search:exact:{tables}:{{local_part}}{{suffix}}}}"));
                self.out.routers.push(format!(
                    "aliases \"owned_extensions\"{conditions}{options}{extension} \\\n   {owned} {{ lookup {whole}; }}"
                ));
            }
        }
        self.router("alias_maps", &format!("aliases \"aliases\"{conditions}{options}"));
    }

    /// Discards the mail for the addresses that Postfix accepts although they have no alias.
    fn without_postmaster(&mut self, conditions: &str, is_exact: bool) {
        // The SMTP server accepts these with an extension only if it accepts unknown users.
        let extension = if is_exact { String::new() } else { self.optional_extension() };
        let names = property("local-parts", &ALWAYS_LISTED.join(" "));
        if !extension.is_empty() && self.roles_with_delimiter().is_some() {
            self.out.routers.push(format!("discard \"no_mailer_daemon\"{conditions}{names}"));
        }
        let router = format!("discard \"no_postmaster\"{conditions}{extension}{names}");
        self.out.routers.push(commented("As in Postfix.", &router));
    }

    fn luser_relay(&mut self, conditions: &str) {
        let name = "luser_relay";
        // The macros of this parameter are not those of main.cf.
        let mut to = literal(&self.main.unexpanded_text(name));
        for (name, value) in LUSER_MACROS {
            for form in [format!("${{{{{name}}}}}"), format!("$({name})"), format!("${name}")] {
                to = to.replace(&form, value);
            }
        }
        // The rest of a longer name, such as `$recipient_delimiter`, follows the placeholder.
        if to.contains(['$', ',', ' ']) || to.starts_with('@') || to.contains("}_") {
            let what = "luser_relay is not one address, or has a macro without an equivalent";
            return self.report.blocker(
                &self.main.origin(name),
                what,
                "Write a `redirect` router for it.",
            );
        }
        let extension = if to.contains('{') { self.optional_extension() } else { String::new() };
        let options = property("to", &to) + &self.skipping_virtual_aliases();
        if let Some(roles) = self.roles_with_delimiter().filter(|_| !extension.is_empty()) {
            let roles = property("local-parts", &roles);
            let router = format!("redirect \"{name}_roles\"{conditions}{roles}{options}");
            self.out.routers.push(commented("These names have no extension.", &router));
        }
        self.router(name, &format!("redirect \"{name}\"{conditions}{extension}{options}"));
        let has_alias = self.alias_keys.contains(&("root".to_owned(), Role::LocalAliases));
        if self.choices.no_local_mailboxes && !has_alias {
            let what = "root has no alias and, by --no-local-mailboxes, no mailbox";
            self.report.note(&self.main.origin(name), what, "Its mail now follows luser_relay.");
            self.report
                .need("An alias for root in the policy, unless luser_relay may get its mail.");
        }
    }

    /// Returns the local parts that Postfix does not split although they contain the delimiter.
    fn roles_with_delimiter(&self) -> Option<String> {
        if !self.main.text("recipient_delimiter").contains('-') {
            return None;
        }
        let of_lists =
            if self.main.yes("owner_request_special") { " owner-* *-request" } else { "" };
        Some(format!("mailer-daemon double-bounce{of_lists}"))
    }
}
