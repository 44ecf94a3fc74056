//! Translates DNS lists, including those of postscreen.

use super::{
    output::{comment, property, refusal},
    restrictions::is_final,
    site::{Role, Site, cite},
    tables::missing,
};
use crate::read::{
    parameters::Parameters,
    table::{self, Key, Syntax},
    text::first_word,
};

/// Maximum number of lists in a rule.
const LISTS_MAX: usize = 16;

impl Site<'_> {
    /// Returns the rule that refuses what the list `site` contains. A site that words this reply itself
    /// may do so to hide the subscription key in the list's name.
    pub(super) fn listed_refusal(
        &self,
        parameters: Parameters<'_>,
        site: &str,
        conditions: &str,
    ) -> String {
        let name = "rbl_reply_maps";
        let origin = parameters.origin(name);
        let mut entries = Vec::new();
        for spec in parameters.words(name) {
            match table::load(&spec, Syntax::Map, &origin, self.directory, self.report) {
                Ok(table) => entries.extend(table.entries),
                Err(error) => {
                    self.report.attention(&origin, &missing(name, &spec, &error), error.advice())
                }
            }
        }
        for entry in entries
            .iter()
            .filter(|it| matches!(it.key, Key::Pattern(_)) && it.value.starts_with('4'))
        {
            self.report.attention(
                &entry.origin,
                "this reply code was not translated",
                "Change `deny` to `defer` in the rule for its DNS list.",
            );
        }
        let usual = parameters.unexpanded_text("default_rbl_reply");
        let own = entries.iter().find(|entry| entry.key == Key::Text(site.to_lowercase()));
        let template = own.map_or(&usual, |entry| &entry.value);
        let usual_code = parameters.number("maps_rbl_reject_code");
        let code = first_word(template).0.parse().unwrap_or(usual_code);
        let hides = parameters.is_set(name) || !template.contains("rbl_domain");
        refusal(code, "7.1", conditions, &format!("Service unavailable; {}", blocked(hides)))
    }

    /// Translates the tests of postscreen that refuse a client, and returns the name of their ACL.
    pub(super) fn postscreen(&mut self, parameters: Parameters<'_>) -> Option<String> {
        let enforces = |name: &str| ["enforce", "drop"].contains(&parameters.text(name).as_str());
        let denies =
            enforces("postscreen_denylist_action") | enforces("postscreen_blacklist_action");
        let origin = parameters.origin("postscreen_access_list");
        let mut rules = Vec::new();
        for item in parameters.words("postscreen_access_list") {
            match item.as_str() {
                "permit_mynetworks" => {
                    let hosts = self.mynetworks(parameters);
                    rules.extend(hosts.map(|hosts| format!("accept{}", property("hosts", &hosts))));
                }
                "permit" => return Some(self.postscreen_acl(parameters, rules)),
                "dunno" => break,
                spec => {
                    let table = self.access_table(
                        spec,
                        if denies { Role::Access } else { Role::Unenforced },
                        "postscreen_access_list",
                        &origin,
                    );
                    rules.push(table.map_or_else(
                        |rule| rule,
                        |table| format!("check{}", property("client-access", &table)),
                    ));
                }
            }
        }
        let origin = parameters.origin("postscreen_dnsbl_sites");
        let mut sites = parameters.words("postscreen_dnsbl_sites");
        let threshold = parameters.number("postscreen_dnsbl_threshold");
        if enforces("postscreen_dnsbl_action") && !sites.is_empty() {
            if sites.len() > LISTS_MAX {
                let what = format!("postscreen_dnsbl_sites has more than {LISTS_MAX} entries");
                let advice = format!(
                    "These were left out: {}. Choose the most useful ones.",
                    sites.split_off(LISTS_MAX).join(" ")
                );
                self.report.attention(&origin, &what, &advice);
            }
            let lists = sites.join(" ");
            let hides = !parameters.text("postscreen_dnsbl_reply_map").is_empty();
            let conditions = format!("{} threshold={threshold}", property("dnslists", &lists));
            rules.push(comment(&cite(parameters, "postscreen_dnsbl_sites")));
            rules.push(refusal(
                550,
                "7.1",
                &conditions,
                &format!("Service unavailable; client [{{client}}] {}", blocked(hides)),
            ));
        }
        let decides = rules.iter().any(|rule| !rule.starts_with("accept"));
        decides.then(|| self.postscreen_acl(parameters, rules))
    }

    fn postscreen_acl(&mut self, parameters: Parameters<'_>, mut rules: Vec<String>) -> String {
        if !rules.last().is_some_and(|rule| is_final(rule)) {
            rules.push("accept".to_owned());
        }
        self.acl("postscreen", &cite(parameters, "postscreen_access_list"), &rules)
    }
}

const fn blocked(hides_list: bool) -> &'static str {
    if hides_list { "blocked using a DNS list" } else { "blocked using {dnslist}" }
}
