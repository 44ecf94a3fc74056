//! Deals with the Unix accounts of the machine, which the configuration of Postfix does not list.
//!
//! Postfix can accept mail for these accounts and write it to their mailboxes, but ppswitch has no
//! local mailboxes. The import infers account names from the targets of aliases, lists them in
//! `tables/accounts` for the postmaster to complete, and reports the mail that is affected.

use std::collections::BTreeSet;

use super::{
    output::{accept_hosts, property},
    site::{Role, Site},
};
use crate::{
    read::{parameters::Parameters, table::type_and_name},
    report::Origin,
};

/// Local parts that Postfix accepts although no table lists them.
pub(super) const ALWAYS_LISTED: [&str; 3] = ["postmaster", "mailer-daemon", "double-bounce"];

/// The local delivery agent's handling of the mail of Unix accounts.
#[derive(Clone, Copy)]
pub(super) struct Mailboxes {
    /// It writes their mail to mailboxes.
    pub(super) exist: bool,
    /// It passes on the mail for users who have no account.
    pub(super) have_fallback: bool,
    /// `local_recipient_maps` has a table of users.
    pub(super) are_listed: bool,
}

impl Site<'_> {
    /// Whether `local_recipient_maps` includes the system's list of accounts.
    pub(super) fn lists_accounts(&self) -> bool {
        self.main.words("local_recipient_maps").iter().any(|spec| type_and_name(spec).0 == "unix")
    }

    /// Reports that the Unix accounts are not known. If a router needs a table of them, writes one
    /// with the accounts that aliases lead to, and returns its name.
    pub(super) fn accounts_table(&mut self, mailboxes: Mailboxes) -> Option<String> {
        let names = self.accounts_behind_aliases(mailboxes);
        self.report_unknown_accounts(mailboxes);

        // The table is needed only if some account may receive mail.
        let is_needed = if names.is_empty() {
            !self.choices.no_local_mailboxes && self.lists_accounts()
        } else {
            mailboxes.exist || self.lists_accounts()
        };
        if !is_needed {
            return None;
        }

        let mut lines = vec!["# The Unix accounts that receive mail.".to_owned()];
        lines.extend(names.iter().map(|name| format!("{name}  OK")));
        Some(self.out.own_table("accounts", lines))
    }

    /// Reports mail that Postfix may have accepted for accounts that the import cannot know.
    fn report_unknown_accounts(&self, mailboxes: Mailboxes) {
        let origin = self.main.origin("local_recipient_maps");
        let accepts_all = self.main.text("local_recipient_maps").is_empty();
        if self.choices.no_local_mailboxes {
            return;
        }
        if self.lists_accounts() {
            let what = "local_recipient_maps accepts mail for the Unix accounts of the machine, which are not known";
            let advice = "If none of them receives mail, import again with --no-local-mailboxes. Otherwise, add them to tables/accounts, and route their mail to an LMTP server.";
            self.report.attention(&origin, what, advice);
        } else if mailboxes.exist && (accepts_all || mailboxes.are_listed) {
            let what = "mail for mydestination that has no alias went to Unix accounts, which are not known";
            let advice = "They now count as unknown users. Give each account that receives mail an alias, and import again with --no-local-mailboxes.";
            self.report.attention(&origin, what, advice);
        }
    }

    /// Returns the local targets of aliases that can only be accounts, and reports their mailboxes.
    fn accounts_behind_aliases(&self, mailboxes: Mailboxes) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        if mailboxes.exist && mailboxes.have_fallback {
            // A target may then be a user of the fallback instead of an account.
            return names;
        }

        let delimiters = self.main.text("recipient_delimiter");
        for ((target, role), origin) in &self.local_targets {
            let name = target.split(|c| delimiters.contains(c)).next().unwrap_or(target);
            if self.target_has_alias(target, *role)
                || self.target_has_alias(name, *role)
                || ALWAYS_LISTED.contains(&target.as_str())
            {
                continue;
            }
            let is_default_root_alias = name == "root" && *role == Role::LocalAliases;
            if is_default_root_alias && mailboxes.exist && self.choices.no_local_mailboxes {
                self.report_root(origin);
                continue;
            }
            let is_new = names.insert(name.to_owned());
            if is_new && mailboxes.exist {
                self.report_mailbox(name, origin);
            }
        }
        names
    }

    /// Whether a further alias applies to the target of an alias of the kind `role`. Local aliases
    /// apply to all targets, but virtual aliases only to the targets of virtual aliases.
    fn target_has_alias(&self, target: &str, role: Role) -> bool {
        self.alias_keys.contains(&(target.to_owned(), role))
            || self.alias_keys.contains(&(target.to_owned(), Role::LocalAliases))
    }

    /// Reports an alias that leads to the mailbox of the account `name`.
    fn report_mailbox(&self, name: &str, origin: &Origin) {
        let what = format!(
            "an alias leads to the Unix account {name}, and ppswitch does not write to mailboxes"
        );
        let advice = "Its mail waits. Give it an alias, or set mailbox_transport to an LMTP server, and import again.";
        self.report.attention(origin, &what, advice);
    }

    /// Reports an alias that leads to root. This is only a note, because every new installation has
    /// such aliases, whether or not anybody reads that mailbox.
    fn report_root(&self, origin: &Origin) {
        let what =
            "an alias leads to root, which has no alias and, by --no-local-mailboxes, no mailbox";
        self.report.note(origin, what, "Its mail bounces until you give root an alias.");
        self.report.need(
            "An alias for root in the policy, without which mail for root and its aliases bounces.",
        );
    }

    /// Returns the condition that is false if the sender may be a Unix account, which Postfix counts as
    /// listed. Only the site's own clients have a reason to use such a sender.
    pub(super) fn unless_from_account(&mut self, server: Parameters<'_>) -> String {
        let Some(domains) = self.classes.local.clone() else { return String::new() };
        if !self.lists_accounts() {
            return String::new();
        }
        let what =
            "the check of senders accepted the Unix accounts of the machine, which are not known";
        let advice = "mynetworks and users may now use any sender in mydestination, and other clients only the listed ones.";
        self.report.note(&self.main.origin("local_recipient_maps"), what, advice);

        let mut rules = vec![format!("require{}", property("sender-domains", &domains))];
        if let Some(hosts) = self.mynetworks(server) {
            rules.push(accept_hosts(&hosts));
        }
        rules.push(r#"accept authenticated="*""#.to_owned());
        let acl = self.define_acl(
            "unix_sender",
            "Programs send under the names of their Unix accounts.",
            &rules,
        );
        property("acl", &format!("!{acl}"))
    }
}
