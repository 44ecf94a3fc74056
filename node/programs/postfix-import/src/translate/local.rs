//! Translates the local delivery agent: the aliases and the other recipients of `mydestination`.
//!
//! Postfix checks a local recipient twice. Its SMTP server refuses those that
//! `local_recipient_maps` does not list. Later its delivery agent tries the aliases, the Unix
//! accounts, and a *fallback* such as `luser_relay`. The first check becomes routers with
//! `verify-only`, and the second ordinary ones. ppswitch writes to no mailboxes, so the mail of
//! accounts is deferred.
//!
//! A *role* address is one that Postfix treats specially by its name, such as `postmaster`. It is
//! unrelated to the type [`Role`], which is the purpose of a table. An *extension* is the `+shop`
//! in `anna+shop`, which the policy calls a suffix. Throughout this file, `conditions` is a piece
//! of policy text that restricts a router to the local domains, such as
//! ` domains="+mydestination"`.

use super::{
    accounts::{ALWAYS_LISTED, Mailboxes},
    output::{commented, literal, property, quoted, replace_macro},
    routers::{AddressClass, VIRTUAL_ALIASES, search},
    site::{Role, Site, UNFINISHED},
    tables::describe_missing,
};
use crate::read::table::{TableError, type_and_name};

/// The parameters that only the local delivery agent uses.
const LOCAL_AGENT_PARAMETERS: [&str; 6] = [
    "alias_maps",
    "local_recipient_maps",
    "local_transport",
    "mailbox_transport",
    "fallback_transport",
    "luser_relay",
];

/// The parameters that take the mail for users without an alias. The first that is set counts.
const FALLBACKS: [&str; 3] = ["mailbox_transport", "fallback_transport", "luser_relay"];

/// The macros of `luser_relay`, with their placeholders.
const LUSER_MACROS: [(&str, &str); 5] = [
    ("user", "{local_part}"),
    ("local", "{local_part}{suffix}"),
    ("mailbox", "{local_part}{suffix}"),
    ("domain", "{domain}"),
    ("recipient", "{local_part}{suffix}@{domain}"),
];

/// The translated tables of `alias_maps` or `local_recipient_maps`.
struct LocalTables {
    tables: Vec<String>,
    /// False if a table is missing, or has patterns that the postmaster must adapt.
    are_all_usable: bool,
}

/// How Postfix treats the recipients in `mydestination`.
struct LocalDelivery {
    /// Whether `local_transport` names the local delivery agent.
    uses_local_agent: bool,
    /// Whether that agent writes to the mailboxes of Unix accounts.
    has_mailboxes: bool,
    /// The tables of `alias_maps`.
    aliases: Vec<String>,
    /// The table of Unix accounts.
    accounts: Option<String>,
    /// The first of the [`FALLBACKS`] that is set.
    fallback: Option<&'static str>,
    /// Whether the SMTP server checks recipients against exactly the tables of aliases, and there
    /// are neither accounts nor a fallback. The routers for deliveries can then do that check too.
    accepts_only_aliases: bool,
    /// The option with the reply to an unknown user.
    message: String,
}

impl Site<'_> {
    /// Adds the routers for `mydestination`: first the check of recipients, then the aliases, and
    /// last whatever takes the mail for users without an alias.
    pub(super) fn add_local_routers(&mut self) {
        if self.choices.no_local_mailboxes || self.classes.local.is_none() {
            self.report_unused(
                &["mailbox_command", "mailbox_command_maps"],
                "no Unix account receives mail",
            );
        }
        let Some(domains) = self.classes.local.clone() else {
            return self.report_unused(&LOCAL_AGENT_PARAMETERS, "mydestination is empty");
        };
        let conditions = property("domains", &domains);
        let class =
            AddressClass { name: "local", conditions: &conditions, parameter: "local_transport" };
        let delivery = self.translate_local_recipients(class);
        self.add_local_delivery_routers(class, &delivery);
    }

    /// Translates the tables of local recipients, and adds the routers that check against them.
    fn translate_local_recipients(&mut self, class: AddressClass<'_>) -> LocalDelivery {
        let transport = self.main.text("local_transport");
        let agent = self.agent(transport.split(':').next().unwrap_or_default());
        let uses_local_agent = agent.is_some_and(|agent| agent.program == "local");

        let LocalTables { tables: aliases, are_all_usable: has_all_aliases } =
            self.local_tables("alias_maps", Role::LocalAliases);
        let LocalTables { tables: mut recipient_tables, are_all_usable: has_all_recipient_tables } =
            self.local_tables("local_recipient_maps", Role::Members);
        if !has_all_aliases || !has_all_recipient_tables {
            self.defer_local_domains(class);
        }

        let fallback = if uses_local_agent {
            FALLBACKS.into_iter().find(|name| !self.main.text(name).is_empty())
        } else {
            None
        };
        // `mailbox_transport` takes the mail of Unix accounts too. The other two fallbacks get only
        // the mail for names that have no account.
        let has_mailboxes = uses_local_agent && fallback != Some("mailbox_transport");
        let lists_only_aliases = recipient_tables.iter().all(|table| aliases.contains(table));
        let accounts = self.accounts_table(Mailboxes {
            exist: has_mailboxes,
            have_fallback: fallback.is_some(),
            are_listed: !lists_only_aliases,
        });

        let checks_recipients = !self.main.text("local_recipient_maps").is_empty();
        // Find out whether the SMTP server accepts exactly the names that the local agent can
        // deliver to. The two parameters must name the same tables, which is tested in both
        // directions, and neither an account nor a fallback may take any other name. An example is
        // a relay with `local_recipient_maps = $alias_maps`.
        let accepts_only_aliases = uses_local_agent
            && checks_recipients
            && lists_only_aliases
            && aliases.iter().all(|table| recipient_tables.contains(table))
            && accounts.is_none()
            && fallback.is_none();
        if let Some(accounts) = &accounts
            && self.lists_accounts()
        {
            recipient_tables.push(accounts.clone());
        }
        let message =
            self.unknown_user_message("unknown_local_recipient_reject_code", "local recipient");
        // If only aliases are accepted, the final router `unknown_user` already refuses other
        // names, and no separate check is needed. That does not hold with `transport_maps`, whose
        // router comes earlier and could take a recipient that Postfix refuses as unlisted.
        if checks_recipients
            && !(accepts_only_aliases && self.main.text("transport_maps").is_empty())
        {
            self.refuse_unlisted_local_users(class, &recipient_tables, &message);
        }
        LocalDelivery {
            uses_local_agent,
            has_mailboxes,
            aliases,
            accounts,
            fallback,
            accepts_only_aliases,
            message,
        }
    }

    /// Adds the router that defers all mail for `mydestination`, because a table is unusable.
    fn defer_local_domains(&mut self, class: AddressClass<'_>) {
        let router = self.deferring_router("local_unfinished", class.conditions, UNFINISHED);
        let comment = "TODO: a table of alias_maps or local_recipient_maps is missing or unfinished. Correct it, and remove this router.";
        self.out.routers.push(commented(comment, &router));
    }

    /// Adds the routers for accepted mail: the aliases, the accounts, and then the fallback.
    fn add_local_delivery_routers(&mut self, class: AddressClass<'_>, delivery: &LocalDelivery) {
        let conditions = class.conditions;
        if !delivery.uses_local_agent || delivery.fallback.is_some() {
            let router =
                format!("discard \"double_bounce\"{conditions} local-parts=\"double-bounce\"");
            self.add_router("double_bounce_sender", &router);
        }
        if !delivery.uses_local_agent {
            self.report_unused(&FALLBACKS, "local_transport is not the local delivery agent");
            return self.add_delivery_routers(class);
        }

        self.add_exceptions_router(class);
        self.add_alias_routers(conditions, &delivery.aliases);
        if delivery.has_mailboxes
            && let Some(accounts) = &delivery.accounts
        {
            self.defer_accounts(conditions, accounts);
        }

        self.add_fallback_routers(class, delivery);
    }

    /// Adds the routers for the users that have neither an alias nor an account.
    fn add_fallback_routers(&mut self, class: AddressClass<'_>, delivery: &LocalDelivery) {
        let LocalDelivery { fallback, accepts_only_aliases, ref message, .. } = *delivery;
        let conditions = class.conditions;
        if let Some(parameter) = fallback.filter(|name| *name != "luser_relay") {
            self.report_unused(&["luser_relay"], "all other mail goes to a transport");
            return self.add_delivery_routers(AddressClass {
                name: "mailboxes",
                parameter,
                ..class
            });
        }
        if !accepts_only_aliases {
            let comment = "Postfix finds out only after it has accepted the message that no account has this name.";
            let router = format!("accept \"local_accepted\"{conditions} verify-only=#true");
            self.out.routers.push(commented(comment, &router));
        }
        if fallback.is_some() {
            self.translate_luser_relay(conditions);
        } else {
            self.discard_unaliased_roles(conditions, accepts_only_aliases);
        }
        self.out.routers.push(format!("fail \"unknown_user\"{conditions}{message}"));
    }

    /// Adds the router that defers the mail for the Unix accounts in a table.
    fn defer_accounts(&mut self, conditions: &str, table: &str) {
        let lookup = property("lookup", &search("address", table, "address"));
        let conditions = format!("{conditions} no-verify=#true{lookup}");
        let router = self.deferring_router("accounts", &conditions, UNFINISHED);
        let comment = "TODO: Postfix delivered this mail to the mailboxes of Unix accounts.";
        self.out.routers.push(commented(comment, &router));
    }

    /// Adds the router that refuses the local recipients that `tables` lack, apart from role
    /// addresses such as `postmaster`, which Postfix always accepts.
    fn refuse_unlisted_local_users(
        &mut self,
        class: AddressClass<'_>,
        tables: &[String],
        message: &str,
    ) {
        let name = "local_recipient_maps";
        let exemptions = ALWAYS_LISTED.map(|local_part| format!("!{local_part}")).join(" ");
        let conditions = format!("{}{}", class.conditions, property("local-parts", &exemptions));
        if tables.is_empty() {
            let router = format!("fail \"local_unlisted\"{conditions} verify-only=#true{message}");
            return self.add_router(name, &router);
        }
        self.refuse_unlisted(
            AddressClass { conditions: &conditions, ..class },
            name,
            &tables.join(" "),
            message,
        );
    }

    /// Translates the tables of a parameter, and reports those that are missing or need adapting.
    fn local_tables(&mut self, name: &str, role: Role) -> LocalTables {
        let origin = self.main.origin(name);
        let mut tables = Vec::new();
        let mut are_all_usable = true;
        for spec in self.main.words(name) {
            if role == Role::LocalAliases && matches!(type_and_name(&spec).0, "regexp" | "pcre") {
                let what = format!("the patterns of {name} see only the local part in Postfix");
                let advice = "Mail for mydestination is deferred. Adapt the patterns in the imported table to whole addresses.";
                self.report.attention(&origin, &what, advice);
                are_all_usable = false;
            }
            match self.translate_table(&spec, role, name, &origin) {
                Ok(table) => tables.push(table),
                // Unix accounts get a table of their own.
                Err(TableError::Type(kind)) if kind == "unix" => {}
                // The default of `alias_maps` names NIS, which few sites have.
                Err(TableError::Type(kind)) if kind == "nis" && !self.main.is_set("alias_maps") => {
                }
                // This one is reported with `alias_maps`.
                Err(_)
                    if role == Role::Members && self.main.words("alias_maps").contains(&spec) => {}
                Err(error) => {
                    let advice = format!("Mail for mydestination is deferred. {}", error.advice());
                    self.report.attention(&origin, &describe_missing(name, &spec, &error), &advice);
                    are_all_usable = false;
                }
            }
        }
        LocalTables { tables, are_all_usable }
    }

    /// Returns the option that keeps local targets from the virtual aliases, which Postfix applies
    /// only before its local delivery agent gets the mail.
    fn skip_virtual_aliases_option(&mut self) -> String {
        let tables = self.translate_tables(self.main, "virtual_alias_maps", Role::VirtualAliases);
        property("targets-skip", if tables.is_empty() { "" } else { VIRTUAL_ALIASES })
    }

    /// Returns the condition that removes the extension from `{local_part}`. It is empty if
    /// addresses have no extensions.
    fn extension_condition(&self) -> String {
        let delimiters = self.main.text("recipient_delimiter");
        let suffixes: Vec<_> =
            delimiters.chars().map(|delimiter| format!("{delimiter}*")).collect();
        property("local-part-suffix", &suffixes.join(" "))
    }

    /// Returns a condition that removes the extension, but also matches addresses without one.
    fn optional_extension_condition(&self) -> String {
        let extension = self.extension_condition();
        if extension.is_empty() { extension } else { extension + " affix-optional=#true" }
    }

    /// Adds the router for `alias_maps`, after those for the aliases that have an owner.
    fn add_alias_routers(&mut self, conditions: &str, tables: &[String]) {
        if tables.is_empty() {
            return;
        }
        let tables = tables.join(" ");
        let options = format!(
            "{}{} verify-targets=#false{}",
            property("tables", &tables),
            self.keep_suffix("alias"),
            self.skip_virtual_aliases_option()
        );
        if self.main.is_yes("owner_request_special") && self.has_alias_owners() {
            self.add_owned_alias_routers(conditions, &tables, &options);
        }
        self.add_router("alias_maps", &format!("aliases \"aliases\"{conditions}{options}"));
    }

    /// Adds the routers for aliases with an owner, for addresses without and with an extension.
    ///
    /// The alias `staff` has an owner if there is also an alias `owner-staff`, which then gets its
    /// bounces. Without `conditions` and `options`, the first router looks like this:
    ///
    /// ```text
    /// aliases "owned_aliases" lookup="{search:exact:aliases:owner-{local_part}}" \
    ///     errors-to="owner-{local_part}@{qualify_domain}"
    /// ```
    ///
    /// For `staff+x`, that router would look for `owner-staff+x`, so a second one removes the
    /// extension first. It does not apply if `staff+x` is an alias in its own right, because the
    /// alias `staff` is not used then.
    fn add_owned_alias_routers(&mut self, conditions: &str, tables: &str, options: &str) {
        let owner_options =
            property("lookup", &format!("{{search:exact:{tables}:owner-{{local_part}}}}"))
                + &property("errors-to", "owner-{local_part}@{qualify_domain}");
        let router =
            format!("aliases \"owned_aliases\"{conditions}{options} \\\n   {owner_options}");
        let comment = "The bounces of an alias NAME go to owner-NAME, if that exists.";
        self.out.routers.push(commented(comment, &router));
        let extension = self.extension_condition();
        if !extension.is_empty() {
            let no_alias_with_extension =
                quoted(&format!("!{{search:exact:{tables}:{{local_part}}{{suffix}}}}"));
            self.out.routers.push(format!(
                "aliases \"owned_extensions\"{conditions}{options}{extension} \\\n   {owner_options} {{ lookup {no_alias_with_extension}; }}"
            ));
        }
    }

    /// Discards the mail for the addresses that Postfix accepts although they have no alias.
    fn discard_unaliased_roles(&mut self, conditions: &str, accepts_only_aliases: bool) {
        // The SMTP server accepts these with an extension only if it accepts unknown users.
        let extension =
            if accepts_only_aliases { String::new() } else { self.optional_extension_condition() };
        let names = property("local-parts", &ALWAYS_LISTED.join(" "));
        // If `-` is a delimiter, the router `no_postmaster` shortens `mailer-daemon` to `mailer`
        // and no longer recognizes it. So another router must first test the whole local part.
        if !extension.is_empty() && self.roles_with_delimiter().is_some() {
            self.out.routers.push(format!("discard \"no_mailer_daemon\"{conditions}{names}"));
        }
        let router = format!("discard \"no_postmaster\"{conditions}{extension}{names}");
        self.out.routers.push(commented("As in Postfix.", &router));
    }

    /// Adds the routers that redirect the mail of unknown users to `luser_relay`.
    fn translate_luser_relay(&mut self, conditions: &str) {
        let name = "luser_relay";
        // The macros of this parameter are not those of main.cf.
        let mut to = literal(&self.main.unexpanded_text(name));
        for (name, value) in LUSER_MACROS {
            to = replace_macro(&to, name, value);
        }
        // `}_` remains if a longer macro, such as `$recipient_delimiter`, was replaced in part.
        if to.contains(['$', ',', ' ']) || to.starts_with('@') || to.contains("}_") {
            let what = "luser_relay is not one address, or has a macro without an equivalent";
            return self.report.blocker(
                &self.main.origin(name),
                what,
                "Write a `redirect` router for it.",
            );
        }

        let extension =
            if to.contains('{') { self.optional_extension_condition() } else { String::new() };
        let options = property("to", &to) + &self.skip_virtual_aliases_option();
        // With the delimiter `-`, `$user` is `anna` for `anna-shop`, but Postfix leaves names such
        // as `staff-request` whole. These need an earlier router that removes no extension, or
        // their mail would go to `staff`.
        if let Some(roles) = self.roles_with_delimiter()
            && !extension.is_empty()
        {
            let roles = property("local-parts", &roles);
            let router = format!("redirect \"{name}_roles\"{conditions}{roles}{options}");
            self.out.routers.push(commented("These names have no extension.", &router));
        }
        self.add_router(name, &format!("redirect \"{name}\"{conditions}{extension}{options}"));

        self.report_unaliased_root();
    }

    /// Reports that root's mail now goes to `luser_relay`, if it has neither alias nor mailbox.
    fn report_unaliased_root(&self) {
        let has_alias = self.alias_keys.contains(&("root".to_owned(), Role::LocalAliases));
        if self.choices.no_local_mailboxes && !has_alias {
            let what = "root has no alias and, by --no-local-mailboxes, no mailbox";
            self.report.note(
                &self.main.origin("luser_relay"),
                what,
                "Its mail now follows luser_relay.",
            );
            self.report
                .need("An alias for root in the policy, unless luser_relay may get its mail.");
        }
    }

    /// Returns the local parts that Postfix does not split although they contain the delimiter.
    fn roles_with_delimiter(&self) -> Option<String> {
        if !self.main.text("recipient_delimiter").contains('-') {
            return None;
        }
        let list_roles =
            if self.main.is_yes("owner_request_special") { " owner-* *-request" } else { "" };
        Some(format!("mailer-daemon double-bounce{list_roles}"))
    }
}
