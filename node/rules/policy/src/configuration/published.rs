//! The facts of a policy that the DNS has to agree with.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::Configuration;
use crate::{
    acl::{
        condition::Condition,
        rule::{Body, Rule, Step, Verb},
    },
    language::personality::{Personality, Role},
    route::router::{Action, Router},
};

impl Configuration {
    /// Returns the domains that the cluster names in its options, or whose aliases it has.
    #[must_use]
    pub fn hosted_domains(&self) -> BTreeSet<String> {
        let tables = self.tables().names();
        let managed = tables.filter_map(|name| name.strip_circumfix("domains/", "/aliases"));
        let all = self.definitions.domains_in_options().chain(managed);
        all.filter(|domain| domain.contains('.')).map(str::to_owned).collect()
    }

    /// Whether a domain is hosted, or is in a domain list that does not match foreign domains too.
    #[must_use]
    pub fn knows_domain(&self, domain: &str) -> bool {
        self.definitions.knows_domain(domain)
    }

    /// Returns the host names that take mail from the Internet, with the addresses that `addrparams`
    /// gives them. It is empty if the cluster serves only its own hosts and users.
    #[must_use]
    pub fn mail_exchangers(&self) -> BTreeMap<String, BTreeSet<IpAddr>> {
        let from_table =
            self.definitions.personalities.by_address().map(|(address, it)| (it, Some(address)));
        let from_statements =
            self.definitions.server.choices.iter().filter(|choice| !choice.is_for_users());
        let all: Vec<(&Personality, Option<IpAddr>)> =
            from_table.chain(from_statements.map(|it| (&it.personality, None))).collect();
        // If no personality has the role `Mx`, those without a special role count instead.
        let role =
            if all.iter().any(|(it, _)| it.role == Role::Mx) { Role::Mx } else { Role::Other };
        let mut exchangers: BTreeMap<String, BTreeSet<IpAddr>> = BTreeMap::new();
        for (personality, address) in all {
            if personality.role == role
                && personality.acl != "local"
                && personality.name.contains('.')
            {
                exchangers
                    .entry(personality.name.to_ascii_lowercase())
                    .or_default()
                    .extend(address);
            }
        }
        exchangers
    }

    /// Whether mail can go straight to the servers of its recipients, which then judge the nodes'
    /// addresses. Otherwise the policy itself names every next hop, such as a provider.
    #[must_use]
    pub fn may_send_directly(&self) -> bool {
        self.routes().routing.routers.iter().any(may_send_directly)
    }

    /// Returns the DNSBLs that rules hold against the addresses of clients.
    #[must_use]
    pub fn blocklists(&self) -> BTreeSet<String> {
        let rules = self.acls.iter().flat_map(|acl| match &acl.body {
            Body::Stages(stages) => stages.values().flatten().collect::<Vec<&Rule>>(),
            Body::Rules(rules) => rules.iter().collect(),
        });
        let refusing =
            rules.filter(|rule| matches!(rule.verb, Verb::Deny | Verb::Drop | Verb::Defer));
        let lists = refusing.flat_map(|rule| &rule.steps).flat_map(|step| match step {
            Step::Test(test) if !test.negated => match &test.condition {
                Condition::DnsLists(lists, _) => lists.as_slice(),
                _ => &[],
            },
            _ => &[],
        });
        let address_lists = lists.filter(|list| list.is_of_addresses() && list.weight > 0);
        address_lists.map(|list| list.zone.to_string()).collect()
    }
}

/// A route from a table or a placeholder counts as direct, because it may be the recipient's domain.
fn may_send_directly(router: &Router) -> bool {
    match &router.action {
        _ if router.verify_only => false,
        Action::Dns(_) => true,
        Action::Manual { route, .. } => route.literal().is_none(),
        Action::NextHop(hop) => {
            let tables = [&hop.routes, &hop.sender_relayhosts, &hop.sender_transports];
            hop.relayhost.as_deref().is_none_or(str::is_empty)
                || tables.iter().any(|search| search.is_some())
        }
        Action::Redirect { .. }
        | Action::Aliases(_)
        | Action::Discard
        | Action::Forwarding
        | Action::Accept { .. }
        | Action::Fail { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mail_may_leave_directly_unless_the_policy_names_every_next_hop() {
        let provider = r#"manualroute "provider" route="smtp.provider.example" transport="smtp""#;
        for (routers, expected) in [
            (provider.to_owned(), false),
            (r#"nexthop "all" relayhost="[smtp.provider.example]" transport="smtp""#.into(), false),
            (r#"nexthop "all" transport="smtp""#.into(), true),
            (r#"manualroute "all" route="{domain}/mx" transport="smtp""#.into(), true),
            (format!(r#"dnslookup "one" domains="a.example" transport="smtp"; {provider}"#), true),
        ] {
            let policy = format!(r#"routers {{ {routers}; }}; transports {{ smtp "smtp"; }}"#);
            let files = [("policy.kdl".to_owned(), policy.into_bytes())].into();
            let configuration = Configuration::from_files(&files).unwrap();
            assert_eq!(configuration.may_send_directly(), expected, "{routers}");
        }
    }
}
