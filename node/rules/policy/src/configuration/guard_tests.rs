//! Tests the relay guard with whole sessions, from the rules to the transports.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    Configuration,
    files::POLICY,
    offline::{Client, Envelope, Fate, SimulationResult, Simulator},
    route::{self, MessageContext, RouteResult},
};

pub(super) const STRANGER: &str = "81.2.69.7";
const INSIDE: &str = "10.1.1.1";
const EVE: &str = "eve@home.example";

const ALIASES: &str = r#"aliases "a" tables="patterns/p""#;
const NEXT_HOP: &str = r#"nexthop "n" domains="+local" tables="patterns/p" transport="smtp""#;
const SPLIT: &str = r"/^(.+)=(.+)@books\.example$/ $1@$2";
const WITHIN_IF: &str =
    "if /\\.(north|south)[@.]/\nif /books/\n/^(.+)\\.([a-z]+)@/ $1@$2.org\nendif\nendif";

/// The parts of a policy for `corp.example` and `books.example` that a test changes.
#[derive(Clone, Copy, Debug, Default)]
struct Site<'a> {
    top: &'a str,
    rule: &'a str,
    /// The conditions of the last rule for recipients.
    last: &'a str,
    data: &'a str,
    routers: &'a str,
    transport: &'a str,
    pattern: &'a str,
    /// The rules accept whatever the routers take, and no router leads to the Internet at large.
    is_gateway: bool,
}

impl Site<'_> {
    fn load(&self) -> Arc<Configuration> {
        let Self { top, rule, last, data, routers, transport, pattern, is_gateway } = self;
        let (limit, internet) = if *is_gateway {
            ("", "")
        } else {
            (r#"require domains="+local""#, r#"dnslookup "internet" transport="smtp""#)
        };
        let policy = format!(
            r#"qualify_domain "corp.example"
            domains "local" "corp.example" "books.example" "*.books.example" "dept.corp.example"
            {top}
            personality "mx" name="mx.corp.example"
            acl "mx" {{ rcpt {{ accept hosts="10.1.0.0/16"; {rule}
                {limit}
                require verify="recipient"; accept {last} }}
                data {{ {data}
                    accept }} }}
            routers {{ {routers}
                manualroute "store" domains="+local *.corp.example" route="store.corp.example" transport="smtp"
                {internet}
            }}
            transports {{ smtp "smtp"; smtp "slow"
                {transport}
                pipe "queues" command="/usr/bin/{{local_part}}"
                pipe "own" command="/opt/queues/{{local_part}}"; pipe "admin" command="/opt/admin" }}"#
        );
        let files = [
            (POLICY, policy.as_str()),
            ("patterns/p", pattern),
            ("lists/north/members", "anna@corp.example\n"),
            (
                "tables/t",
                "sales yes\nhelp@books.example sales@queues.invalid\npartner.example smtp:\n\
                 a@friend.example yes\n",
            ),
        ];
        let files = BTreeMap::from(files.map(|(path, text)| (path.to_owned(), text.into())));
        Configuration::from_files(&files).unwrap_or_else(|it| panic!("{self:?}: {it:?}"))
    }

    /// Expects that a stranger's mail is not accepted, and returns the finding for the operator.
    async fn defers(&self, sender: &str, to: &str) -> String {
        let policy = self.load();
        let result = send(&policy, STRANGER, sender, &[to], "").await;
        let fate = &result.recipients[0].fate;
        let is_deferred = matches!(fate, Fate::Refused(_, reply) if reply.code() == 451);
        assert!(is_deferred, "{to} with {self:?}: {fate:?}");
        assert_eq!(policy.deferred_relays(), [""; 0], "a simulation defers no real mail");
        // The site's own hosts may use the statement.
        assert_delivered(&send(&policy, INSIDE, sender, &[to], "").await, self);
        result.recipients[0].rule.as_ref().map(|it| format!("{}: {}", it.line, it.text)).unwrap()
    }

    async fn delivers(&self, sender: &str, to: &str) {
        assert_delivered(&send(&self.load(), STRANGER, sender, &[to], "").await, self);
    }
}

fn assert_delivered(result: &SimulationResult, site: &Site<'_>) {
    let is_delivered = result.targets().count() > 0
        && result.targets().all(|target| matches!(target.result, RouteResult::Deliver(_)))
        && result.recipients.iter().all(|recipient| recipient.held.is_none());
    assert!(is_delivered, "{site:?}: {result:?}");
}

/// Simulates a message. `fields` are added to its header.
pub(super) async fn send(
    policy: &Arc<Configuration>,
    client: &str,
    sender: &str,
    recipients: &[&str],
    fields: &str,
) -> SimulationResult {
    let mut envelope = Envelope::new(Client::new(client.parse().unwrap()));
    envelope.helo = Some("helo.evil.example".to_owned());
    envelope.sender = sender.to_owned();
    envelope.recipients = recipients.iter().map(|&it| it.to_owned()).collect();
    let header = format!("From: a@evil.example\r\nX-Forward: b@evil.example\r\n{fields}");
    envelope.content.bytes = format!("{header}\r\nHello.\r\n").into_bytes();
    Simulator::new(Arc::clone(policy), Arc::default()).run(&envelope).await
}

#[tokio::test]
async fn stranger_cannot_choose_a_domain() {
    let rewriting = r#"rewrite { address "*=*@books.example" to="{1}@{2}" }"#;
    let by_transport = Site {
        top: r#"rewrite "split" { address "*=*@books.example" to="{1}@{2}" }"#,
        routers: r#"manualroute "m" domains="+local" route="gw.corp.example" transport="split""#,
        transport: r#"smtp "split" rewrite="split""#,
        ..Site::default()
    };
    let once =
        r#"redirect "r" domains="books.example" one-time=#true to="{table:patterns/p:{address}}""#;
    for site in [
        Site { top: rewriting, ..Site::default() },
        Site { routers: ALIASES, pattern: SPLIT, ..Site::default() },
        Site { routers: once, pattern: SPLIT, ..Site::default() },
        by_transport,
        Site {
            routers: ALIASES,
            pattern: r"/^(.+)=(.+)@b/ $1%$2@gw.corp.example",
            ..Site::default()
        },
        Site {
            routers: ALIASES,
            pattern: r"/^(.+)=(.+)\.example@b/ $1@$2.eu.org",
            ..Site::default()
        },
        Site { data: r#"warn redirect="{author}""#, ..Site::default() },
        Site { data: r#"warn redirect="postmaster@{helo}""#, ..Site::default() },
        Site {
            rule: r#"check sender-access="patterns/p""#,
            pattern: "/^(.*)$/ BCC $1",
            ..Site::default()
        },
        Site {
            data: r#"check header-checks="patterns/p""#,
            pattern: "/^X-Forward: (.*)/ REDIRECT $1",
            ..Site::default()
        },
    ] {
        let finding = site.defers(EVE, "victim=far.example@books.example").await;
        assert!(finding.contains("lets a stranger choose the domain"), "{site:?}: {finding}");
    }
}

#[tokio::test]
async fn finding_names_the_statement_and_the_remedy() {
    let site = Site { routers: ALIASES, pattern: SPLIT, ..Site::default() };
    assert_eq!(
        site.defers(EVE, "victim=far.example@books.example").await,
        "10: it lets a stranger choose the domain; end it with a domain of yours, or list the \
         possible domains, or add open=#true to the statement if it is meant to be open"
    );
}

#[tokio::test]
async fn route_trace_mentions_the_guard_without_changing_the_result() {
    let policy = Site { routers: ALIASES, pattern: SPLIT, ..Site::default() }.load();
    let (dns, context) = (&super::simulated::Permissive, &MessageContext::default());
    let (targets, steps) =
        route::explain(policy.routes(), dns, context, "a=far.example@books.example", false).await;
    assert!(matches!(targets[0].result, RouteResult::Deliver(_)));
    assert!(format!("{steps:?}").contains("a stranger's mail would be deferred: policy.kdl:10"));
}

#[tokio::test]
async fn domain_of_a_large_provider_is_not_ours_because_a_router_names_it() {
    let provider = r#"manualroute "p" domains="bigmail.example" route="smtp.provider.example" transport="smtp""#;
    let site =
        Site { routers: &format!("{ALIASES}; {provider}"), pattern: SPLIT, ..Site::default() };
    site.defers(EVE, "victim=bigmail.example@books.example").await;
}

#[tokio::test]
async fn labels_below_a_wildcard_are_a_strangers_choice() {
    let top = r#"rewrite { address "*@*.books.example" to="{1}@{2}" }"#;
    Site { top, ..Site::default() }.defers(EVE, "a@far.example.books.example").await;
    let top = r#"rewrite { address "*@*.books.example" to="{1}@{2}.org" }"#;
    Site { top, ..Site::default() }.defers(EVE, "a@example.books.example").await;

    // A name that one statement has confined must not be set free by the next.
    let routers = &format!(
        r#"redirect "r" domains="books.example" to="a@{{local_part}}.in.invalid"; {ALIASES}"#
    );
    let pattern = r"/^(.+)@(.+)\.in\.invalid$/ $1@$2";
    Site { routers, pattern, ..Site::default() }.defers(EVE, "far.example@books.example").await;
}

#[tokio::test]
async fn stranger_cannot_choose_a_host_a_transport_a_program_or_errors_to() {
    let manual = r#"manualroute "r" domains="+local" transport="smtp""#;
    for (routers, pattern, local, noun) in [
        (&*format!(r#"{manual} route="{{local_part}}""#), "", "intranet", "the host"),
        (&format!(r#"{manual} route="mail.{{sender_domain}}""#), "", "a", "the host"),
        (NEXT_HOP, r"/^(.*)\.app/ smtp:[$1]", "far.example.app", "the host"),
        (NEXT_HOP, r"/^net-(.*)@/ smtp:[$1.0.0.1]", "net-11", "the host"),
        (NEXT_HOP, "/^port-([0-9]+)@/ smtp:[apps.corp.example]:$1", "port-22", "the host or port"),
        (NEXT_HOP, r"/\+([a-z]+)@/ $1:", "a+admin", "the transport"),
        (NEXT_HOP, r"/\+([a-z]+)@/ $1:", "a+discard", "the transport"),
        (r#"accept "q" domains="books.example" transport="queues""#, "", "reboot", "the program"),
        (
            &format!(r#"{manual} route="gw" errors-to="a@{{local_part}}""#),
            "",
            "far.example",
            "the domain of errors-to",
        ),
    ] {
        let site = Site { routers, pattern, ..Site::default() };
        let finding = site.defers(EVE, &format!("{local}@books.example")).await;
        assert!(finding.contains(&format!("choose {noun}")), "{site:?}: {finding}");
    }
}

#[tokio::test]
async fn route_from_the_sender_is_deferred_before_the_mail_is_accepted() {
    let routers = r#"redirect "r" domains="books.example" to="{sender_local_part}@corp.example""#;
    let policy = Site { routers, ..Site::default() };
    let finding = policy.defers("victim%far.example@home.example", "a@books.example").await;
    assert!(finding.starts_with("10: it lets a stranger choose a route"), "{finding}");
}

#[tokio::test]
async fn blind_copy_waits_without_its_original() {
    for to in ["archive@{sender_domain}", "{sender_local_part}@sent.corp.example"] {
        let policy =
            Site { routers: &format!(r#"bcc "copy" to="{to}""#), ..Site::default() }.load();
        let result = send(&policy, STRANGER, "a%b@home.example", &["a@books.example"], "").await;
        assert_eq!(result.targets().count(), 2, "{result:?}");
        for target in result.targets() {
            assert_eq!(
                matches!(target.result, RouteResult::Defer(_)),
                target.is_blind,
                "{target:?}"
            );
        }
    }
}

#[tokio::test]
async fn gateway_takes_only_the_domains_that_its_routers_list() {
    let by_pattern = r#"nexthop "n" tables="patterns/p" tables-only=#true transport="smtp""#;
    for (routers, pattern, hostile, honest) in [
        (by_pattern, r"/shop\.example/ smtp:", "a@shop.example.far.example", "a@shop.example"),
        (by_pattern, r"/shop.example$/ smtp:", "a@badshop.example", "a@eu.shop.example"),
        (
            r#"dnslookup "d" local-parts="abuse" transport="smtp""#,
            "",
            "abuse@far.example",
            "abuse@x.corp.example",
        ),
        (
            r#"nexthop "n" tables="t" tables-only=#true transport="smtp"
            manualroute "m" senders="*@home.example" route="smtp.provider.example" transport="smtp""#,
            "",
            "a@far.example",
            "a@partner.example",
        ),
    ] {
        let site = Site { routers, pattern, is_gateway: true, ..Site::default() };
        let finding = site.defers(EVE, hostile).await;
        assert!(
            finding.contains("the unlisted domain") && finding.contains("policy.kdl:7"),
            "{finding}"
        );
        site.delivers(EVE, honest).await;
    }
}

#[tokio::test]
async fn branch_that_no_forecast_takes_is_stopped_before_the_transport() {
    let data = r#"warn header="X-Spam" label="junk""#;
    let catch_all =
        r#"redirect "all" domains="books.example" label="!junk" to="anna@corp.example""#;
    let by_label = r#"redirect "r" domains="books.example" label="junk" to="a@{local_part}""#;
    for (routers, to) in
        [(by_label, "far.example@books.example"), (catch_all, "a%far.example@books.example")]
    {
        let policy = Site { data, routers, ..Site::default() }.load();
        let result = send(&policy, STRANGER, EVE, &[to], "X-Spam: Yes\r\n").await;
        let is_delivered = result.targets().any(|it| !matches!(it.result, RouteResult::Defer(_)));
        assert!(!is_delivered, "{routers}: {result:?}");
    }
}

#[tokio::test]
async fn names_that_the_policy_spells_out_are_delivered() {
    let queues = r#"accept "q" transport="queues""#;
    let manual = r#"manualroute "r" transport="smtp""#;
    for (routers, pattern, to) in [
        (
            r#"redirect "r" domains="*.books.example" to="{local_part}@{domain}.corp.example""#,
            "",
            "a@x.books.example",
        ),
        (r#"redirect "r" local-parts="old" to="new@{domain}""#, "", "old@x.books.example"),
        (r#"bcc "copy" senders="*@home.example" to="{sender}""#, "", "a@books.example"),
        (&format!(r#"{manual} route="{{domain}}/mx mail.{{domain}}""#), "", "a@x.books.example"),
        (&format!(r#"{manual} route="{{local_part}}.apps.corp.example""#), "", "a@books.example"),
        (&format!(r#"{manual} route="gw" errors-to="{{sender}}""#), "", "a@books.example"),
        (r#"accept "q" transport="own""#, "", "any@books.example"),
        (&format!(r#"{queues} local-parts="sales help""#), "", "sales@books.example"),
        (&format!(r#"{queues} local-parts="^(sales|help)$""#), "", "sales@books.example"),
        (
            &format!(r#"{queues} local-part-suffix="+*" lookup="{{table:t:{{local_part}}}}""#),
            "",
            "sales+x@books.example",
        ),
        (
            &format!(r#"aliases "a" tables="t"; {queues} domains="queues.invalid""#),
            "",
            "help@books.example",
        ),
        (ALIASES, SPLIT, "anna=corp.example@books.example"),
        (ALIASES, r"/^(.+)@(north|south)\.books\.example$/ $1@$2.example", "a@north.books.example"),
        (ALIASES, r"/^(.+)@(.+)\.example$/ $1@$2.org", "a@books.example"),
        (ALIASES, "/^(.+)-old@(.+)$/ $1@$2", "a-old@x.books.example"),
        (NEXT_HOP, "/^store([0-9]+)@/ smtp:[store$1.corp.example]", "store12@books.example"),
        (NEXT_HOP, "/^store([0-9]+)@/ smtp:[10.0.0.$1]", "store12@books.example"),
        (NEXT_HOP, "/^site([0-9]+)@/ smtp:[10.$1.0.25]", "site12@books.example"),
        (NEXT_HOP, r"/@(store\d+)\.books/ smtp:[$1]", "a@store1.books.example"),
        (
            r#"redirect "r" has-table="lists/{local_part}/members" to="a@{local_part}.org""#,
            "",
            "north@books.example",
        ),
        (NEXT_HOP, r"/@(.+)\.corp\.example$/ smtp:[$1]", "a@dept.corp.example"),
        (NEXT_HOP, r"/\+([a-z]+)@/ $1:", "a+slow@books.example"),
        (NEXT_HOP, r"/\+(admin|slow)@/ $1:", "a+admin@books.example"),
        (ALIASES, WITHIN_IF, "a.north@books.example"),
        (ALIASES, "if /^a(-de|-fr)?@/\n/^a(.*)@/ b@shop$1.org\nendif", "a-de@books.example"),
        (ALIASES, r"/^(.+)@.+\.([^.]+)\.example$/ $1@$2.org", "a@books.books.example"),
        (ALIASES, r"/^(.+)@(.+)\.example$/ $1@$2.org", "a@shop.books.example"),
        (NEXT_HOP, "/^site([0-9]+)@/ smtp:[131.111.$1.25]", "site12@books.example"),
    ] {
        Site { routers, pattern, ..Site::default() }.delivers(EVE, to).await;
    }
}

#[tokio::test]
async fn enclosing_if_vouches_only_for_the_text_that_it_has_matched() {
    let site = Site { routers: ALIASES, pattern: WITHIN_IF, ..Site::default() };
    site.defers(EVE, "a.north.far@books.example").await;
    site.defers(EVE, "a.north.books@books.example").await;
}

#[tokio::test]
async fn senders_domain_is_written_if_the_rules_admit_only_listed_senders() {
    let routers = r#"redirect "r" domains="+local" to="help@{sender_domain}""#;
    for (rule, sender) in [
        (r#"require lookup="{table:t:{sender_domain}}""#, "a@partner.example"),
        (r#"deny lookup="!{table:t:{sender}}""#, "a@friend.example"),
        (r#"require senders="+known""#, "a@friend.example"),
        (r#"deny local-parts="a" sender-domains="!home.example""#, EVE),
        (r#"accept domains="+local" sender-domains="home.example""#, EVE),
    ] {
        let top = if rule.contains("+known") { r#"addresses "known" { table "t" }"# } else { "" };
        Site { top, rule, routers, ..Site::default() }.delivers(sender, "a@corp.example").await;
    }

    let last = r#"sender-domains="home.example""#;
    Site { last, routers, ..Site::default() }.delivers(EVE, "a@corp.example").await;

    // This list only spares some senders the later rules, so it opens no mailboxes in their domains.
    let routers = r#"redirect "r" domains="+local" to="{local_part}@{sender_domain}""#;
    let rule = r#"accept domains="+local" lookup="{table:t:{sender_domain}}""#;
    Site { rule, routers, ..Site::default() }.defers("a@partner.example", "a@corp.example").await;
    let rule = r#"require lookup="{table:t:{sender}}""#;
    Site { rule, routers, ..Site::default() }.defers("a@friend.example", "b@corp.example").await;
}

#[tokio::test]
async fn what_only_the_session_knows_counts_too() {
    let routers = r#"accept "q" domains="books.example queues.invalid" transport="queues""#;
    let top = r#"rewrite { address "help@corp.example" to="sales@queues.invalid" }"#;
    for (site, to) in [
        (
            Site { rule: r#"require local-parts="sales""#, routers, ..Site::default() },
            "sales@books.example",
        ),
        (Site { top, routers, ..Site::default() }, "help@corp.example"),
        (Site { data: r#"warn redirect="a%b@far.example""#, ..Site::default() }, "a@corp.example"),
        (
            Site {
                rule: r#"require sender-domains="home.example""#,
                routers: r#"redirect "r" domains="+local" to="help@{sender_domain}""#,
                ..Site::default()
            },
            "a@corp.example",
        ),
        (
            Site { data: r#"warn redirect="sales@queues.invalid""#, routers, ..Site::default() },
            "a@corp.example",
        ),
        (
            Site { rule: r#"accept lookup="{table:t:{domain}}""#, ..Site::default() },
            "a@partner.example",
        ),
        (
            Site {
                data: r#"warn sender-domains="home.example" redirect="a@{sender_domain}""#,
                ..Site::default()
            },
            "a@corp.example",
        ),
    ] {
        site.delivers(EVE, to).await;
    }

    // What the session knows about one recipient says nothing about another.
    let data = r#"warn label="junk""#;
    let by_label = r#"redirect "r" domains="corp.example" label="junk" to="a@{local_part}""#;
    let rule = r#"accept domains="books.example" local-parts="sales""#;
    let site = Site { rule, data, routers: &format!("{by_label}; {routers}"), ..Site::default() };
    let both = ["sales@books.example", "far.example@corp.example"];
    let result = send(&site.load(), STRANGER, EVE, &both, "").await;
    let delivered = result.targets().map(|it| matches!(it.result, RouteResult::Deliver(_)));
    assert_eq!(Vec::from_iter(delivered), [true, false]);

    // A printer may write only to one domain, and so is no relay host.
    let site = Site { rule: r#"require hosts="10.2.0.0/16""#, routers, ..Site::default() };
    assert_delivered(&send(&site.load(), "10.2.0.1", EVE, &["any@books.example"], "").await, &site);
}

#[tokio::test]
async fn open_statement_lets_a_stranger_choose_and_passes_the_check() {
    let top = r#"rewrite { address "*=*@books.example" to="{1}@{2}" open=#true }"#;
    for site in [
        Site { top, ..Site::default() },
        Site { routers: &format!("{ALIASES} open=#true"), pattern: SPLIT, ..Site::default() },
        Site { data: r#"warn open=#true redirect="{author}""#, ..Site::default() },
    ] {
        site.delivers(EVE, "victim=far.example@books.example").await;
        assert_eq!(site.load().open_relays().await, [], "{site:?}");
    }
}

#[tokio::test]
async fn check_warns_if_any_local_part_names_a_program() {
    for (options, count) in [("", 1), (r#"local-parts="sales""#, 0), ("open=#true", 0)] {
        let routers = &format!(r#"accept "q" domains="+local" transport="own" {options}"#);
        let warnings = Site { routers, ..Site::default() }.load().relay_warnings().await;
        assert_eq!(warnings.len(), count, "{warnings:?}");
        assert!(warnings.iter().all(|it| it.what.contains("names the program of router q")));
    }
}

#[tokio::test]
async fn open_statement_opens_no_other() {
    let routers =
        &format!(r#"accept "fax" domains="corp.example" transport="queues" open=#true; {ALIASES}"#);
    let site = Site { routers, pattern: SPLIT, ..Site::default() };
    site.delivers(EVE, "5550100@corp.example").await;
    site.defers(EVE, "victim=far.example@books.example").await;
}
