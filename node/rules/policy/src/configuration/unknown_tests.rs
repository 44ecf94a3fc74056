//! Tests of lookups whose answer is unknown, because of a table source or of the DNS.

use super::*;
use crate::{
    acl::{connection::Service, decision::Verdict},
    dns::{DnsError, FixedDns, Mx},
    example,
    route::{self, MessageContext, QueuedRecipient, RouteResult},
    tables::TableSource,
};

const ROUTERS: &str = r#"
    redirect "aliases" domains="a.example" to="{table:aliases:{local_part}}"
    manualroute "users" domains="a.example" route="{table:users:{local_part}}" transport="smtp"
    fail "unknown" domains="a.example" message="No such user"
    manualroute "relay" route="192.0.2.25" transport="smtp"
"#;

const OWN_HOST: &str = "10.1.0.1";
const STRANGER: &str = "198.51.100.7";

/// Also fails to give the name of [`STRANGER`].
struct BrokenDns(FixedDns);

#[async_trait::async_trait]
impl Dns for BrokenDns {
    async fn mx(&self, name: &str) -> Result<Vec<Mx>, DnsError> {
        self.0.mx(name).await
    }
    async fn addresses(&self, name: &str) -> Result<Vec<IpAddr>, DnsError> {
        self.0.addresses(name).await
    }
    async fn names(&self, address: IpAddr) -> Result<Vec<String>, DnsError> {
        let is_broken = address.to_string() == STRANGER;
        self.0.texts(if is_broken { "broken.example" } else { "missing.example" }).await
    }
    async fn texts(&self, name: &str) -> Result<Vec<String>, DnsError> {
        self.0.texts(name).await
    }
}

/// Compiles a policy whose table `t` has the pushed keys `pushed` and `pushed.example`.
fn site(rules: &str, routers: &str, more: &str) -> Arc<Configuration> {
    let policy = format!(
        "qualify_domain \"a.example\"\nsmtp_reserve_hosts \"10.1.0.0/16\"\n\
         domains \"t\" {{ table \"t\" }}\nlocal-parts \"users\" {{ table \"users\" }}\n\
         hosts \"nets\" {{ table \"nets\" }}\n{more}\n\
         acl \"local\" {{ rcpt {{\n{rules}\n}} }}\nrouters {{\n{routers}\n}}\n\
         transports {{ smtp \"smtp\"; smtp \"generic\" rewrite=\"out\" }}\n\
         rewrite \"out\" {{ map \"generic\" }}"
    );
    let files = [
        (POLICY, policy.as_str()),
        ("tables/t", "pushed yes\npushed.example yes\n"),
        ("tables/nets", ""),
        ("tables/generic", ""),
        ("tables/access", "spam.example REJECT\nunknown REJECT\n"),
        ("tables/routes", "pushed.example smtp:[192.0.2.26]\nclosed.example error:Closed\n"),
        ("tables/tls", ""),
        ("tables/aliases", "team anna@a.example\n"),
        ("tables/users", "anna 192.0.2.25\n"),
        ("users/passwd", "anna !\n"),
        ("lists/p/members", "anna@a.example\n"),
    ];
    let files = files.map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec()));
    Configuration::from_files(&files.into()).unwrap_or_else(|errors| panic!("{policy}: {errors:?}"))
}

/// Gives these tables sources, which have either never succeeded, or have `refresh_on_miss`.
fn sourced(site: Arc<Configuration>, tables: &str, is_awaited: bool) -> Arc<Configuration> {
    let source =
        |table: &str| TableSource { table: table.into(), is_awaited, refreshes_on_miss: true };
    site.tables().set_sources(tables.split(' ').map(source));
    site
}

fn client(address: &str) -> Connection {
    let at = |address: &str| format!("{address}:25").parse().unwrap();
    Connection::new(at(address), at("192.0.2.10"), Service::Smtp)
}

/// Returns the decision about a recipient, whose verdict must be the same with an explanation.
async fn decide(site: &Configuration, mut from: Connection, sender: &str, to: &str) -> Decision {
    let recipient = Some(to.to_owned());
    let transaction = Transaction { sender: sender.to_owned(), recipient, ..<_>::default() };
    let dns = BrokenDns(FixedDns::default().broken("broken.example"));
    let context = EvaluationContext { dns: Arc::new(dns), ..example::eval_context(0) };
    let (explained, _) = site.explain(Stage::Rcpt, &mut from.clone(), &transaction, &context).await;
    let decision = site.check(Stage::Rcpt, &mut from, &transaction, &context).await;
    assert_eq!(decision.verdict, explained.verdict, "{to}");
    decision
}

async fn routed(site: &Configuration, address: &str) -> RouteResult {
    let context = MessageContext { sender: "s@far.example", ..<_>::default() };
    let recipients = [QueuedRecipient::new(address)];
    let dns = FixedDns::default();
    route::route_recipients(site.routes(), &dns, &context, &recipients)
        .await
        .remove(0)
        .remove(0)
        .result
}

#[tokio::test]
async fn rules_defer_only_what_depends_on_an_awaited_table() {
    let called = r#"acl "inner" { accept domains="+t"; }"#;
    for (rules, to, expected) in [
        (r#"accept domains="+t""#, "x@b.example", "defer"),
        (r#"accept domains="+t""#, "x@pushed.example", "accept"),
        (r#"accept domains="!+t""#, "x@b.example", "defer"),
        (r#"deny domains="+t"; accept"#, "x@b.example", "defer"),
        (r#"deny domains="+t"; accept"#, "x@pushed.example", "deny"),
        (r#"deny domains="!+t"; accept"#, "x@b.example", "defer"),
        (r#"deny lookup="{table:t:{local_part}}"; accept"#, "x@b.example", "defer"),
        (r#"discard domains="!+t"; accept"#, "x@b.example", "defer"),
        (r#"check sender-access="access"; accept"#, "x@b.example", "defer"),
        (r#"warn domains="+t" { set "acl_m_t" "1" }; accept"#, "x@b.example", "defer"),
        (r#"require acl="inner"; accept"#, "x@b.example", "defer"),
        (r#"deny acl="inner"; accept"#, "x@b.example", "defer"),
        (r#"accept hosts="+nets"; discard"#, "x@b.example", "defer"),
        (r#"accept hosts="+nets"; accept domains="a.example""#, "x@b.example", "defer"),
        // The result is the same whatever the table has.
        (r#"accept hosts="+nets"; accept domains="a.example""#, "x@a.example", "accept"),
        (r#"accept acl="inner"; accept"#, "x@b.example", "accept"),
        (r#"require domains="+t b.example"; accept"#, "x@b.example", "accept"),
        (r#"require domains="!+t b.example"; accept"#, "x@b.example", "defer"),
        (r#"require { any { domains "+t"; local-parts "x" } }; accept"#, "x@b.example", "accept"),
        (r#"deny domains="+t" local-parts="y"; accept"#, "x@b.example", "accept"),
        (r#"accept domains="+t" local-parts="y""#, "x@b.example", "deny"),
        (r#"warn domains="+t" log="listed"; accept"#, "x@b.example", "accept"),
        (r#"deny local-parts="x"; deny domains="+t"; accept"#, "x@b.example", "deny"),
    ] {
        let site = sourced(site(rules, ROUTERS, called), "t nets access", true);
        site.allow_open_relay(true);
        let decision = decide(&site, client(STRANGER), "s@far.example", to).await;
        assert_eq!(decision.verdict.name(), expected, "{rules}: {to}: {decision:?}");
    }
}

#[tokio::test]
async fn routers_defer_only_what_depends_on_an_awaited_table() {
    let next_hop = r#"nexthop "out" tables="routes" relayhost="[192.0.2.25]" transport="smtp""#;
    let with_tls = format!(r#"{next_hop} tls-tables="tls""#);
    let generic = r#"manualroute "out" route="192.0.2.25" transport="generic""#;
    let list = format!("redirect \"p\" local-parts=\"p\" to-lines=\"lists/p/members\"\n{ROUTERS}");
    let narrow = format!(
        "fail \"f\" local-parts=\"+users\" domains=\"c.example\" message=\"No\"\n{ROUTERS}"
    );
    for (routers, awaited, address, is_deferred) in [
        (ROUTERS, "aliases", "anna@a.example", true),
        (ROUTERS, "users", "ben@a.example", true),
        (ROUTERS, "users", "team@a.example", false),
        (ROUTERS, "aliases users", "x@b.example", false),
        (next_hop, "routes", "x@b.example", true),
        (next_hop, "routes", "x@pushed.example", false),
        (next_hop, "routes", "x@closed.example", true),
        (&with_tls, "tls", "x@b.example", true),
        (generic, "generic", "x@b.example", true),
        (&list, "lists/p/members", "p@a.example", true),
        (&narrow, "users", "x@b.example", false),
    ] {
        let site = site("accept", routers, "");
        assert!(!matches!(routed(&site, address).await, RouteResult::Defer(_)), "{address}");
        let result = routed(&sourced(site, awaited, true), address).await;
        let waits = matches!(&result, RouteResult::Defer(why) if why.contains("not been loaded"));
        assert_eq!(waits, is_deferred, "{routers}: {address}: {result}");
    }
}

#[tokio::test]
async fn forwarded_mail_waits_for_the_domains_that_decide_about_srs() {
    let routers = r#"
        redirect "away" local-parts="away" to="x@b.example"
        redirect "home" local-parts="home" to="x@pushed.example"
        manualroute "relay" route="192.0.2.25" transport="smtp""#;
    let with_srs = "own_domains \"+t\"\nsrs_domain \"a.example\"";
    for (options, address, is_deferred) in [
        (with_srs, "away@a.example", true),
        (with_srs, "home@a.example", false),
        (with_srs, "x@b.example", false),
        ("own_domains \"+t\"", "away@a.example", false),
    ] {
        let result = routed(&sourced(site("accept", routers, options), "t", true), address).await;
        assert_eq!(matches!(result, RouteResult::Defer(_)), is_deferred, "{address}: {result}");
    }
}

#[test]
fn awaited_table_does_not_shorten_retries() {
    let options = r#"
        retry_own_domains "+t"
        retry {
            rule "F,1h,15m" domains="short.example"
            rule "F,9h,15m" domains="+t"
            rule "F,2h,15m"
        }"#;
    for is_awaited in [true, false] {
        let site = sourced(site("accept", ROUTERS, options), "t", is_awaited);
        let hours = |address: &str| {
            site.retry_rule(address, &<_>::default()).unwrap().expires_after().as_secs() / 3_600
        };
        assert_eq!([hours("x@short.example"), hours("x@pushed.example")], [1, 9]);
        assert_eq!(hours("x@b.example"), if is_awaited { 9 } else { 2 });
        assert_eq!(site.may_retry_longer("b.example"), is_awaited);
    }
}

#[tokio::test]
async fn own_clients_may_queue_mail_that_waits_for_a_table() {
    let site = sourced(site(r#"accept verify="recipient""#, ROUTERS, ""), "aliases", true);
    for (from, to, expected) in [
        (OWN_HOST, "anna@a.example", "accept"),
        (OWN_HOST, "ben@a.example", "defer"),
        (STRANGER, "anna@a.example", "defer"),
    ] {
        let decision = decide(&site, client(from), "", to).await;
        assert_eq!(decision.verdict.name(), expected, "{from} {to}");
    }
}

#[tokio::test]
async fn rights_and_logins_wait_for_their_tables() {
    let rules = "accept sender-is-user=#true";
    for (awaited, sender, expected) in [
        ("aliases", "office@a.example", "defer"),
        ("users/send_as", "office@a.example", "defer"),
        ("t", "office@a.example", "deny"),
        ("aliases users/send_as", "team@a.example", "accept"),
        ("aliases users/send_as", "anna@a.example", "accept"),
    ] {
        let site = sourced(site(rules, ROUTERS, ""), awaited, true);
        let user = Connection { authenticated: Some("anna".to_owned()), ..client(STRANGER) };
        let decision = decide(&site, user, sender, "x@b.example").await;
        assert_eq!(decision.verdict.name(), expected, "{awaited}: {sender}");
    }
    let awaiting = sourced(site(rules, ROUTERS, ""), "users/passwd", true);
    assert!(awaiting.is_login_unknown("ben") && !awaiting.is_login_unknown("anna"));
    assert!(!sourced(site(rules, ROUTERS, ""), "t", true).is_login_unknown("ben"));
}

#[tokio::test]
async fn awaited_table_does_not_hide_an_open_relay() {
    let rules = r#"deny sender-domains="+t"; accept verify="recipient""#;
    let site = sourced(site(rules, ROUTERS, ""), "t", true);
    let relays = site.open_relays().await;
    assert!(relays.iter().any(|relay| relay.is_confirmed), "{relays:?}");
}

#[tokio::test]
async fn refusal_names_only_the_tables_that_could_have_prevented_it() {
    let rules = r#"
        deny sender-domains="+t"
        require domains="a.example" message="Relaying denied"
        require verify="recipient"
        deny senders="late@far.example"
        accept"#;
    let called = r#"acl "stranger" { deny local-parts="+users"; accept }"#;
    for (rules, sender, to, expected) in [
        (rules, "s@far.example", "ben@a.example", "aliases users"),
        (rules, "s@far.example", "ben@b.example", ""),
        (rules, "s@pushed.example", "ben@a.example", ""),
        (rules, "late@far.example", "anna@a.example", ""),
        (r#"accept domains="+t""#, "", "ben@b.example", "t"),
        (r#"accept local-parts="+users" domains="a.example""#, "", "ben@b.example", ""),
        (r#"check sender-access="access"; accept"#, "s@spam.example", "ben@a.example", ""),
        (r#"deny acl="stranger"; accept"#, "", "ben@a.example", "users"),
    ] {
        let site = sourced(site(rules, ROUTERS, called), "t aliases users access", false);
        let decision = decide(&site, client(STRANGER), sender, to).await;
        assert!(decision.is_irrevocable(), "{rules}: {sender} {to}: {decision:?}");
        assert_eq!(decision.missed_tables.join(" "), expected, "{rules}: {sender} {to}");
    }
}

#[tokio::test]
async fn failure_of_the_dns_is_no_answer() {
    let mx_access = r#"check sender-mx-access="access"; accept"#;
    let reverse = r#"check reverse-client-access="access"; accept"#;
    for (rules, from, name, expected) in [
        (r#"accept verify="helo""#, STRANGER, "broken.example", "defer"),
        (r#"accept verify="helo""#, STRANGER, "missing.example", "deny"),
        (r#"accept verify="helo"; accept"#, STRANGER, "broken.example", "accept"),
        (r#"warn verify="!helo" log="bad"; deny"#, STRANGER, "broken.example", "deny"),
        (mx_access, STRANGER, "broken.example", "defer"),
        (mx_access, STRANGER, "missing.example", "accept"),
        (mx_access, OWN_HOST, "broken.example", "accept"),
        (reverse, STRANGER, "missing.example", "defer"),
        (reverse, "198.51.100.8", "missing.example", "deny"),
    ] {
        let from = Connection { helo: Some(name.to_owned()), ..client(from) };
        let site = site(rules, ROUTERS, "");
        let decision = decide(&site, from, &format!("s@{name}"), "anna@a.example").await;
        assert_eq!(decision.verdict.name(), expected, "{rules}: {name}");
        assert!(!matches!(&decision.verdict, Verdict::Defer(why) if !why.contains("looked up")));
    }
}
