//! Translates DNS lists, including those of postscreen.

use super::{
    output::{accept_hosts, comment, property, refusal},
    restrictions::is_final,
    site::{Role, Site, cite},
};
use crate::read::{parameters::Parameters, table::Key, text::first_word};

/// Maximum number of lists in a rule.
const LISTS_MAX: usize = 16;

impl Site<'_> {
    /// Returns the rule that refuses what the DNS list `zone` contains. A custom reply may be meant
    /// to hide a subscription key in the name of the list, so then the rule hides that name too.
    pub(super) fn listed_refusal(
        &self,
        parameters: Parameters<'_>,
        zone: &str,
        conditions: &str,
    ) -> String {
        let name = "rbl_reply_maps";
        let entries = self.entries_of(parameters, name);
        for entry in &entries {
            if matches!(entry.key, Key::Pattern(_)) && entry.value.starts_with('4') {
                let advice = "Change `deny` to `defer` in the rule for its DNS list.";
                self.report.attention(&entry.origin, "this reply code was not translated", advice);
            }
        }

        let default_template = parameters.unexpanded_text("default_rbl_reply");
        let entry_for_list =
            entries.iter().find(|entry| entry.key == Key::Text(zone.to_lowercase()));
        let template = entry_for_list.map_or(&default_template, |entry| &entry.value);
        let default_code = parameters.number("maps_rbl_reject_code");
        let code = first_word(template).0.parse().unwrap_or(default_code);
        let hides_list = parameters.is_set(name) || !template.contains("rbl_domain");
        refusal(
            code,
            "7.1",
            conditions,
            &format!("Service unavailable; {}", blocked_text(hides_list)),
        )
    }

    /// Translates the tests of postscreen that refuse a client, and returns the name of their ACL.
    pub(super) fn postscreen(&mut self, parameters: Parameters<'_>) -> Option<String> {
        // Both names of the parameter are read, so that neither is reported as a leftover.
        let by_new_name = enforces(parameters, "postscreen_denylist_action");
        let by_old_name = enforces(parameters, "postscreen_blacklist_action");
        let role = if by_new_name || by_old_name { Role::Access } else { Role::Unenforced };

        let origin = parameters.origin("postscreen_access_list");
        let mut rules = Vec::new();
        for item in parameters.words("postscreen_access_list") {
            match item.to_ascii_lowercase().as_str() {
                "permit_mynetworks" => {
                    let hosts = self.mynetworks(parameters);
                    rules.extend(hosts.as_deref().map(accept_hosts));
                }
                "permit" => return Some(self.define_postscreen_acl(parameters, rules)),
                "dunno" => break,
                _ => match self.access_table(&item, role, "postscreen_access_list", &origin) {
                    Ok(table) => rules.push(format!("check{}", property("client-access", &table))),
                    Err(stand_in) => rules.push(stand_in.rule),
                },
            }
        }
        self.add_postscreen_lists(parameters, &mut rules);

        if rules.iter().all(|rule| rule.starts_with("accept")) {
            return None;
        }
        Some(self.define_postscreen_acl(parameters, rules))
    }

    /// Adds the rule for the weighted DNS lists of postscreen, if it enforces them.
    fn add_postscreen_lists(&self, parameters: Parameters<'_>, rules: &mut Vec<String>) {
        let origin = parameters.origin("postscreen_dnsbl_sites");
        let mut sites = parameters.words("postscreen_dnsbl_sites");
        let threshold = parameters.number("postscreen_dnsbl_threshold");
        if !enforces(parameters, "postscreen_dnsbl_action") || sites.is_empty() {
            return;
        }
        if sites.len() > LISTS_MAX {
            let what = format!("postscreen_dnsbl_sites has more than {LISTS_MAX} entries");
            let advice = format!(
                "These were left out: {}. Choose the most useful ones.",
                sites.split_off(LISTS_MAX).join(" ")
            );
            self.report.attention(&origin, &what, &advice);
        }

        let lists = sites.join(" ");
        let hides_list = !parameters.text("postscreen_dnsbl_reply_map").is_empty();
        let conditions = format!("{} threshold={threshold}", property("dnslists", &lists));
        rules.push(comment(&cite(parameters, "postscreen_dnsbl_sites")));
        rules.push(refusal(
            550,
            "7.1",
            &conditions,
            &format!("Service unavailable; client [{{client}}] {}", blocked_text(hides_list)),
        ));
    }

    /// Defines an ACL that accepts the clients that `rules` do not refuse, and returns its name.
    fn define_postscreen_acl(
        &mut self,
        parameters: Parameters<'_>,
        mut rules: Vec<String>,
    ) -> String {
        if !rules.last().is_some_and(|rule| is_final(rule)) {
            rules.push("accept".to_owned());
        }
        self.define_acl("postscreen", &cite(parameters, "postscreen_access_list"), &rules)
    }
}

/// Whether the action in a parameter of postscreen refuses the client.
fn enforces(parameters: Parameters<'_>, name: &str) -> bool {
    matches!(parameters.keyword(name).as_str(), "enforce" | "drop")
}

/// Returns the end of the reply to a listed client, with or without the name of the list.
const fn blocked_text(hides_list: bool) -> &'static str {
    if hides_list { "blocked using a DNS list" } else { "blocked using {dnslist}" }
}
