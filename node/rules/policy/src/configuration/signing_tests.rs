//! The kinds of senders, and the signatures that they get.

use std::collections::BTreeMap;

use ppsw_base::{Origin, Recipient};

use super::*;
use crate::{Verdict, files::POLICY, route};

const ROUTERS: &str = r#"
    qualify_domain "ours.example"
    domains "local" "ours.example" "hosted.example"
    hosts "inside" "198.51.100.0/24"
    routers {
        redirect "aliases" domains="+local" to="{table:domains/{domain}/aliases:{local_part}}"
        lists "lists" domains="lists.example"
        manualroute "store" domains="+local" route="10.1.1.1" transport="smtp"
        dnslookup "internet" transport="smtp"
    }
    transports { smtp "smtp" }
"#;

/// Everybody on one address, as most Postfix sites have it.
const ONE_ADDRESS: &str =
    r#"accept domains="+local"; accept hosts="+inside"; accept authenticated="*""#;

const INSIDE: &str = "198.51.100.7";
const OUTSIDE: &str = "8.8.8.8";

fn configuration(acl: &str, stages: &str, options: &str) -> std::sync::Arc<Configuration> {
    let files = [
        (POLICY, format!("{options}\n{ROUTERS}\nacl {acl:?} {{ {stages} }}")),
        ("tables/addrparams", format!("192.0.2.1 name=a.example acl={acl}\n")),
        ("domains/hosted.example/aliases", "office: ben@ours.example, anna@ours.example\n".into()),
        ("users/send_as", "anna director@hosted.example, @lab.example shop-*@*.example\n".into()),
        ("lists/club/members", "anna@ours.example\n".into()),
        ("lists/club/managers", "ben@ours.example\n".into()),
    ];
    let files: BTreeMap<_, _> =
        files.into_iter().map(|(path, text)| (path.to_owned(), text.into_bytes())).collect();
    Configuration::from_files(&files).unwrap()
}

fn rcpt(rules: &str) -> std::sync::Arc<Configuration> {
    configuration("mx", &format!("rcpt {{ {rules} }}"), "")
}

/// Sends a message to the postmaster. `who` is an IP address or a user.
async fn send(policy: &Configuration, who: &str, sender: &str, from: &str) -> (Verdict, Signing) {
    let client: IpAddr = who.parse().unwrap_or_else(|_| OUTSIDE.parse().unwrap());
    let server = "192.0.2.1:25".parse().unwrap();
    let mut connection = Connection::new(SocketAddr::new(client, 4000), server, Service::Smtp);
    connection.authenticated = who.parse::<IpAddr>().is_err().then(|| who.to_owned());
    let (eval_context, to) = (permissive_context(client), "postmaster@ours.example");
    let header = format!("From: {from}\r\n").into_bytes();
    let (header, rewritten_authors) =
        policy.rewrite_header(&<_>::default(), &header, false).unwrap_or((header, vec![]));
    let transaction = Transaction {
        sender: sender.to_owned(),
        recipient: Some(to.to_owned()),
        authors: Authors::of(&header),
        rewritten_authors,
        ..Transaction::default()
    };
    for stage in [Stage::Connect, Stage::Rcpt] {
        let decision = policy.check(stage, &mut connection, &transaction, &eval_context).await;
        assert_eq!(decision.verdict, Verdict::Accept, "{who}");
    }
    let verdict =
        policy.check(Stage::Data, &mut connection, &transaction, &eval_context).await.verdict;
    let kind = policy.sender_kind(&mut connection, sender, to, &eval_context).await;
    (verdict, policy.signing(kind, &connection, &transaction, sender).await)
}

async fn signing(policy: &Configuration, who: &str) -> Signing {
    send(policy, who, "vc@ours.example", "vc@ours.example").await.1
}

#[tokio::test]
async fn relay_hosts_are_known_by_the_rules() {
    for acl in ["mx", "smart", "any-name"] {
        let options = format!("dkim_personalities {acl:?}");
        for options in ["", &options] {
            let policy = configuration(acl, &format!("rcpt {{ {ONE_ADDRESS} }}"), options);
            assert_eq!(signing(&policy, INSIDE).await, Signing::RelayHost, "{acl}");
            for stranger in [OUTSIDE, "10.0.0.1", "127.0.0.1"] {
                assert_eq!(signing(&policy, stranger).await, Signing::Stranger, "{acl}");
            }
        }
    }
    for stages in [
        r#"connect { accept hosts="+inside" }; rcpt { accept }"#,
        r#"connect { warn hosts="+inside" { set "ok" "yes" }; accept }; rcpt { accept var="ok" }"#,
        r#"rcpt { accept hosts="+inside"; accept sender-domains="+local" }"#,
        r#"rcpt { require hosts="+inside"; defer rate-over="1/1h"; accept }"#,
    ] {
        let policy = configuration("mx", stages, "");
        assert_eq!(signing(&policy, INSIDE).await, Signing::RelayHost, "{stages}");
        assert!(policy.signing_summary().await[1].contains("such as 198.51.100.1"), "{stages}");
    }
}

#[tokio::test]
async fn nothing_that_a_stranger_can_say_earns_a_signature() {
    for rules in [
        "accept",
        r#"accept senders="*@ours.example""#,
        r#"accept hosts="0.0.0.0/0" control="dkim on""#,
        r#"accept hosts="!10.0.0.0/8" domains="+local" control="dkim on""#,
        r#"accept domains="+local" control="dkim on""#,
        r#"accept hosts="8.8.8.8" domains="+local"; deny"#,
    ] {
        assert_eq!(signing(&rcpt(rules), OUTSIDE).await, Signing::Stranger, "{rules}");
    }
    // An open relay behind a firewall relays for the site's own networks.
    assert_eq!(signing(&rcpt("accept"), "10.0.0.1").await, Signing::RelayHost);
}

#[tokio::test]
async fn hosts_that_may_write_only_to_our_domains_keep_their_signature() {
    let rules = r#"rcpt { accept hosts="+inside" domains="+local" }"#;
    assert_eq!(signing(&configuration("smart", rules, ""), INSIDE).await, Signing::RelayHost);
}

#[tokio::test]
async fn users_get_signatures_only_for_addresses_that_they_may_use() {
    let policy = rcpt(ONE_ADDRESS);
    let theirs = Signing::UsersAddress;
    for (sender, from, expected) in [
        ("", "Anna <ANNA@Ours.Example>", theirs(Ownership::Own)),
        ("", "\"anna\"@ours.example", theirs(Ownership::Own)),
        ("", "anna+shop@ours.example", theirs(Ownership::Own)),
        ("", "office@hosted.example", theirs(Ownership::Alias)),
        ("", "director@hosted.example", theirs(Ownership::Granted)),
        ("", "anybody@lab.example", theirs(Ownership::Granted)),
        ("", "shop-1@hosted.example", theirs(Ownership::Granted)),
        ("anna@ours.example", "ben@ours.example", Signing::SendersDomain),
        ("anna@ours.example", "anna@hosted.example", Signing::NotUsersAddress),
        ("anna@ours.example", "a@sub.ours.example", Signing::NotUsersAddress),
        ("", "ben@ours.example", Signing::NotUsersAddress),
        ("", "club@lists.example", Signing::NotUsersAddress),
        ("", "club-outgoing@lists.example", Signing::NotUsersAddress),
        ("", "anna@ours.example, x@hosted.example", Signing::NotUsersAddress),
        ("", "anna@ours.example\r\nFrom: anna@ours.example", Signing::NoClearAuthor),
        ("", "<anna@ours.example> <x@hosted.example>", Signing::NoClearAuthor),
    ] {
        assert_eq!(send(&policy, "anna", sender, from).await.1, expected, "{from}");
    }
    let of_ben = send(&policy, "ben", "", "director@hosted.example").await;
    assert_eq!(of_ben.1, Signing::NotUsersAddress);
}

#[tokio::test]
async fn rules_compare_the_author_with_the_user() {
    let policy = |data: &str| {
        configuration("mx", &format!("rcpt {{ {ONE_ADDRESS} }}; data {{ {data}; accept }}"), "")
    };
    let own = policy(r#"require author-is-user=#true message="not {author} of {author_domain}""#);
    let verdict = async |policy, who, from| send(policy, who, "anna@ours.example", from).await.0;
    assert_eq!(verdict(&own, "anna", "office@hosted.example").await, Verdict::Accept);
    let refusal = Verdict::Deny("not ben@ours.example of ours.example".to_owned());
    assert_eq!(verdict(&own, "anna", "ben@ours.example").await, refusal);
    for (who, from) in [
        ("anna", "anna@ours.example, ben@ours.example"),
        ("anna", "anna@ours.example\r\nFrom: anna@ours.example"),
        ("anna", "anna"),
        (INSIDE, "anna@ours.example"),
    ] {
        assert_ne!(verdict(&own, who, from).await, Verdict::Accept, "{from}");
    }
    let listed = policy(r#"deny authors="!*@ours.example""#);
    assert_eq!(verdict(&listed, INSIDE, "a@ours.example").await, Verdict::Accept);
    assert_ne!(verdict(&listed, INSIDE, "a@ours.example, b@x.example").await, Verdict::Accept);
}

#[tokio::test]
async fn rules_and_options_switch_signing() {
    let off = rcpt(r#"accept hosts="+inside" control="dkim off""#);
    assert_eq!(signing(&off, INSIDE).await, Signing::SwitchedOff);
    let on = rcpt(r#"accept hosts="+inside" domains="+local" control="dkim on""#);
    assert_eq!(signing(&on, INSIDE).await, Signing::SwitchedOn);
    let stages = format!("rcpt {{ {ONE_ADDRESS} }}");
    for (option, host, user) in [
        (
            r#"dkim_relay_domains "hosted.example""#,
            Signing::OtherRelayDomain,
            Signing::SendersDomain,
        ),
        (r#"dkim_domains "hosted.example""#, Signing::OtherDomain, Signing::OtherDomain),
        (r#"dkim_personalities "submit""#, Signing::OtherPersonality, Signing::OtherPersonality),
    ] {
        let policy = configuration("mx", &stages, option);
        assert_eq!((signing(&policy, INSIDE).await, signing(&policy, "anna").await), (host, user));
    }
}

#[tokio::test]
async fn mail_that_an_older_version_accepted_is_judged_by_its_origin() {
    let policy = configuration("smart", &format!("rcpt {{ {ONE_ADDRESS} }}"), "");
    for (client, server, user, expected) in [
        (INSIDE, "192.0.2.1", "", Signing::RelayHost),
        (OUTSIDE, "192.0.2.1", "", Signing::Stranger),
        (OUTSIDE, "192.0.2.1", "anna", Signing::UsersAddress(Ownership::Own)),
        ("127.0.0.1", "127.0.0.1", "", Signing::LocalProgram),
    ] {
        let envelope = Envelope {
            recipients: vec![Recipient { address: "a@ours.example".into(), ..<_>::default() }],
            origin: Origin {
                client: format!("{client}:4000"),
                server: format!("{server}:25"),
                authenticated: user.to_owned(),
                ..Origin::default()
            },
            ..Envelope::default()
        };
        let authors = Authors::of(b"From: anna@ours.example\r\n");
        assert_eq!(policy.signing_of_queued(&envelope, authors).await.1, expected, "{client}");
    }
}

#[tokio::test]
async fn summary_names_a_relay_host() {
    let lines = rcpt(ONE_ADDRESS).signing_summary().await;
    assert!(lines[0].starts_with("ACL \"local\": no mail is signed, because"), "{lines:?}");
    assert!(lines[1].ends_with("of relay hosts such as 198.51.100.1 is signed."), "{lines:?}");
}

#[tokio::test]
async fn summary_names_hosts_that_relay_by_certificate() {
    for (rules, expected) in [
        (r#"accept hosts="+inside" certificate="a.example""#, "such as 198.51.100.1 with a"),
        (r#"accept certificate="a.example""#, "with a certificate for a.example is signed."),
        (r#"accept hosts="+inside"; accept certificate="a.example""#, "198.51.100.1, or "),
        (r#"accept domains="+local" certificate="a.example""#, "no rule relays"),
        // A simulated stranger is in this network.
        (r#"accept hosts="203.0.113.0/24""#, "such as 203.0.113.1 is signed."),
    ] {
        let lines = rcpt(rules).signing_summary().await;
        assert!(lines[1].contains(expected), "{rules}: {lines:?}");
    }
}

#[tokio::test]
async fn only_approved_posts_and_local_programs_reach_the_members() {
    let public = format!("acl \"local\" {{ rcpt {{ {ONE_ADDRESS} }} }}");
    for (local, personality, kind, reaches) in [
        ("", "local", Some(SenderKind::ListPost), true),
        ("", "local", Some(SenderKind::RelayHost), true),
        ("", "local", Some(SenderKind::Notice), false),
        ("", "mx", Some(SenderKind::User), false),
        (&public, "local", Some(SenderKind::ListPost), true),
        (&public, "local", Some(SenderKind::Stranger), false),
        (&public, "local", None, false),
    ] {
        let policy = configuration("mx", "rcpt { deny }", local);
        let context = route::MessageContext { personality, kind, ..<_>::default() };
        let dns = permissive_context(Ipv4Addr::LOCALHOST.into()).dns;
        let to =
            route::route(policy.routes(), &*dns, &context, "club-outgoing@lists.example").await;
        assert_eq!(to[0].address == "anna@ours.example", reaches, "{personality} {kind:?}");
    }
}

#[tokio::test]
async fn rewriting_neither_locks_users_out_nor_helps_forgers() {
    let rewrite = r#"rewrite { address "anna@ours.example" to="Anna.Lee@hosted.example" }"#;
    let stages = format!("rcpt {{ {ONE_ADDRESS} }}; data {{ accept author-is-user=#true }}");
    let policy = configuration("mx", &stages, rewrite);
    let sent = send(&policy, "anna", "", "anna@ours.example").await;
    assert_eq!(sent, (Verdict::Accept, Signing::UsersAddress(Ownership::Own)));
    assert_ne!(send(&policy, "ben", "", "anna@ours.example").await.0, Verdict::Accept);
    let header = b"From: anna@ours.example\r\nTo: anna@ours.example\r\n";
    let (kept, done) = policy.rewrite_header(&<_>::default(), header, true).unwrap();
    assert_eq!(kept, b"From: anna@ours.example\r\nTo: Anna.Lee@hosted.example\r\n");
    assert_eq!(done.len(), 1);
}

#[tokio::test]
async fn rules_compare_the_envelope_sender_with_the_user() {
    let stages = format!("rcpt {{ {ONE_ADDRESS} }}; data {{ accept sender-is-user=#true }}");
    let policy = configuration("mx", &stages, "");
    for (who, sender, is_theirs) in [
        ("anna", "", true),
        ("anna", "office@hosted.example", true),
        ("eva@hosted.example", "eva+x@hosted.example", true),
        ("eva@hosted.example", "eva@ours.example", false),
        ("ben", "director@hosted.example", false),
        (INSIDE, "", false),
    ] {
        let verdict = send(&policy, who, sender, "x@y.example").await.0;
        assert_eq!(verdict == Verdict::Accept, is_theirs, "{who} {sender}");
    }
}
