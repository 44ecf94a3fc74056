//! Translates DNS lists, including those of postscreen.

use super::{
    output::{comment, property, refusal},
    restrictions::is_final,
    site::{Role, Site, cite},
};
use crate::{read::parameters::Parameters, report::Origin};

/// Maximum number of answers that a filter such as `127.0.[0..255].2` is expanded to.
const ANSWERS_MAX: usize = 1_024;
/// Maximum number of lists in a rule.
const LISTS_MAX: usize = 16;

impl Site<'_> {
    /// Translates `zone=filter`.
    pub(super) fn dns_list(&self, site: &str, origin: &Origin) -> String {
        let Some((zone, filter)) = site.split_once('=') else { return site.to_owned() };
        answers(filter).map_or_else(
            || {
                let what =
                    format!("the filter of {site} is not valid, or matches too many answers");
                self.report.attention(
                    origin,
                    &what,
                    "All answers count now. List those that should.",
                );
                zone.to_owned()
            },
            |answers| format!("{zone}={}", answers.join(",")),
        )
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
                        Role::Postscreen(denies),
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
            let weighted = |site: &String| match site.split_once('*') {
                Some((site, weight)) => format!("{}*{weight}", self.dns_list(site, &origin)),
                None => self.dns_list(site, &origin),
            };
            let lists = sites.iter().map(weighted).collect::<Vec<_>>().join(" ");
            let conditions = format!("{} threshold={threshold}", property("dnslists", &lists));
            rules.push(comment(&cite(parameters, "postscreen_dnsbl_sites")));
            rules.push(refusal(
                550,
                "7.1",
                &conditions,
                "Service unavailable; client [{client}] blocked using {dnslist}",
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

/// Expands a filter whose parts may be sets such as `[2;4..7]`.
fn answers(filter: &str) -> Option<Vec<String>> {
    let filter = filter.replace("..", "-");
    let mut answers = vec![String::new()];
    for part in filter.split('.') {
        let mut numbers = Vec::new();
        for range in part.trim_matches(['[', ']']).split(';') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            numbers.extend(first.parse::<u8>().ok()?..=last.parse().ok()?);
        }
        if answers.len() * numbers.len() > ANSWERS_MAX {
            return None;
        }
        let extended = answers
            .iter()
            .flat_map(|start| numbers.iter().map(move |number| format!("{start}.{number}")));
        answers = extended.collect();
    }
    let answers = answers.iter().map(|answer| answer[1..].parse::<std::net::Ipv4Addr>().ok());
    answers.map(|answer| Some(answer?.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::answers;

    #[test]
    fn filters_are_expanded() {
        assert_eq!(answers("127.0.0.[2;4..5]").unwrap(), ["127.0.0.2", "127.0.0.4", "127.0.0.5"]);
        assert_eq!(answers("127.0.[0..255].[0..255]"), None);
        assert_eq!(answers("127.0.2"), None);
    }
}
