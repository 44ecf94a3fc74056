//! Checks a managed domain in detail: follows its aliases through the active routers and tables.
//!
//! Gives only warnings, because an alias may lead to an address that does not exist yet, and that
//! harms nobody else.

use std::time::Duration;

use futures::{StreamExt, stream};
use ppsw_mail::AddrSpec;
use ppsw_policy::{
    Configuration,
    aliases::{REQUIRED, addresses_of, table_name},
    dns::Dns,
    route::{
        self, MessageContext, RouteResult, Target,
        redirect::{is_blackhole, items},
    },
};
use tokio::time::timeout;

/// Maximum number of addresses that a check routes at the same time. Each may wait for DNS.
const CHECK_CONCURRENT: usize = 16;

/// Timeout for the check of a domain. The result then says that the rest was not checked.
const CHECK_TIME: Duration = Duration::from_secs(240);

/// Maximum number of warnings in a check. Nobody would read more.
const CHECK_WARNINGS_MAX: usize = 500;

/// Maximum number of characters in a warning: enough for an alias, an address and a reason.
const CHECK_WARNING_CHARS_MAX: usize = 1_000;

/// Result of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Audit {
    pub(crate) aliases: usize,
    /// Texts for people, each about one alias.
    pub(crate) warnings: Vec<String>,
    /// Reasons why the warnings may be incomplete.
    pub(crate) incomplete: Vec<String>,
}

/// An entry in a domain's table of aliases.
#[derive(Clone, Copy)]
struct Alias<'a> {
    name: &'a str,
    value: &'a str,
}

/// Where the routing of an alias begins.
#[derive(Clone, Copy)]
enum RouteFrom {
    /// The address of the alias, as for real mail.
    Alias,
    /// The addresses in its value, because no router uses the domain's aliases yet.
    Targets,
}

/// Warnings about one alias.
struct Finding {
    warnings: Vec<String>,
    /// Whether some DNS question had no answer.
    has_dns_failure: bool,
}

/// Checks the active table of a domain's aliases. Returns `None` if it has none.
pub(crate) async fn audit(
    configuration: &Configuration,
    dns: &dyn Dns,
    domain: &str,
) -> Option<Audit> {
    let table = table_name(domain);
    let tables = configuration.tables();
    if !tables.has(&table) {
        return None;
    }
    let mut aliases: Vec<Alias<'_>> =
        tables.entries(&table).map(|(name, value, _)| Alias { name, value }).collect();
    aliases.sort_unstable_by_key(|alias| (alias.name, alias.value));

    let mut audit = Audit { aliases: aliases.len(), ..Audit::default() };
    for alias in REQUIRED {
        if tables.get(&table, alias).is_none() {
            audit.warnings.push(format!("{alias}: this alias is missing"));
        }
    }

    let checker = Checker { configuration, dns, domain };
    if timeout(CHECK_TIME, checker.check_all(&aliases, &mut audit)).await.is_err() {
        audit.incomplete.push(format!(
            "the check stopped after {} s, before all aliases were checked",
            CHECK_TIME.as_secs()
        ));
    }
    Some(audit)
}

/// Routes the aliases of one domain as if mail for them had arrived.
struct Checker<'a> {
    configuration: &'a Configuration,
    dns: &'a dyn Dns,
    domain: &'a str,
}

impl Checker<'_> {
    /// Adds the warnings to `audit` as they are found, so that a timeout does not lose them.
    async fn check_all(&self, aliases: &[Alias<'_>], audit: &mut Audit) {
        let route_from = if self.routers_use_aliases(aliases).await {
            RouteFrom::Alias
        } else {
            audit.incomplete.push(format!(
                "no router uses the aliases of {} yet, so loops were not checked",
                self.domain
            ));
            RouteFrom::Targets
        };

        let mut findings = stream::iter(0..aliases.len())
            .map(|index| self.check_alias(aliases[index], route_from))
            .buffered(CHECK_CONCURRENT);
        let mut checked_count = 0_usize;
        let mut dns_failures = 0_usize;
        while let Some(finding) = findings.next().await {
            checked_count += 1;
            dns_failures += usize::from(finding.has_dns_failure);
            audit.warnings.extend(finding.warnings);
            if audit.warnings.len() > CHECK_WARNINGS_MAX {
                audit.warnings.truncate(CHECK_WARNINGS_MAX);
                let unchecked_count = aliases.len() - checked_count;
                audit.incomplete.push(format!(
                    "there are more than {} warnings; {unchecked_count} aliases were not checked",
                    CHECK_WARNINGS_MAX
                ));
                break;
            }
        }
        if dns_failures > 0 {
            audit.incomplete.push(format!(
                "{dns_failures} aliases could not be checked, because DNS did not answer"
            ));
        }
    }

    /// Whether routers use the domain's aliases. They do not while the domain is being prepared. A
    /// single alias proves nothing, because another router may take its mail first, as for
    /// `postmaster` and `abuse`.
    async fn routers_use_aliases(&self, aliases: &[Alias<'_>]) -> bool {
        let lookups =
            stream::iter(0..aliases.len()).map(|index| self.is_looked_up(aliases[index].name));
        let mut answers = lookups.buffer_unordered(CHECK_CONCURRENT);
        while let Some(is_looked_up) = answers.next().await {
            if is_looked_up {
                return true;
            }
        }
        aliases.is_empty()
    }

    /// Whether a router looks up an alias when mail for it arrives.
    async fn is_looked_up(&self, alias: &str) -> bool {
        let alias_address = format!("{alias}@{}", self.domain);
        let context = MessageContext::default();
        let as_verification = false;
        let (_, trace) = route::explain(
            self.configuration.routes(),
            self.dns,
            &context,
            &alias_address,
            as_verification,
        )
        .await;
        let lookup_prefix = format!("{}: ", table_name(self.domain));
        let mut routers = trace.iter().flat_map(|step| &step.routers);
        routers.any(|router| router.lookups.iter().any(|lookup| lookup.starts_with(&lookup_prefix)))
    }

    /// Checks the syntax of one alias, and then routes it.
    async fn check_alias(&self, entry: Alias<'_>, route_from: RouteFrom) -> Finding {
        let Alias { name: alias, value } = entry;
        let mut finding = Finding { warnings: Vec::new(), has_dns_failure: false };
        if is_blackhole(value) {
            return finding;
        }
        // The argument `true` accepts `:fail:`. Where it is not allowed, the router reports it.
        for fault in items(value).iter().filter_map(|item| item.fault(true)) {
            finding.warnings.push(one_line(&format!("{alias}: {fault}")));
        }

        match route_from {
            // Routers send the mail of a faulty alias nowhere, so there is nothing to follow.
            RouteFrom::Alias if !finding.warnings.is_empty() => {}
            RouteFrom::Alias => {
                let alias_address = format!("{alias}@{}", self.domain);
                self.check_route(alias, &alias_address, &mut finding).await;
            }
            RouteFrom::Targets => {
                let addresses = Vec::from_iter(addresses_of(value));
                for address in addresses {
                    self.check_route(alias, address, &mut finding).await;
                }
            }
        }
        finding
    }

    /// Routes an address, and checks each target to which it leads.
    async fn check_route(&self, alias: &str, address: &str, finding: &mut Finding) {
        let context = MessageContext::default();
        let routes = self.configuration.routes();
        for target in route::route_to_mailboxes(routes, self.dns, &context, address).await {
            self.check_target(alias, &target, finding);
        }
    }

    /// Adds a warning to `finding` if mail for this target of an alias cannot be delivered.
    fn check_target(&self, alias: &str, target: &Target, finding: &mut Finding) {
        let address = &target.address;
        let why = match &target.result {
            // `Expand` does not occur, because `route` follows expansions to their end.
            RouteResult::Deliver(_) | RouteResult::Expand(_) => return,
            RouteResult::Fail(why) => {
                if let Some(chain) = self.find_loop(target) {
                    finding.warnings.push(one_line(&format!("{alias}: loops ({chain})")));
                    return;
                }
                why
            }
            RouteResult::Defer(why) if target.is_misconfigured() => why,
            RouteResult::Defer(_) => {
                finding.has_dns_failure = true;
                return;
            }
        };
        finding
            .warnings
            .push(one_line(&format!("{alias}: mail for {address} cannot be routed: {why}")));
    }

    /// Explains why an address failed although it is an alias: returns the loop that it is part of.
    /// No router redirects an address twice on the same way (docs/reference/routing.md).
    fn find_loop(&self, target: &Target) -> Option<String> {
        let (local, domain) = AddrSpec::new(&target.address).parts()?;
        let value = self.configuration.tables().get(&table_name(domain), local)?;
        let mut chain: Vec<&str> = target.parents.iter().map(String::as_str).collect();
        chain.push(&target.address);
        let repeated = addresses_of(value)
            .find(|address| chain.iter().any(|visited| AddrSpec::new(visited).is_same(address)))?;
        chain.push(repeated);
        Some(chain.join(" → "))
    }
}

/// Puts a text on one line, and limits its length.
fn one_line(text: &str) -> String {
    let truncated: String = text.chars().take(CHECK_WARNING_CHARS_MAX).collect();
    truncated.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use ppsw_policy::example::dns;

    use super::*;
    use crate::domains::tests::loaded_with;

    async fn checked(aliases: &str) -> Audit {
        let table = "domains/botolph.cam.ac.uk/aliases";
        let configuration = loaded_with(&[(table, aliases)]);
        audit(&configuration, &dns(), "botolph.cam.ac.uk").await.unwrap()
    }

    const GOOD: &str = "postmaster: spqr1@hermes.cam.ac.uk\nwebmaster: spqr2@hermes.cam.ac.uk\n\
                        abuse: postmaster@botolph.cam.ac.uk\n";

    #[tokio::test]
    async fn valid_domain_has_no_warnings() {
        let audit = checked(GOOD).await;
        assert_eq!(audit, Audit { aliases: 3, ..Audit::default() });
    }

    #[tokio::test]
    async fn loops_and_missing_targets_are_reported() {
        let text = format!(
            "{GOOD}a: b@botolph.cam.ac.uk\nb: c@botolph.cam.ac.uk, spqr1@hermes.cam.ac.uk\n\
             c: A@botolph.cam.ac.uk\nself: self@botolph.cam.ac.uk\n\
             gone: spqr77@hermes.cam.ac.uk, spqr1@hermes.cam.ac.uk\nnobody: x@nowhere.invalid\n"
        );
        let audit = checked(&text).await;
        let told = audit.warnings.join("\n");
        for expected in [
            "a: loops (a@botolph.cam.ac.uk → b@botolph.cam.ac.uk → c@botolph.cam.ac.uk → A@botolph.cam.ac.uk)",
            "b: loops (b@botolph.cam.ac.uk → ",
            "c: loops (c@botolph.cam.ac.uk → ",
            "self: loops (self@botolph.cam.ac.uk → self@botolph.cam.ac.uk)",
            "gone: mail for spqr77@hermes.cam.ac.uk cannot be routed: \"spqr77@hermes.cam.ac.uk\" is not",
            "nobody: mail for x@nowhere.invalid cannot be routed: Invalid domain part",
        ] {
            assert!(told.contains(expected), "{expected} is missing in:\n{told}");
        }
        assert_eq!(audit.warnings.len(), 6, "{told}");
        assert_eq!(audit.incomplete, Vec::<String>::new());
    }

    #[tokio::test]
    async fn missing_aliases_and_dns_failures_are_reported() {
        let audit = checked("postmaster: x@broken.example.org\n").await;
        assert_eq!(
            audit.warnings,
            ["webmaster: this alias is missing", "abuse: this alias is missing"]
        );
        assert_eq!(audit.incomplete.len(), 1, "{audit:?}");
        assert!(audit.incomplete[0].contains("1 aliases could not be checked"), "{audit:?}");
    }

    #[tokio::test]
    async fn domain_in_preparation_is_checked_by_its_addresses() {
        let text = format!("{GOOD}gone: spqr77@hermes.cam.ac.uk\n");
        let configuration = loaded_with(&[("domains/new.cam.ac.uk/aliases", &text)]);
        let audit = audit(&configuration, &dns(), "new.cam.ac.uk").await.unwrap();
        assert!(audit.incomplete[0].contains("no router uses the aliases"), "{audit:?}");
        assert_eq!(audit.warnings.len(), 1, "{audit:?}");
        assert!(audit.warnings[0].starts_with("gone: mail for spqr77@"), "{audit:?}");
        assert_eq!(super::audit(&configuration, &dns(), "no.cam.ac.uk").await, None);
    }

    #[tokio::test]
    async fn all_aliases_are_checked_whatever_happens_to_the_first() {
        // In the example's policy, a cancelled user of Hermes has an alias, and all others have a
        // store.
        let text = "postmaster: x@nowhere.invalid\nabuse: spqr1@hermes.cam.ac.uk\nwebmaster: a@cam.ac.uk\n\
                    aaa: |/bin/sh\nring-a: ring-b@botolph.cam.ac.uk\nring-b: ring-a@botolph.cam.ac.uk\n\
                    zzz: zzz@nowhere.invalid\n";
        let audit = checked(text).await;
        let told = audit.warnings.join("\n");
        for expected in ["aaa: ", "postmaster: ", "ring-a: loops", "ring-b: loops", "zzz: "] {
            assert!(told.contains(expected), "{expected} is missing in:\n{told}");
        }
        assert_eq!(audit.incomplete, Vec::<String>::new());
    }

    /// Mail for `abuse`, the first alias by name, goes through another router than the rest.
    #[tokio::test]
    async fn earlier_router_does_not_hide_the_aliases() {
        let policy = b"routers {\n  accept \"desk\" domains=\"d.example\" local-parts=\"abuse\" transport=\"store\"\n  \
                       redirect \"aliases\" domains=\"d.example\" to=\"{table:domains/{domain}/aliases:{local_part}}\"\n  \
                       accept \"other\" domains=\"other.example\" transport=\"store\"\n  fail \"end\" message=\"end\"\n}\n\
                       transports { lmtp \"store\" hosts=\"192.0.2.1\"; }\n";
        let aliases = b"abuse: a@other.example\npostmaster: ring@d.example\n\
                        ring: postmaster@d.example\nwebmaster: w@other.example\n";
        let files = [
            ("domains/d.example/aliases".to_owned(), aliases.to_vec()),
            ("policy.kdl".to_owned(), policy.to_vec()),
        ];
        let configuration =
            Configuration::from_files(&files.into()).unwrap_or_else(|errors| panic!("{errors:?}"));
        let audit = audit(&configuration, &dns(), "d.example").await.unwrap();
        assert_eq!(audit.incomplete, Vec::<String>::new(), "{:?}", audit.warnings);
        assert_eq!(audit.warnings.len(), 2, "{:?}", audit.warnings);
        assert!(audit.warnings.iter().all(|warning| warning.contains("loops")), "{audit:?}");
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn alias_with_too_many_addresses_is_no_dns_failure() {
        let list = "{table:domains/{domain}/aliases:{local_part}}";
        let policy = format!(r#"routers {{ redirect "aliases" to="{list},{list}"; }}"#);
        let many = vec!["a@b"; ppsw_policy::limits::ROUTE_CHILDREN_MAX / 2 + 1].join(",");
        let files = [
            ("domains/d.example/aliases".to_owned(), format!("all: {many}\n").into_bytes()),
            ("policy.kdl".to_owned(), policy.into()),
        ];
        let configuration = Configuration::from_files(&files.into()).unwrap();
        let audit = audit(&configuration, &dns(), "d.example").await.unwrap();
        assert_eq!(audit.incomplete, Vec::<String>::new());
        assert!(audit.warnings.iter().any(|warning| warning.starts_with("all: ")), "{audit:?}");
    }

    #[tokio::test]
    async fn warnings_are_bounded() {
        use std::fmt::Write as _;
        let mut text = GOOD.to_owned();
        for n in 0..CHECK_WARNINGS_MAX + 50 {
            let _ = writeln!(text, "gone{n:04}: spqr77@hermes.cam.ac.uk");
        }
        let audit = checked(&text).await;
        assert_eq!(audit.warnings.len(), CHECK_WARNINGS_MAX);
        assert!(audit.incomplete[0].contains("more than 500 warnings"), "{:?}", audit.incomplete);
    }
}
