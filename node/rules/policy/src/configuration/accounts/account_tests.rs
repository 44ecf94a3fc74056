//! Tests of what users choose on their pages, from the record to the reply and the route.

use std::sync::Arc;

use async_trait::async_trait;
use ppsw_base::SenderKind;
use ppsw_mail::message::{Authors, Parts};

use super::*;
use crate::{
    Check, Checks, Connection, Decision, Edit, Filter, FilterResult, Finding, POLICY, Service,
    Stage, Transaction, Verdict, accounts::MAILBOX_NOTICE, example,
};

const SITE: &str = r#"
    qualify_domain "a.example"
    user_pages "spam passwords"
    own_domains "a.example"
    domains "local" "a.example" { helpdesk "*.a.example" }
    personality "submit" name="mail.a.example" service="submission"
    personality "mx" name="mx.a.example"
    filters { clamd "virus" server="127.0.0.1:3310"; spamd "spam" server="127.0.0.1:783" }
    acl "mx" {
        rcpt { accept domains="+local" }
        data {
            require passes="spam virus"
            deny score-over=50
            warn score-over=30 hold="spam"
            warn score-over=1 spf="softfail" hold="doubtful"
            deny dmarc="reject"
            accept
        }
    }
    acl "submit" { rcpt { accept authenticated="*" } }
    routers {
        redirect "office" local-parts="office" to="anna@a.example" check-ancestor=#true
        forwarding "forwarding"
        manualroute "mailboxes" domains="a.example" route="{table:users/stores:{local_part}}" \
            local-part-suffix="+*" affix-optional=#true transport="smtp"
        fail "unknown" domains="+local" message="No such user"
        manualroute "outside" route="203.0.113.25" transport="smtp"
    }
    transports { smtp "smtp" }
"#;

fn site(records: &[(&str, &str)], tables: &[(&str, &str)]) -> Arc<Configuration> {
    let fixed = [(POLICY, SITE), ("users/stores", "anna 203.0.113.24\nben 203.0.113.24\n")];
    let fixed =
        fixed.iter().chain(tables).map(|(path, text)| ((*path).to_owned(), (*text).to_owned()));
    let record = |(user, value): &(&str, &str)| {
        (Account::of_record(user).table(), format!("{user}: {value}\n"))
    };
    let files = fixed.chain(records.iter().map(record));
    Configuration::from_files(&files.map(|(path, text)| (path, text.into_bytes())).collect())
        .unwrap()
}

async fn final_addresses(
    site: &Configuration,
    context: &MessageContext<'_>,
    to: &str,
) -> Vec<String> {
    let targets = route::route(site.routes(), &Permissive, context, to).await;
    targets.into_iter().map(|target| target.address).collect()
}

#[tokio::test]
async fn mail_follows_the_forwarding_of_users_who_exist() {
    let records = [
        ("anna", "forward=anna@home.example,no"),
        ("ben", "forward=anna@a.example,yes"),
        ("gone", "forward=gone@home.example,no"),
    ];
    let (site, context) = (site(&records, &[]), MessageContext::default());
    for (to, expected) in [
        ("Anna+shop@a.example", &["anna@home.example"][..]),
        ("office@a.example", &["anna@home.example"]),
        ("ben@a.example", &["ben@a.example", "anna@home.example"]),
        ("gone@a.example", &["gone@a.example"]),
        ("anna@b.example", &["anna@b.example"]),
    ] {
        assert_eq!(final_addresses(&site, &context, to).await, expected, "{to}");
    }
    let notice = MessageContext { personality: MAILBOX_NOTICE, ..context };
    assert_eq!(final_addresses(&site, &notice, "anna@a.example").await, ["anna@home.example"]);
    let notice = MessageContext { kind: Some(SenderKind::Notice), ..notice };
    assert_eq!(final_addresses(&site, &notice, "anna@a.example").await, ["anna@a.example"]);
    let mailboxes =
        route::route_to_mailboxes(site.routes(), &Permissive, &context, "ben@a.example").await;
    assert_eq!(mailboxes.len(), 1, "a forwarding does not let anna send as ben");
    let anna = site.account("anna").unwrap();
    assert!(
        site.leads_to("ben@a.example", &anna).await
            && site.leads_to("office@a.example", &anna).await
    );
    assert!(!site.leads_to("carl@home.example", &anna).await);
    assert_eq!(site.account("gone"), None);
}

#[tokio::test]
async fn mail_stays_in_the_mailbox_if_a_forwarding_has_become_a_loop() {
    let site = site(
        &[("anna", "forward=office@a.example,no"), ("ben", "forward=office@a.example,no")],
        &[],
    );
    for to in ["anna@a.example", "office@a.example", "ben@a.example"] {
        let found = final_addresses(&site, &MessageContext::default(), to).await;
        assert_eq!(found, ["anna@a.example"], "{to}");
    }
}

/// The facts about a message. The spam filter marks it above five points.
#[derive(Clone, Copy, Debug)]
struct Message {
    sender: &'static str,
    author: &'static str,
    points: i32,
    dmarc: &'static [&'static str],
    spf: &'static [&'static str],
    has_virus: bool,
    hints_at_virus: bool,
}

const PLAIN: Message = Message {
    sender: "s@x.example",
    author: "s@x.example",
    points: 0,
    dmarc: &["none"],
    spf: &["none"],
    has_virus: false,
    hints_at_virus: false,
};

#[async_trait]
impl Checks for Message {
    async fn finding(&self, check: Check) -> Finding {
        Finding {
            result_keywords: if check == Check::Dmarc { self.dmarc } else { self.spf },
            why: String::new(),
        }
    }

    fn fields(&self, _: &str) -> Vec<String> {
        Vec::new()
    }

    fn parts(&self) -> &Parts {
        static NONE: Parts =
            Parts { list: Vec::new(), containers: Vec::new(), fault: None, excerpts: None };
        &NONE
    }

    async fn filter_result(&self, filter: &Arc<Filter>, _: &[Edit]) -> FilterResult {
        if filter.name == "virus" {
            let verdict =
                if self.has_virus { Verdict::Deny("virus".into()) } else { Verdict::Accept };
            return FilterResult {
                verdict,
                found_malware: self.has_virus,
                ..FilterResult::default()
            };
        }
        if filter.name == "trap" {
            let edits = vec![Edit::RemoveRecipient("anna@a.example".to_owned())];
            return FilterResult { edits, ..FilterResult::default() };
        }
        let mark = Edit::AddField { name: "X-Spam".into(), value: "Yes".into() };
        FilterResult {
            score: Some(self.points * 100),
            found_spam: self.points > 5,
            hints_at_virus: self.hints_at_virus,
            edits: Vec::from_iter((self.points > 5).then_some(mark)),
            ..FilterResult::default()
        }
    }
}

fn connection(service: Service) -> Connection {
    Connection::new("198.51.100.7:9".parse().unwrap(), "192.0.2.1:25".parse().unwrap(), service)
}

/// Says in a word what becomes of a message for anna.
async fn fate(site: &Configuration, mut connection: Connection, message: Message) -> &'static str {
    let (sender, context) = (message.sender.to_owned(), example::eval_context(0));
    let recipient = Some("anna@a.example".to_owned());
    let mut transaction = Transaction { sender, recipient, ..Transaction::default() };
    let decision = site.check(Stage::Rcpt, &mut connection, &transaction, &context).await;
    if decision.verdict != Verdict::Accept {
        return "refused at once";
    }
    transaction.settings = decision.recipient_settings;
    transaction.authors = Authors::of(format!("From: {}\r\n", message.author).as_bytes());
    transaction.content_checks = Some(Arc::new(message));
    let Decision { verdict, edits, .. } =
        site.check(Stage::Data, &mut connection, &transaction, &context).await;
    match edits.iter().rev().find(|edit| matches!(edit, Edit::Hold { .. })) {
        _ if verdict != Verdict::Accept => "refused",
        Some(Edit::Hold { is_spam: true, .. }) => "held as spam",
        Some(_) => "held",
        None => ["delivered", "marked"][edits.len()],
    }
}

#[tokio::test]
async fn filter_removes_no_recipient_if_the_client_might_be_exempt() {
    let policy = r#"
        personality "mx" name="mx.a.example"
        filters { milter "trap" server="127.0.0.1:8891" }
        acl "mx" {
            rcpt { accept domains="a.example" }
            data { accept hosts="*.partner.example"; require passes="trap"; accept }
        }
    "#;
    let site = site(&[], &[(POLICY, policy)]);
    for (is_name_unavailable, expected) in [(false, "marked"), (true, "refused")] {
        let mut connection = connection(Service::Smtp);
        connection.is_name_unavailable = is_name_unavailable;
        assert_eq!(fate(&site, connection, PLAIN).await, expected);
    }
}

#[tokio::test]
async fn thresholds_are_the_users_own() {
    for (record, points, expected) in [
        ("tag-sender=no", 6, "marked"),
        ("tag-sender=no", 31, "held as spam"),
        ("junk=3", 4, "marked"),
        ("junk=3", 6, "marked"),
        ("junk=8", 8, "delivered"),
        ("hold=8 reject=10", 9, "held as spam"),
        ("hold=8 reject=10", 11, "refused"),
        ("reject=99", 51, "refused"),
    ] {
        let (site, message) = (site(&[("anna", record)], &[]), Message { points, ..PLAIN });
        assert_eq!(
            fate(&site, connection(Service::Smtp), message).await,
            expected,
            "{record} {points}"
        );
    }
    let doubtful = Message { points: 2, spf: &["softfail"], ..PLAIN };
    assert_eq!(fate(&site(&[], &[]), connection(Service::Smtp), doubtful).await, "held");
}

#[tokio::test]
async fn accepted_sender_skips_only_the_spam_score() {
    let site = site(&[("anna", "reject=10 accept=x.example refuse=bore@x.example")], &[]);
    let spam = Message { points: 99, ..PLAIN };
    for (message, expected) in [
        (spam, "delivered"),
        (
            Message { sender: "bounces@esp.example", dmarc: &["pass"], spf: &["fail"], ..spam },
            "delivered",
        ),
        (Message { has_virus: true, ..spam }, "refused"),
        (Message { hints_at_virus: true, ..spam }, "refused"),
        (Message { dmarc: &["fail", "reject"], points: 0, ..spam }, "refused"),
        (Message { dmarc: &["fail"], ..spam }, "refused"),
        (Message { spf: &["fail"], ..spam }, "refused"),
        (Message { author: "s@evil.example", dmarc: &["pass"], spf: &["fail"], ..spam }, "refused"),
        (Message { sender: "Bore@x.example", ..PLAIN }, "refused at once"),
        (Message { author: "bore@x.example", ..PLAIN }, "refused"),
    ] {
        assert_eq!(fate(&site, connection(Service::Smtp), message).await, expected, "{message:?}");
    }
    assert!(site.authenticates_senders("mx"));
}

fn password_record(needs_entry: &str) -> String {
    format!("password={},printer,1,2,{needs_entry},anna@a.example", secret_hash(b"secret"))
}

#[tokio::test]
async fn application_password_has_its_own_limits() {
    let site = site(&[("anna", &password_record("no"))], &[]);
    assert_eq!(site.application_password("anna", b"wrong").await, None);
    assert_eq!(site.application_password("anna@b.example", b"secret").await, None);
    let application = site.application_password("Anna@a.example", b"secret").await.map(Arc::new);
    assert!(application.is_some());
    let authenticated = Some("anna".to_owned());
    let mut printer = Connection {
        application_password: application,
        authenticated,
        ..connection(Service::Submission)
    };
    let own = Message { sender: "anna@a.example", author: "anna+scan@a.example", ..PLAIN };
    for (message, expected) in [
        (own, "delivered"),
        (Message { sender: "ben@a.example", ..own }, "refused at once"),
        (Message { author: "ben@a.example", ..own }, "refused"),
        (Message { author: "anna@a.example\r\nFrom: ben@a.example", ..own }, "refused"),
    ] {
        assert_eq!(fate(&site, printer.clone(), message).await, expected, "{message:?}");
    }
    let (context, mut verdicts) = (example::eval_context(0), Vec::new());
    let transaction =
        Transaction { recipient: Some("x@y.example".into()), ..Transaction::default() };
    for _ in 0..3 {
        verdicts.push(
            site.check(Stage::Rcpt, &mut printer, &transaction, &context).await.verdict.name(),
        );
    }
    assert_eq!(verdicts, ["accept", "accept", "defer"]);
}

#[tokio::test]
async fn application_password_ends_with_its_user() {
    for (user, needs_entry, passwd, works) in [
        ("anna", "no", "", true),
        ("anna", "no", "anna *\n", true),
        ("anna", "no", "anna !\n", false),
        ("anna", "yes", "anna $6$x\n", true),
        ("anna", "yes", "anna *\n", false),
        ("anna", "yes", "", false),
        ("gone", "no", "", false),
    ] {
        let site = site(&[(user, &password_record(needs_entry))], &[("users/passwd", passwd)]);
        let found = site.application_password(user, b"secret").await;
        assert_eq!(found.is_some(), works, "{user} {needs_entry} {passwd}");
    }
}

#[test]
fn choice_about_bounces_replaces_that_of_the_administrator() {
    let settings = ("users/settings", "anna tag-sender=yes\ncarl tag-sender=yes\n");
    let site = site(&[("anna", "tag-sender=no"), ("ben", "tag-sender=yes")], &[settings]);
    assert_eq!(["anna", "ben", "carl"].map(|user| site.tags(user)), [false, true, true]);
}

#[tokio::test]
async fn created_domains_count_only_within_the_pattern() {
    let tables = [("domains/lab.a.example/origin", ""), ("domains/x.example/origin", "")];
    let site = site(&[], &tables);
    for (domain, is_local) in
        [("Lab.a.example", true), ("new.a.example", false), ("x.example", false)]
    {
        let (address, context) = (format!("nobody@{domain}"), MessageContext::default());
        let verified = route::verify(site.routes(), &Permissive, &context, &address).await;
        assert_eq!(matches!(verified, Verified::No(_)), is_local, "{domain}");
        assert_eq!(site.is_creatable(domain), domain.starts_with("new"), "{domain}");
    }
}
