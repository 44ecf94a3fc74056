//! Translates the action `FILTER` into a label, and a router for each `transport:nexthop`.
//!
//! In Postfix, this action of a table sends the whole message to the given target. Here, the table
//! labels the message, and a router matches the label. There are three kinds of target:
//!
//! - One that only puts the mail back into the queue usually needs no router.
//! - A content filter, which hands the mail back, gets a *returning* router.
//! - Any other target is assumed to keep the mail, and gets a *final* router.

use super::{
    content_filter::skips_aliases,
    guards::copies_from_key,
    labels::{Filter, argument_of},
    output::{commented, property},
    site::{Role, Site},
    transports::Target,
};
use crate::read::table::Entry;

impl Site<'_> {
    /// Translates an entry whose action is `FILTER` with this target.
    pub(super) fn label_action(&mut self, entry: &Entry, target: &str, role: Role) -> String {
        if copies_from_key(entry) {
            let what = "the target of FILTER depends on what the pattern matches";
            let advice = "Its mail waits. Write a line for each target, and import again.";
            self.report.attention(&entry.origin, what, advice);
            return self.substitute(role).unwrap_or_default();
        }
        if !target.contains(':') {
            let what = "Postfix skips FILTER without transport:nexthop";
            self.report.note(&entry.origin, what, "The action is now DUNNO.");
            return "DUNNO".to_owned();
        }
        format!("LABEL {}", self.labels.label_of(target, &entry.origin))
    }

    /// Adds the routers for the labels. Returns the labels whose mail skips `content_filter`,
    /// although it goes to no other filter.
    pub(super) fn add_label_routers(&mut self) -> String {
        let mut final_routers = Vec::new();
        let mut unfiltered_labels = Vec::new();
        // Without a port, this returns the targets of all SMTP servers.
        for filter in self.labels.filters(None) {
            let comment = format!("FILTER {} ({})", filter.target, filter.origin);
            // No label exempts mail from spamd.
            if self.only_requeues(&filter.target) && !self.uses_spamc() {
                self.report_requeuing(&filter.target, &filter.origin);
                unfiltered_labels.push(filter.label);
            } else if let Some(router) = self.returning_router(&filter) {
                self.out.filter_routers.push(commented(&comment, &router));
            } else {
                final_routers.push(commented(&comment, &self.final_router(&filter)));
                unfiltered_labels.push(filter.label);
            }
        }
        let position = self.label_routers_at;
        self.out.routers.splice(position..position, final_routers);
        unfiltered_labels.join(" ")
    }

    /// Returns the router for a target that takes the place of the usual next hop.
    fn final_router(&mut self, filter: &Filter) -> String {
        let Filter { label, origin, .. } = filter;
        let name = format!("label_{label}");
        // Without `no-verify`, the router would vouch for recipients that no table lists.
        let conditions = property("label", label) + " no-verify=#true";
        let target = self.final_target(filter);
        self.review_final_target(filter);
        match target {
            Target::Transport(transport, hop) => {
                let what =
                    format!("FILTER {} is taken for a next hop that keeps the mail", filter.target);
                let advice = "If it returns the mail, give its router `content-filter` (docs/reference/routing.md).";
                self.report.note(origin, &what, advice);
                self.fixed_next_hop(&name, &conditions, &transport, &hop)
            }
            other => self.non_delivery_router(&name, &conditions, other),
        }
    }

    /// Translates the target of a final router. Mail for a program or for local delivery waits.
    fn final_target(&mut self, filter: &Filter) -> Target {
        let transport = filter.target.split(':').next().unwrap_or_default();
        let program = self.agent(transport).map_or("", |agent| agent.program.as_str());
        // A program that submits the mail again would give it the rights of a local sender.
        if matches!(program, "pipe" | "local") {
            let what = format!("FILTER {} names a program or local delivery", filter.target);
            let advice = format!(
                "Its mail waits. Replace the router label_{}, or use the filter as a milter.",
                filter.label
            );
            self.report.attention(&filter.origin, &what, &advice);
            return Target::unfinished();
        }
        self.target_of(&self.with_default_hop(&filter.target), &filter.origin)
    }

    /// Reports the cases in which a final router behaves differently from `FILTER` in Postfix.
    fn review_final_target(&self, filter: &Filter) {
        let mut entries = self.labels.reachable(None);
        if let Some(entry) = entries.find(|entry| argument_of(entry, "redirect").is_some()) {
            let what = "REDIRECT does not cancel FILTER, so the new recipient follows the label";
            let advice =
                "If a message can meet both, exclude that recipient from the routers with `label`.";
            self.report.attention(&entry.origin, what, advice);
        }
        let mut servers = self.smtp_servers().into_iter();
        if servers.any(|server| skips_aliases(server) && !server.text("content_filter").is_empty())
        {
            let what = format!(
                "despite no_address_mappings, aliases apply before FILTER {}",
                filter.target
            );
            let advice = "If they must not, move its router before those for aliases.";
            self.report.attention(&filter.origin, &what, advice);
        }
    }

    /// Adds `default_filter_nexthop` to a target that has no next hop. If that parameter is empty
    /// too, the mail goes to the domain of the recipient, and not to `relayhost`.
    pub(super) fn with_default_hop(&self, target: &str) -> String {
        match target.split_once(':').unwrap_or((target, "")) {
            (transport, "") => format!("{transport}:{}", self.main.text("default_filter_nexthop")),
            _ => target.to_owned(),
        }
    }
}
