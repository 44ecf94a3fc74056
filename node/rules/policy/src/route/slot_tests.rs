//! The values from an envelope that fit the slots of routers, and those that do not.

use std::collections::BTreeMap;

use ppsw_base::SenderKind;

use super::*;
use crate::{
    configuration::{Configuration, simulated::Permissive},
    files::POLICY,
};

const SENDER: &str = "eve@home.example";

/// A policy for `old.example`. `top` has further statements, and `pattern` the table `patterns/p`.
#[derive(Default)]
struct Site<'a> {
    top: &'a str,
    router: &'a str,
    command: &'a str,
    pattern: &'a str,
}

impl Site<'_> {
    /// Describes the targets of a stranger's message.
    async fn routed(&self, sender: &str, recipient: &str) -> Vec<String> {
        self.routed_for(SenderKind::Stranger, sender, recipient).await
    }

    async fn routed_for(&self, kind: SenderKind, sender: &str, recipient: &str) -> Vec<String> {
        let Self { top, router, command, pattern } = self;
        let command = if command.is_empty() { "/bin/true" } else { command };
        let router = if router.is_empty() {
            String::new()
        } else {
            format!("{router} domains=\"old.example\"")
        };
        let policy = format!(
            "qualify_domain \"new.example\"\n{top}\nrouters {{\n{router}\n\
             manualroute \"store\" domains=\"store.example\" route=\"store\" transport=\"lmtp\"\n\
             manualroute \"m\" route=\"hop\" transport=\"smtp\"\n}}\n\
             transports {{ smtp \"smtp\"; lmtp \"lmtp\"; pipe \"p\" command=\"{command}\" }}"
        );
        let files = [
            (POLICY, policy.as_str()),
            ("patterns/p", pattern),
            ("tables/lists", "all anna@new.example, ben@new.example\n"),
            ("users/passwd", "anna secret\n"),
            ("users/sales", "anna anna@sales.example\n"),
        ];
        let files = BTreeMap::from(files.map(|(name, text)| (name.to_owned(), text.into())));
        let configuration = Configuration::from_files(&files).unwrap_or_else(|it| panic!("{it:?}"));
        let context = MessageContext { sender, kind: Some(kind), ..MessageContext::default() };
        let (targets, _) =
            explain(configuration.routes(), &Permissive, &context, recipient, false).await;
        targets.iter().map(shown).collect()
    }
}

fn shown(target: &Target) -> String {
    let RouteResult::Deliver(to) = &target.result else { return target.result.to_string() };
    if let Some(program) = &to.program {
        return program.words.join("|");
    }
    let hosts: Vec<_> =
        to.hosts.iter().map(|host| format!("{}:{}", host.name, host.port)).collect();
    format!("{} at {}", target.address, hosts.join(" "))
}

fn assert_misfits(found: &[String], slot: &str) {
    let [one] = found else { panic!("{found:?}") };
    assert!(
        one.starts_with("fails it:") && one.contains(&format!("cannot be used as {slot}")),
        "{one}"
    );
}

const ALIAS_DOMAIN: &str = r#"redirect "r" to="{local_part}@new.example""#;
const PIPE: &str =
    r#"accept "r" transport="p" local-part-suffix="-request +*" affix-optional=#true"#;

#[tokio::test]
async fn neighbours_share_only_a_test_that_is_the_same() {
    let top = r#"domains "a" "old.example"; domains "b" "other.example"
        domains "named" "{local_part}.example""#;
    for (first, second, is_taken) in [
        (r#"domains="+a" local-parts="x""#, r#"domains="+a""#, true),
        (r#"domains="+b""#, r#"domains="+b""#, false),
        (r#"domains="+b""#, r#"domains="+a""#, true),
        (r#"domains="+b""#, r#"domains="!+b""#, true),
        (r#"domains="+named""#, r#"domains="+named" local-part-suffix="+*""#, true),
    ] {
        let router = &format!(r#"fail "first" {first} message="No"; discard "second" {second} //"#);
        let found =
            Site { top, router, ..Site::default() }.routed(SENDER, "old+1@old.example").await;
        assert_eq!(found != ["old+1@old.example at hop:25"], is_taken, "{router}: {found:?}");
        assert!(!found[0].starts_with("fails"), "{router}: {found:?}");
    }
}

#[tokio::test]
async fn private_use_character_stays_what_it_is() {
    let site = Site { router: ALIAS_DOMAIN, ..Site::default() };
    let found = site.routed(SENDER, "victim\u{f0040}far.example@old.example").await;
    assert_eq!(found, ["victim\u{f0040}far.example@new.example at hop:25"]);
}

#[tokio::test]
async fn local_part_is_no_file_and_no_pipe() {
    let site = Site { router: ALIAS_DOMAIN, ..Site::default() };
    for local in ["/g=anna/s=smith/", "|anna", "\".anna\"", "\"a..b\"", "a..b"] {
        let found = site.routed(SENDER, &format!("{local}@old.example")).await;
        assert_eq!(found, [format!("{local}@new.example at hop:25")]);
    }
}

#[tokio::test]
async fn empty_local_part_in_quotes_is_passed_on() {
    let site = Site { router: r#"redirect "r" to="{sender}""#, ..Site::default() };
    let found = site.routed("\"\"@home.example", "anna@old.example").await;
    assert_eq!(found, ["\"\"@home.example at hop:25"]);
}

#[tokio::test]
async fn suffix_goes_inside_the_quotes_of_a_value_from_a_table() {
    let router = r#"redirect "r" local-part-suffix="+*" affix-optional=#true \
        to="{table:patterns/p:{local_part}}{suffix}@new.example""#;
    for (value, local, expected) in [
        (r#""anna berg""#, "anna+news", r#""anna berg+news""#),
        (r#""anna berg""#, "anna", r#""anna berg""#),
        (r#""anna \"b\"""#, "anna+news", r#""anna \"b\"+news""#),
        ("berg", "anna+news", "berg+news"),
        // The client's own quotation marks are text.
        ("berg", r#""anna+\"x\"""#, r#""berg+\"x\"""#),
    ] {
        let site = Site { router, pattern: &format!("/^anna$/ {value}"), ..Site::default() };
        let found = site.routed(SENDER, &format!("{local}@old.example")).await;
        assert_eq!(found, [format!("{expected}@new.example at hop:25")], "{value} {local}");
    }
}

#[tokio::test]
async fn list_in_a_table_stays_a_list() {
    let site =
        Site { router: r#"redirect "r" to="{table:lists:{local_part}}""#, ..Site::default() };
    let found = site.routed(SENDER, "all@old.example").await;
    assert_eq!(found, ["anna@new.example at hop:25", "ben@new.example at hop:25"]);
}

#[tokio::test]
async fn quoted_capture_keeps_the_other_targets() {
    let router = r#"aliases "r" tables="patterns/p""#;
    let pattern = "/^(.*)@old\\.example$/ $1@new.example, archive@vault.example";
    let found =
        Site { router, pattern, ..Site::default() }.routed(SENDER, "\"a b\"@old.example").await;
    assert_eq!(found, ["\"a b\"@new.example at hop:25", "archive@vault.example at hop:25"]);
}

#[tokio::test]
async fn capture_of_a_local_part_names_no_domain() {
    let router = r#"aliases "r" tables="patterns/p""#;
    let site = Site { router, pattern: "/^[^.]*\\.(.+)\\.[^.]*@old/ $1", ..Site::default() };
    let found = site.routed(SENDER, "\"shop.victim@far.example.2026\"@old.example").await;
    assert_eq!(found, ["\"victim@far.example\"@new.example at hop:25"]);
}

#[tokio::test]
async fn capture_of_a_whole_address_is_that_address() {
    let router = r#"aliases "r" tables="patterns/p""#;
    let site = Site { router, pattern: "/^copy-(.*)$/ $1, b@new.example", ..Site::default() };
    let found = site.routed(SENDER, "copy-anna@old.example").await;
    assert_eq!(found, ["anna@old.example at hop:25", "b@new.example at hop:25"]);
}

#[tokio::test]
async fn local_part_adds_no_host() {
    let router = r#"manualroute "r" route="{local_part}.apps.example" transport="smtp""#;
    let site = Site { router, ..Site::default() };
    assert_eq!(
        site.routed(SENDER, "shop@old.example").await,
        ["shop@old.example at shop.apps.example:25"]
    );
    let found = site.routed(SENDER, "\"far.example:2525 shop\"@old.example").await;
    assert_misfits(&found, "a part of a host name");
}

#[tokio::test]
async fn capture_adds_no_next_hop() {
    let router = r#"nexthop "r" tables="patterns/p" transport="smtp""#;
    let site =
        Site { router, pattern: "/\\+(.*)\\.app/ smtp:[$1.apps.example]", ..Site::default() };
    let found = site.routed(SENDER, "a+shop.app@old.example").await;
    assert_eq!(found, ["a+shop.app@old.example at shop.apps.example:25"]);
    let found = site.routed(SENDER, "\"a+far.example]:2525,[shop.app\"@old.example").await;
    assert_misfits(&found, "a part of a host name");
}

#[tokio::test]
async fn capture_may_name_a_transport() {
    let router = r#"nexthop "r" tables="patterns/p" transport="smtp""#;
    let site = Site { router, pattern: r"/\+([a-z]+)@/ $1:", ..Site::default() };
    assert_eq!(site.routed_for(SenderKind::User, SENDER, "a+p@old.example").await, ["/bin/true"]);
    let site = Site { pattern: r"/\+(smtp|lmtp)@/ $1:[store]:24", ..site };
    assert_eq!(site.routed(SENDER, "a+lmtp@old.example").await, ["a+lmtp@old.example at store:24"]);
}

#[tokio::test]
async fn path_in_an_option_is_not_left() {
    let site = Site { router: PIPE, command: "/p --folder={local_part}/new", ..Site::default() };
    assert_eq!(site.routed(SENDER, "anna@old.example").await, ["/p|--folder=anna/new"]);
    let absolute = site.routed(SENDER, "/etc/cron.d@old.example").await;
    assert_misfits(&absolute, "the start of a relative path");
    assert_misfits(&site.routed(SENDER, "\"../x\"@old.example").await, "a part of a path");
}

#[tokio::test]
async fn local_part_chooses_no_program_elsewhere() {
    let site = Site { router: PIPE, command: "/opt/queues/{local_part}", ..Site::default() };
    assert_eq!(site.routed(SENDER, "sales@old.example").await, ["/opt/queues/sales"]);
    for local in ["\"../tools/other\"", "\"..\"", "sub/other"] {
        assert_misfits(&site.routed(SENDER, &format!("{local}@old.example")).await, "one name");
    }
}

#[tokio::test]
async fn local_part_becomes_no_option() {
    let site = Site { router: PIPE, command: "/opt/ticket {local_part}", ..Site::default() };
    assert_misfits(&site.routed(SENDER, "--config=x@old.example").await, "an argument");
}

#[tokio::test]
async fn hyphen_is_harmless_where_the_policy_has_written_it() {
    for (command, local, expected) in [
        ("/opt/ticket -- {local_part}", "-x", "/opt/ticket|--|-x"),
        ("/opt/ticket --queue={local_part}", "-x", "/opt/ticket|--queue=-x"),
        ("/opt/list {local_part} {suffix}", "choir-request", "/opt/list|choir|-request"),
    ] {
        let site = Site { router: PIPE, command, ..Site::default() };
        assert_eq!(site.routed(SENDER, &format!("{local}@old.example")).await, [expected]);
    }
}

#[tokio::test]
async fn suffix_may_begin_an_argument_with_its_delimiter_but_no_further_hyphen() {
    let command = "/opt/list {local_part} {suffix}";
    for (top, router) in [
        ("", r#"accept "r" transport="p" local-part-suffix="-*""#),
        (r#"recipient_delimiter "+-""#, r#"accept "r" transport="p" local-part-suffix=#true"#),
    ] {
        let site = Site { top, router, command, ..Site::default() };
        let found = site.routed(SENDER, "club-join@old.example").await;
        assert_eq!(found, ["/opt/list|club|-join"]);
        assert_misfits(&site.routed(SENDER, "club--config=x@old.example").await, "an argument");
    }
}

#[tokio::test]
async fn absent_suffix_leaves_the_written_path_as_it_is() {
    let site = Site { router: PIPE, command: "/opt/list {suffix}/queue", ..Site::default() };
    for recipient in ["club@old.example", "\"a club\"@old.example"] {
        assert_eq!(site.routed(SENDER, recipient).await, ["/opt/list|/queue"]);
    }
}

#[tokio::test]
async fn delimiter_of_a_suffix_adds_no_address() {
    let router = r#"redirect "r" local-part-suffix=",*" to="{local_part}{suffix}@new.example""#;
    let found = Site { router, ..Site::default() }.routed(SENDER, "\"a,b\"@old.example").await;
    assert_eq!(found, ["\"a,b\"@new.example at hop:25"]);
}

#[tokio::test]
async fn value_stays_below_the_path_in_an_argument() {
    let site = Site { router: PIPE, command: "/opt/lda -m INBOX/{local_part}", ..Site::default() };
    assert_eq!(
        site.routed(SENDER, "lists/rust@old.example").await,
        ["/opt/lda|-m|INBOX/lists/rust"]
    );
    assert_misfits(&site.routed(SENDER, "\"../ben\"@old.example").await, "a part of a path");
}

#[tokio::test]
async fn local_part_chooses_no_status() {
    let site = Site { router: r#"fail "r" message="{local_part} is unknown""#, ..Site::default() };
    assert_eq!(site.routed(SENDER, "5.2.2@old.example").await, ["fails it: \"5.2.2\" is unknown"]);
}

#[tokio::test]
async fn name_of_a_table_never_selects_the_passwords() {
    let site =
        Site { router: r#"redirect "r" to="{table:users/{local_part}:anna}""#, ..Site::default() };
    assert_eq!(site.routed(SENDER, "sales@old.example").await, ["anna@sales.example at hop:25"]);
    for recipient in ["passwd@old.example", "PASSWD@old.example"] {
        assert_eq!(site.routed(SENDER, recipient).await, [format!("{recipient} at hop:25")]);
    }
}

#[tokio::test]
async fn stranger_sends_no_route_to_the_next_hop_through_the_sender() {
    let router = r#"redirect "r" to="archive+{sender_local_part}@new.example""#;
    let site = Site { router, ..Site::default() };
    let sender = "victim%far.example@home.example";
    let found = site.routed(sender, "anna@old.example").await.concat();
    assert!(found.starts_with("defers") && found.contains("a route in the local part"), "{found}");
    let found = site.routed_for(SenderKind::RelayHost, sender, "anna@old.example").await;
    assert_eq!(found, ["archive+victim%far.example@new.example at hop:25"]);
}

#[tokio::test]
async fn route_from_the_sender_is_harmless_for_a_store() {
    let router = r#"redirect "r" to="archive+{sender_local_part}@store.example""#;
    let found =
        Site { router, ..Site::default() }.routed("a%b@home.example", "anna@old.example").await;
    assert_eq!(found, ["archive+a%b@store.example at store:24"]);
}

#[tokio::test]
async fn quotes_take_no_recipient_past_a_rewriting_rule() {
    let site =
        Site { top: r#"rewrite { address "an*@*" to="test+{1}@new.example" }"#, ..Site::default() };
    for (local, expected) in [("\"anna\"", "test+na"), ("\"anna smith\"", "\"test+na smith\"")] {
        let found = site.routed(SENDER, &format!("{local}@customer.example")).await;
        assert_eq!(found, [format!("{expected}@new.example at hop:25")]);
    }
}

#[tokio::test]
async fn recipient_that_a_rule_cannot_rewrite_fails() {
    let site =
        Site { top: r#"rewrite { address "*@*" to="test+{1}@new.example" }"#, ..Site::default() };
    let long = format!("{}@c.example", "a".repeat(310));
    assert_misfits(&site.routed(SENDER, &long).await, "an address, because it is too long");

    let site = Site { top: r#"rewrite { address "*@*" to="{1}@x-{2}.test" }"#, ..Site::default() };
    for domain in [format!("{}.example", "a".repeat(63)), "[192.0.2.1]".to_owned()] {
        assert_misfits(&site.routed(SENDER, &format!("anna@{domain}")).await, "a domain");
    }
    let long = format!("anna@{}example", "abcd.".repeat(49));
    assert_misfits(&site.routed(SENDER, &long).await, "an address, because it is too long");
}

#[tokio::test]
async fn rule_whose_captures_give_no_address_leaves_the_recipient_alone() {
    let subaddress = r#"rewrite { address "*+*@*" to="{1}@{3}" flags="T" }"#;
    let department = r#"rewrite { address "*=*@c.example" to="{1}@{2}.new.example" }"#;
    let any_domain = r#"rewrite { address "*=*@c.example" to="{1}@{2}" }"#;
    let map = r#"rewrite { map "patterns/p" }"#;
    for (top, recipient, expected) in [
        (subaddress, "+15550100@c.example", "+15550100@c.example"),
        (subaddress, "anna+news@c.example", "anna@c.example"),
        (department, "anna=@c.example", "anna=@c.example"),
        (department, "anna=a/b@c.example", "anna=a/b@c.example"),
        (any_domain, "anna=lab.@c.example", "anna=lab.@c.example"),
        (department, "anna=lab@c.example", "anna@lab.new.example"),
        (map, "-old@c.example", "-old@c.example"),
        (map, "anna-old@c.example", "anna@c.example"),
    ] {
        let site = Site { top, pattern: "/^(.*)-old@(.*)$/ $1@$2", ..Site::default() };
        assert_eq!(site.routed(SENDER, recipient).await, [format!("{expected} at hop:25")]);
    }
}

#[tokio::test]
async fn needless_quotes_take_no_sender_past_a_lookup() {
    let router =
        r#"fail "r" lookup="{table:lists:{sender_local_part}}" message="Not from this sender""#;
    let found =
        Site { router, ..Site::default() }.routed("\"all\"@home.example", "anna@old.example").await;
    assert_eq!(found, ["fails it: Not from this sender"]);
}

#[tokio::test]
async fn sender_with_a_slash_fits_an_argument_with_a_path() {
    let site = Site { router: PIPE, command: "/opt/save /var/archive/{sender}", ..Site::default() };
    let found = site.routed("SRS0=a/b=TT=x.example=u@fwd.example", "anna@old.example").await;
    assert_eq!(found, ["/opt/save|/var/archive/SRS0=a/b=TT=x.example=u@fwd.example"]);
}

#[tokio::test]
async fn capture_of_an_ipv6_literal_is_a_next_hop() {
    let router = r#"nexthop "r" sender-transports="patterns/p" transport="smtp""#;
    let site = Site { router, pattern: r"/@\[(.*)\]$/ smtp:[$1]:26", ..Site::default() };
    let found = site.routed("eve@[IPv6:2001:db8::3]", "anna@old.example").await;
    assert_eq!(found, ["anna@old.example at 2001:db8::3:26"]);
}
