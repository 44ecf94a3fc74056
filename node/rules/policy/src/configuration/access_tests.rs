//! Tests of `check` rules, whose expected replies are those of Postfix.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use async_trait::async_trait;
use ppsw_base::SenderKind;

use super::{Configuration, EvaluationContext};
use crate::{
    Answer, CalloutRequest, Callouts, Connection, Edit, PolicyService, Service, ServiceAnswer,
    Stage, Transaction, Verdict, configuration::check::review::faults_of, dns::FixedDns, example,
    files::POLICY,
};

const LISTS: &str = r#"
    recipient_delimiter "+"
    acl "internal" { check recipient-access="internal"; check action="reject"; }
    acl "undecided" { deny local-parts="secret"; }
    acl "loop" { check sender-access="senders"; }
    acl "clients" { check client-access="clients"; accept; }
    acl "senders" {
        check helo-access="patterns/helo"
        check sender-access="senders"
        check action="reject_non_fqdn_sender, reject_unknown_sender_domain"
        accept
    }
    acl "recipients" { check recipient-access="recipients"; accept; }
    acl "local" {
        rcpt {
            require acl="clients"
            require acl="senders"
            require acl="recipients"
            accept deferral-pending=#true
            deny local-parts="nobody" code="550 5.1.1"
            accept
        }
    }"#;

const TABLES: [(&str, &str); 5] = [
    ("tables/internal", "ours.example OK\n"),
    ("tables/clients", "10.9.9.9 OK\n10.9.9 REJECT\n10.1.0.0/16 internal\n10.2 undecided\n"),
    ("patterns/helo", "/^(.*)\\.dyn\\.example$/ 450 4.7.0 Not from $1\n"),
    (
        "tables/senders",
        "spam.example REJECT 5.7.9 No\nfriend@spam.example OK\nmaybe@spam.example DUNNO\n\
         news@ DEFER\ngrey@ DEFER_IF_PERMIT Later\nsoft@ DEFER_IF_REJECT\nbye@ 521 Bye\n\
         pest@ DISCARD\nloop@ loop\nodd@ no_such_class\n<> 550 No bounces\n",
    ),
    ("tables/recipients", "closed@ours.example 550 5.2.1 Closed\n"),
];

fn files(policy: &str, tables: &[(&str, &str)]) -> BTreeMap<String, Vec<u8>> {
    let all = tables.iter().copied().chain([(POLICY, policy)]);
    all.map(|(path, text)| (path.to_owned(), text.into())).collect()
}

fn load(policy: &str, tables: &[(&str, &str)]) -> Arc<Configuration> {
    Configuration::from_files(&files(policy, tables)).unwrap()
}

fn with_rules(rules: &str) -> String {
    format!("acl \"local\" {{ rcpt {{ {rules}; }} }}")
}

fn world() -> EvaluationContext {
    let dns = FixedDns::default()
        .with_mx("good.example", 10, "mx.good.example")
        .with_address("mx.good.example", "10.7.0.1".parse().unwrap())
        .with_mx("null.example", 0, "")
        .with_pointer("10.0.0.2".parse().unwrap(), "forged.example")
        .with_address("2.0.0.10.bl.example", "127.0.0.3".parse().unwrap())
        .with_address("forged.example.bl.example", "127.0.0.2".parse().unwrap())
        .broken("broken.example");
    EvaluationContext { dns: Arc::new(dns), ..example::eval_context(0) }
}

fn connection(client: &str, helo: &str) -> Connection {
    let (client, server) = (format!("{client}:4000").parse(), "127.0.0.1:25".parse());
    let connection = Connection::new(client.unwrap(), server.unwrap(), Service::Smtp);
    Connection { helo: Some(helo.to_owned()), ..connection }
}

/// Returns the reply to a recipient, in which acceptance is `250`.
async fn reply(
    configuration: &Configuration,
    connection: &mut Connection,
    (sender, recipient): (&str, &str),
    world: &EvaluationContext,
) -> String {
    let (sender, recipient) = (sender.to_owned(), Some(recipient.to_owned()));
    let transaction = Transaction { sender, recipient, ..Transaction::default() };
    let decision = configuration.check(Stage::Rcpt, connection, &transaction, world).await;
    let (code, text) = match decision.verdict {
        Verdict::Accept => return "250".to_owned(),
        Verdict::Discard => return "discard".to_owned(),
        Verdict::Drop(_) => return "drop".to_owned(),
        Verdict::Deny(text) => (550, text),
        Verdict::Defer(text) => (451, text),
    };
    let status = decision.codes.enhanced.map(|status| format!("{status:?}")).unwrap_or_default();
    format!("{} {status} {text}", decision.codes.reply.unwrap_or(code))
}

/// Checks lines of the form `CLIENT HELO SENDER RECIPIENT => BEGINNING OF THE REPLY`.
async fn expect(configuration: &Configuration, cases: &str) {
    for case in cases.trim().lines() {
        let (session, expected) = case.split_once(" => ").unwrap();
        let words: Vec<&str> = session.split_whitespace().collect();
        let mut connection = connection(words[0], words[1]);
        connection.authenticated = words.get(4).map(|user| (*user).to_owned());
        let envelope = (words[2].trim_matches(['<', '>']), words[3]);
        let found = reply(configuration, &mut connection, envelope, &world()).await;
        assert!(found.starts_with(expected), "{case}: {found}");
    }
}

#[tokio::test]
async fn restriction_lists_decide_as_in_postfix() {
    let cases = "
        10.0.0.1 h a@good.example b@ours.example => 250
        10.9.9.1 h a@good.example b@ours.example => 554 5.7.1 <unknown[10.9.9.1]>: Client host
        10.9.9.9 h a@good.example b@ours.example => 250
        10.9.9.9 h a@sub.spam.example b@ours.example => 554 5.7.9 <a@sub.spam.example>: Sender
        10.1.0.1 h a@good.example b@ours.example => 250
        10.1.0.1 h a@good.example b@other.example => 554 5.7.1
        10.1.0.1 h a@good.example b%other.example@ours.example => 554 5.7.1
        10.2.0.1 h a@good.example b@other.example => 250
        10.2.0.1 h a@good.example secret@other.example => 550
        10.0.0.1 pc.dyn.example a@good.example b@ours.example => 450 4.7.0 <pc.dyn.example>: Helo command rejected: Not from pc
        10.0.0.1 h friend+x@spam.example b@ours.example => 250
        10.0.0.1 h friend@spam.example closed@ours.example => 550 5.2.1
        10.0.0.1 h maybe@spam.example b@ours.example => 450 4.1.8
        10.0.0.1 h news@good.example b@ours.example => 450 4.7.1
        10.0.0.1 h <> b@ours.example => 550 5.7.1
        10.0.0.1 h grey@good.example nobody@ours.example => 450 4.7.1 <grey@good.example>: Sender address rejected: Later
        10.0.0.1 h grey@good.example closed@ours.example => 550 5.2.1
        10.0.0.1 h soft@good.example b@ours.example => 250
        10.0.0.1 h soft@null.example b@ours.example => 450 4.7.1
        10.0.0.1 h soft@good.example closed@ours.example => 550 5.2.1
        10.0.0.1 h bye@good.example b@ours.example => drop
        10.0.0.1 h pest@good.example closed@ours.example => discard
        10.0.0.1 h loop@good.example b@ours.example => 451 4.3.5
        10.0.0.1 h odd@good.example b@ours.example => 451 4.3.5
        10.0.0.1 h a@host b@ours.example => 504 5.5.2
        10.0.0.1 h a@null.example b@ours.example => 550 5.7.27
        10.0.0.1 h a@mx.good.example b@ours.example => 250
        10.0.0.1 h a@broken.example b@ours.example => 450 4.1.8
        10.0.0.1 h a@broken.example closed@ours.example => 550 5.2.1";
    expect(&load(LISTS, &TABLES), cases).await;
}

#[tokio::test]
async fn single_checks_decide_as_in_postfix() {
    let owners = "a@x ann, Bob\n@y carl\n";
    let tables =
        [("tables/owners", owners), ("tables/t", "10.7 REJECT\nforged.example 450 F\nann DEFER\n")];
    for (rule, cases) in [
        (
            r#"sender-logins="owners""#,
            "10.0.0.1 h a@x b@z bob => 250
             10.0.0.1 h a@x b@z carl => 553 5.7.1
             10.0.0.1 h c@x b@z carl => 553 5.7.1
             10.0.0.1 h <> b@z carl => 250
             10.0.0.1 h c@y b@z => 553 5.7.1
             10.0.0.1 h c@x b@z => 250",
        ),
        (r#"sender-logins="owners" mismatch="known""#, "10.0.0.1 h c@x b@z carl => 250"),
        (r#"sender-logins="owners" mismatch="authenticated""#, "10.0.0.1 h a@x b@z => 250"),
        (r#"login-access="t""#, "10.0.0.1 h a@x b@z ann => 450\n10.0.0.1 h a@x b@z => 250"),
        (r#"sender-mx-access="t""#, "10.0.0.1 h a@good.example b@z => 554"),
        (
            r#"recipient-mx-access="t""#,
            "10.0.0.1 h a@x b@good.example => 554 5.7.1 <b@good.example>: Recipient
             10.0.0.1 h a@good.example b@z => 250",
        ),
        (
            r#"action="reject_rbl_client bl.example=127.0.[0..9].[3;5], defer""#,
            "10.0.0.2 h a@x b@z => 554 5.7.1\n10.0.0.1 h a@x b@z => 450",
        ),
        (r#"action="reject_rbl_client bl.example=127.0.0.2""#, "10.0.0.2 h a@x b@z => 250"),
        (r#"action="reject_rhsbl_client bl.example""#, "10.0.0.2 h a@x b@z => 250"),
        (r#"action="reject_rhsbl_reverse_client bl.example""#, "10.0.0.2 h a@x b@z => 554"),
        (r#"action="reject_rhsbl_sender bl.example""#, "10.0.0.1 h a@forged.example b@z => 554"),
        (
            r#"dnslists="bl.example=127.0.0.[1..2]/{reverse_name}" action="reject""#,
            "10.0.0.2 h a@x b@z => 554\n10.0.0.1 h a@x b@z => 250",
        ),
        (r#"reverse-client-access="t""#, "10.0.0.2 h a@x b@z => 450\n10.0.0.1 h a@x b@z => 250"),
        (r#"action="reject_unknown_client_hostname""#, "10.0.0.2 h a@x b@z => 450 4.7.25"),
        (
            r#"action="reject_unknown_reverse_client_hostname" code=550"#,
            "10.0.0.2 h a@x b@z => 250\n10.0.0.1 h a@x b@z => 550 5.7.1",
        ),
        (
            r#"action="reject_invalid_helo_hostname reject_non_fqdn_helo_hostname""#,
            "10.0.0.1 a..b a@x b@z => 501 5.5.2
             10.0.0.1 10.0.0.1 a@x b@z => 504 5.5.2
             10.0.0.1 [10.0.0.1] a@x b@z => 250",
        ),
        (r#"action="reject" warn-only=#true"#, "10.0.0.1 h a@x b@z => 250"),
        (r#"action="reject" message="No {sender}""#, "10.0.0.1 h a@x b@z => 554 5.7.1 No a@x"),
        (
            r#"action="reject" { matches "{helo}" "^i"; }"#,
            "10.0.0.1 h a@x b@z => 250\n10.0.0.1 i a@x b@z => 554",
        ),
    ] {
        expect(&load(&with_rules(&format!("check {rule}; accept")), &tables), cases).await;
    }
}

/// A policy service that answers with the local part of the recipient.
#[derive(Default)]
struct Echo(Mutex<Vec<String>>);

#[async_trait]
impl Callouts for Echo {
    async fn ask(&self, _: CalloutRequest<'_>) -> Answer {
        Answer::Yes
    }

    async fn ask_service(&self, _: &PolicyService, request: &str) -> ServiceAnswer {
        self.0.lock().unwrap().push(request.to_owned());
        let recipient = request.lines().find_map(|line| line.strip_prefix("recipient=")).unwrap();
        match recipient.trim_end_matches("@z") {
            "down" => ServiceAnswer::Failed("no answer in time".to_owned()),
            action => ServiceAnswer::Action(action.to_owned()),
        }
    }
}

#[tokio::test]
async fn policy_services_give_the_same_actions() {
    let rules = r#"check policy-service="/run/p" default-action="450 Down" context="c"; deny"#;
    let (configuration, echo) = (load(&with_rules(rules), &[]), Arc::new(Echo::default()));
    let world = EvaluationContext { callouts: Arc::clone(&echo) as _, ..world() };
    let mut connection = connection("10.0.0.2", "h\nsasl_username=root");
    for (to, expected) in
        [("ok@z", "250"), ("hold@z", "550"), ("down@z", "450"), ("nonsense@z", "451 4.3.5")]
    {
        let found = reply(&configuration, &mut connection, ("a@x", to), &world).await;
        assert!(found.starts_with(expected), "{to}: {found}");
    }
    let data = configuration.check(Stage::Data, &mut connection, &<_>::default(), &world).await;
    assert!(matches!(data.edits[..], [Edit::Hold { .. }]), "{data:?}");
    // The service is not asked whom the policy trusts.
    let kind = configuration.sender_kind(&mut connection, "a@x", "ok@z", &world).await;
    assert_eq!(kind, SenderKind::Stranger);
    let requests = echo.0.lock().unwrap();
    let instance = requests[3].lines().find(|line| line.starts_with("instance=")).unwrap();
    let expected = "request=smtpd_access_policy protocol_state=RCPT client_name=unknown \
                    reverse_client_name=forged.example helo_name=h?sasl_username=root \
                    sasl_username= sender=a@x policy_context=c";
    for line in expected.split(' ').chain([instance]) {
        assert!(requests[0].lines().any(|sent| sent == line), "{line}: {}", requests[0]);
    }
    assert!(requests.len() == 4 && requests[0].ends_with("\n\n"), "{requests:?}");
}

#[tokio::test]
async fn verdicts_survive_calls_of_subroutines() {
    let subroutines = r#"
        acl "inner" { discard senders="noisy@x"; drop senders="rude@x"; accept; }
        acl "outer" { accept acl="inner"; }"#;
    for (rules, for_rude) in [
        (r#"accept acl="outer""#, "drop"),
        (r#"accept acl="inner""#, "drop"),
        (r#"require acl="inner"; accept"#, "drop"),
        (r#"deny acl="!inner"; accept"#, "drop"),
        (r#"warn acl="inner"; accept"#, "250"),
        (r#"accept { any { acl "inner"; hosts "*" } }"#, "250"),
    ] {
        let configuration = load(&(with_rules(rules) + subroutines), &[]);
        let cases = format!(
            "10.0.0.1 h noisy@x b@y => discard
             10.0.0.1 h rude@x b@y => {for_rude}
             10.0.0.1 h a@x b@y => 250"
        );
        expect(&configuration, &cases).await;
    }
}

#[tokio::test]
async fn discard_before_mail_applies_to_the_messages_of_the_connection() {
    for rules in [r#"discard hosts="10.0.0.1"; accept"#, r#"require acl="noisy"; accept"#] {
        let policy = format!(
            r#"acl "noisy" {{ discard hosts="10.0.0.1"; accept; }}
            acl "local" {{ connect {{ {rules}; }}; rcpt {{ accept; }} }}"#
        );
        let configuration = load(&policy, &[]);
        for (client, expected) in [("10.0.0.1", "discard"), ("10.0.0.2", "250")] {
            let mut connection = connection(client, "h");
            configuration
                .check(Stage::Connect, &mut connection, &Transaction::default(), &world())
                .await;
            connection.forget_message();
            let found = reply(&configuration, &mut connection, ("a@x", "b@y"), &world()).await;
            assert_eq!(found, expected, "{rules}");
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn claims_of_strangers_are_open_relays() {
    for (rule, path, entries, is_open) in [
        ("sender-access", "tables/t", "friend@a.example OK", true),
        ("sender-access", "tables/t", "a.example everywhere", true),
        ("sender-access", "tables/t", "a.example REJECT", false),
        ("sender-access", "patterns/t", r"/^(app|cron)@a\.example$/ OK", true),
        ("helo-access", "tables/t", "pc.a.example OK", true),
        ("recipient-access", "tables/t", "postmaster@ OK", true),
        ("recipient-access", "tables/t", "partner.example OK", false),
        ("recipient-access", "patterns/t", r"/partner\.example/ OK", true),
        ("recipient-access", "patterns/t", r"/@partner\.example/ OK", true),
        ("recipient-access", "patterns/t", r"/^postmaster@.*$/ OK", true),
        ("recipient-access", "patterns/t", r"/@partner\.example$/ OK", false),
        ("client-access", "tables/t", "unknown OK", true),
        ("client-access", "tables/t", "10.0.0.0/8 OK", false),
    ] {
        let check = format!("check {rule}={:?}", path.trim_start_matches("tables/"));
        for (rules, expected) in [
            (check.clone(), is_open),
            (format!("require domains=\"ours.example\"; {check}"), false),
        ] {
            let policy = with_rules(&rules) + "\nacl \"everywhere\" { accept; }";
            let open = load(&policy, &[(path, entries)]).open_relays().await;
            assert_eq!(!open.is_empty(), expected, "{rules} with {entries}");
        }
    }
}

#[tokio::test]
async fn only_clients_that_a_table_admits_are_relay_hosts() {
    let policy = with_rules(r#"check client-access="clients"; check sender-access="senders""#);
    let tables = [("tables/clients", "198.51.100 OK"), ("tables/senders", "app@x OK")];
    let configuration = load(&policy, &tables);
    for (client, sender, expected) in [
        ("198.51.100.7", "a@x", SenderKind::RelayHost),
        ("198.51.101.7", "app@x", SenderKind::Stranger),
    ] {
        let mut connection = connection(client, "h");
        let kind = configuration.sender_kind(&mut connection, sender, "b@z", &world()).await;
        assert_eq!(kind, expected, "{client}");
    }
    let summary = configuration.signing_summary().await;
    assert!(summary[0].contains("relay hosts such as 198.51.100.1"), "{summary:?}");
}

#[tokio::test]
async fn mistakes_are_reported() {
    let policy = r#"acl "class" { deny; }
        acl "local" {
            rcpt { check sender-access="t"; deny lookup="{table:t:{sender}}"; }
            data { check header-checks="patterns/h"; accept; }
        }"#;
    let access =
        "a@ REJCT\nb@ class\nc@ local\nd@ 550\ne@ BCC nobody\nf@ FILTER a:b\ng@ HOLD\nh@\n";
    let header = "/^A: (.*)/ REDIRECT $1\n/^B:/ 550 No\n/^C:/ REPLACE text\n";
    let files = files(policy, &[("tables/t", access), ("patterns/h", header)]);
    let faults = faults_of(&files);
    let places: Vec<String> = faults.iter().map(|at| format!("{}:{}", at.file, at.line)).collect();
    let expected = "tables/t:1 tables/t:3 tables/t:4 tables/t:5 tables/t:6 tables/t:8 \
                    patterns/h:2 patterns/h:3";
    assert_eq!(places.join(" "), expected, "{faults:#?}");
    let problems = Configuration::problems_of(&Configuration::from_files(&files)).await;
    assert!(problems.iter().any(|one| one.what.contains("contains actions")), "{problems:#?}");

    for (rule, expected) in [
        ("check", "needs one source"),
        (r#"deny action="OK""#, "only with the verb check"),
        (r#"check action="reject_non_fqdn_sendr""#, "unknown action"),
        (r#"check action="reject_rbl_client""#, "expected a DNS list"),
        (r#"warn control="client-rewriting" rules="x""#, "only in the mail stage"),
        (r#"warn control="client-rewriting" rules="x""#, "unknown rewrite block"),
        (r#"check action="local""#, "calls itself"),
        (r#"check policy-service="private/policy""#, "expected HOST:PORT"),
    ] {
        let errors = Configuration::from_files(&self::files(&with_rules(rule), &[])).unwrap_err();
        assert!(errors.iter().any(|error| error.to_string().contains(expected)), "{errors:?}");
    }
}
