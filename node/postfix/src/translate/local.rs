//! Translates the local delivery agent: the aliases and mailboxes of `mydestination`.

use super::{
    output::{commented, literal, property},
    routers::{Class, search},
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

/// Local parts that Postfix accepts although no table lists them.
const ALWAYS_LISTED: &str = "!postmaster !mailer-daemon !double-bounce";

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
            let comment = "TODO: a table of alias_maps or local_recipient_maps is missing. Remove this router when it is there.";
            self.out.routers.push(commented(comment, &router));
        }
        let mailboxes = ["mailbox_transport", "fallback_transport"];
        let mailboxes = mailboxes.into_iter().find(|name| !self.main.text(name).is_empty());
        let accounts = self.accounts(is_local && mailboxes.is_none());
        listed.extend(accounts.clone().filter(|_| self.lists_accounts()));
        if listed.is_empty() && self.lists_accounts() {
            listed.push(
                self.out.own_table("accounts", vec!["# No Unix account receives mail.".to_owned()]),
            );
        }
        let message = self.unknown_user("unknown_local_recipient_reject_code", "local recipient");
        let checked = format!("{conditions}{}", property("local-parts", ALWAYS_LISTED));
        self.unlisted(
            Class { conditions: &checked, ..class },
            "local_recipient_maps",
            &listed.join(" "),
            &message,
        );
        if !is_local {
            self.unused(&PARAMETERS[3..], "local_transport is not the local delivery agent");
            return self.deliver(class);
        }
        self.exceptions(class);
        self.alias_routers(&conditions, &aliases);
        if let Some(parameter) = mailboxes {
            self.unused(&["luser_relay"], "all other mail goes to a transport");
            return self.deliver(Class { name: "mailboxes", parameter, ..class });
        }
        if let Some(accounts) = accounts {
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
        self.unknown_local_users(&conditions);
    }

    /// Returns the tables of a parameter, and whether all could be read.
    fn local_tables(&mut self, name: &str, role: Role) -> (Vec<String>, bool) {
        let origin = self.main.origin(name);
        let (mut tables, mut complete) = (Vec::new(), true);
        for spec in self.main.words(name) {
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

    fn lists_accounts(&self) -> bool {
        self.main.words("local_recipient_maps").iter().any(|spec| type_and_name(spec).0 == "unix")
    }

    /// Reports that Unix accounts are not known, and writes a table for them. It begins with the
    /// names that aliases lead to.
    fn accounts(&mut self, has_mailboxes: bool) -> Option<String> {
        let delimiters = self.main.text("recipient_delimiter");
        let mut lines = vec!["# The Unix accounts that receive mail.".to_owned()];
        let mut names = std::collections::BTreeSet::new();
        for (target, origin) in &self.local_targets {
            let name = target.split(|c| delimiters.contains(c)).next().unwrap_or(target);
            let is_alias = [target.as_str(), name].iter().any(|key| self.alias_keys.contains(*key));
            if is_alias || !names.insert(name) {
                continue;
            }
            lines.push(format!("{name}  OK"));
            if has_mailboxes {
                let what = format!(
                    "an alias leads to the Unix account {name}, and ppswitch does not write to mailboxes"
                );
                let advice = "Its mail waits. Give it an alias, or set mailbox_transport to an LMTP server, and import again.";
                self.report.attention(origin, &what, advice);
            }
        }
        if self.choices.no_local_mailboxes {
            return (lines.len() > 1).then(|| self.out.own_table("accounts", lines));
        }
        if self.lists_accounts() {
            let what = "local_recipient_maps accepts mail for the Unix accounts of the machine, which are not known";
            let advice = "If none of them receives mail, import again with --no-local-mailboxes. Otherwise, add them to tables/accounts, and route their mail to an LMTP server.";
            self.report.attention(&self.main.origin("local_recipient_maps"), what, advice);
        } else if has_mailboxes && self.main.text("local_recipient_maps").is_empty() {
            let what = "mail for mydestination that has no alias went to Unix accounts, which are not known";
            let advice = "It now bounces. Give each account that receives mail an alias, and import again with --no-local-mailboxes.";
            self.report.attention(&self.main.origin("local_recipient_maps"), what, advice);
        }
        (self.lists_accounts() || has_mailboxes && lines.len() > 1)
            .then(|| self.out.own_table("accounts", lines))
    }

    fn alias_routers(&mut self, conditions: &str, tables: &[String]) {
        if tables.is_empty() {
            return;
        }
        let options = format!(
            "{}{} verify-targets=#false",
            property("tables", &tables.join(" ")),
            self.keep_suffix("alias")
        );
        if self.main.yes("owner_request_special")
            && self.alias_keys.iter().any(|key| key.starts_with("owner-"))
        {
            let owner = format!("{{search:exact:{}:owner-{{local_part}}}}", tables.join(" "));
            let owned = property("lookup", &owner)
                + &property("errors-to", "owner-{local_part}@{qualify_domain}");
            let router = format!("aliases \"owned_aliases\"{conditions}{options} \\\n   {owned}");
            self.out.routers.push(commented(
                "The bounces of an alias NAME go to owner-NAME, if that exists.",
                &router,
            ));
        }
        self.router("alias_maps", &format!("aliases \"aliases\"{conditions}{options}"));
    }

    fn unknown_local_users(&mut self, conditions: &str) {
        let comment = "Postfix finds out only after it has accepted the message that no account has this name.";
        let router = format!("accept \"local_accepted\"{conditions} verify-only=#true");
        self.out.routers.push(commented(comment, &router));
        let router = format!(
            "discard \"no_postmaster\"{conditions} local-parts=\"postmaster mailer-daemon double-bounce\""
        );
        self.out
            .routers
            .push(commented("Postfix discards mail for these if they have no alias.", &router));
        // The macros of this parameter are not those of main.cf.
        let mut to = literal(&self.main.unexpanded_text("luser_relay"));
        let mydomain = self.main.text("mydomain");
        let myhostname = self.main.text("myhostname");
        for (name, value) in [
            ("user", "{local_part}"),
            ("local", "{local_part}"),
            ("domain", "{domain}"),
            ("recipient", "{address}"),
            ("mydomain", mydomain.as_str()),
            ("myhostname", myhostname.as_str()),
        ] {
            to = to.replace(&format!("${{{{{name}}}}}"), value).replace(&format!("${name}"), value);
        }
        if to.starts_with('@') {
            to.insert_str(0, "{local_part}");
        }
        if to.contains('$') {
            let what = "luser_relay has a macro without an equivalent";
            self.report.blocker(
                &self.main.origin("luser_relay"),
                what,
                "Write a `redirect` router for it.",
            );
        } else if !to.is_empty() {
            self.router(
                "luser_relay",
                &format!("redirect \"luser_relay\"{conditions}{}", property("to", &to)),
            );
        }
        self.out
            .routers
            .push(format!("fail \"unknown_user\"{conditions} message=\"5.1.1 Unknown user\""));
    }
}
