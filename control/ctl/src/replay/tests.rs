//! Tests of replays, from the lines of logs to the report.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::*;

const RULES: &str = r#"qualify_domain "x.example"
acl "mx" {
    rcpt {
        accept hosts="10.0.0.0/8"
        accept authenticated="*"
        require verify="helo" message="Who are you"
        deny senders="*@spam.example" message="No spam here"
        discard senders="pest@home.example"
        deny dnslists="bl.example"
        defer greylist="5m"
        require verify="sender"
        accept domains="x.example lists.example" verify="recipient"
    }
    data {
        require header="From"
        accept senders="odd@home.example" hold="looks odd"
        accept
    }
}
routers {
    redirect "aliases" domains="x.example" to="{table:aliases:{local_part}}"
    fail "unknown" domains="x.example" message="No such user"
    manualroute "lists" domains="lists.example" route="{table:routes:{domain}}" transport="smtp"
    dnslookup "out" transport="smtp"
}
transports { smtp "smtp" }
"#;

/// Two interleaved messages, of which one is deferred at first, and a session with each kind of action.
const POSTFIX: &str = "\
Dec  6 10:00:00 mx postfix/smtpd[10]: connect from unknown[192.0.2.7]
Dec  6 10:00:00 mx postfix/smtpd[10]: 4A1B2C3D4E: client=unknown[192.0.2.7]
2026-12-06T10:00:00.1+01:00 mx postfix/submission/smtpd[11]: 4cX1yZ0123z5Ab: client=pc.example[2001:db8::7]:4711, sasl_method=PLAIN, sasl_username=anna
Dec  6 10:00:00 mx postfix/cleanup[12]: 4A1B2C3D4E: message-id=<1@home.example>
Dec  6 10:00:00 mx postfix/qmgr[2]: 4cX1yZ0123z5Ab: from=<anna@x.example>, size=900, nrcpt=1 (queue active)
Dec  6 10:00:00 mx postfix/qmgr[2]: 4A1B2C3D4E: from=<eve@home.example>, size=400, nrcpt=3 (queue active)
Dec  6 10:00:01 mx postfix/smtp[13]: 4A1B2C3D4E: to=<a@home.example>, orig_to=<team@x.example>, relay=mx.home.example[192.0.2.9]:25, delay=1, dsn=2.0.0, status=sent (250 ok)
Dec  6 10:00:01 mx postfix/smtp[14]: 4cX1yZ0123z5Ab: to=<\"b> c\"@far.example>, relay=none, delay=1, dsn=5.4.4, status=bounced (Host or domain name not found)
Dec  6 10:00:01 mx postfix/qmgr[2]: 4cX1yZ0123z5Ab: removed
Dec  6 10:00:01 mx postfix/smtp[13]: 4A1B2C3D4E: to=<b@home.example>, orig_to=<team@x.example>, relay=mx.home.example[192.0.2.9]:25, delay=1, dsn=2.0.0, status=sent (250 ok)
Dec  6 10:00:01 mx postfix/smtp[14]: 4A1B2C3D4E: to=<dev@lists.example>, relay=none, delay=1, dsn=4.4.1, status=deferred (connect to lists-host.example[192.0.2.8]:2525: Connection refused)
Dec  6 10:09:01 mx postfix/error[15]: 4A1B2C3D4E: to=<dev@lists.example>, relay=none, delay=1, dsn=4.4.1, status=deferred (delivery temporarily suspended: lost connection)
Dec  6 10:20:01 mx postfix/qmgr[2]: 4A1B2C3D4E: removed
Dec  6 10:21:00 mx postfix/smtpd[10]: NOQUEUE: reject: RCPT from unknown[192.0.2.7]: 554 5.7.1 <a@spam.example>: Sender address rejected: No spam here; from=<a@spam.example> to=<anna@x.example> proto=ESMTP helo=<[192.0.2.7]>
Dec  6 10:21:00 mx postfix/smtpd[10]: NOQUEUE: reject: RCPT from unknown[192.0.2.7]: 550 5.1.1 <nobody@x.example>: Recipient address rejected: User unknown in virtual alias table; from=<> to=<nobody@x.example> proto=ESMTP helo=<[192.0.2.7]>
Dec  6 10:21:00 mx postfix/smtpd[10]: NOQUEUE: reject: RCPT from unknown[192.0.2.7]: 450 4.1.8 <a@gone.example>: Sender address rejected: Domain not found; from=<a@gone.example> to=<anna@x.example> proto=ESMTP helo=<[192.0.2.7]>
Dec  6 10:21:00 mx postfix/smtpd[10]: NOQUEUE: reject: RCPT from unknown[192.0.2.7]: 554 5.7.1 Service unavailable; Client host [192.0.2.7] blocked using bl.example; from=<> to=<anna@x.example> proto=ESMTP helo=<[192.0.2.7]>
Dec  6 10:21:00 mx postfix/smtpd[10]: NOQUEUE: reject: RCPT from unknown[192.0.2.7]: 450 4.2.0 <anna@x.example>: Recipient address rejected: Greylisted; from=<> to=<anna@x.example> proto=ESMTP helo=<[192.0.2.7]>
Dec  6 10:21:00 mx postfix/smtpd[10]: NOQUEUE: discard: RCPT from unknown[192.0.2.7]: <pest@home.example>: Sender address triggers DISCARD action; from=<pest@home.example> to=<anna@x.example> proto=ESMTP helo=<[192.0.2.7]>
Dec  6 10:21:00 mx postfix/smtpd[10]: 4A1B2C3D4E: client=unknown[192.0.2.7]
Dec  6 10:21:00 mx postfix/smtpd[10]: NOQUEUE: hold: RCPT from unknown[192.0.2.7]: <odd@home.example>: Sender address triggers HOLD action; from=<odd@home.example> to=<anna@x.example> proto=ESMTP helo=<[192.0.2.7]>
Dec  6 10:21:00 mx postfix/smtpd[10]: 4A1B2C3D4E: client=unknown[192.0.2.7]
Dec  6 10:21:00 mx postfix/smtpd[10]: 5A1B2C3D4E: client=unknown[192.0.2.7]
Dec  6 10:21:00 mx postfix/cleanup[12]: 5A1B2C3D4E: reject: header Subject: lottery from unknown[192.0.2.7]; from=<> to=<anna@x.example> proto=ESMTP helo=<x>: 5.7.1 spam
Dec  6 10:22:00 mx postfix/qmgr[2]: 6A1B2C3D4E: from=<>, size=2000, nrcpt=1 (queue active)
Dec  6 10:22:00 mx dovecot: imap-login: Disconnected
Dec  6 10:22:00 mx postfix/smtpd[10]: NOQUEUE: reject: RCPT from unknown[192.0.2.7]: 554 5.7.1 cut here
";

const EXIM: &str = r#"2026-12-06 10:00:00 Start queue run: pid=7
2026-12-06 10:00:00.123 +0100 [9] 1vN3kq-00000000001-02ab <= eve@home.example H=mx.home.example [192.0.2.9]:99 P=esmtps X=TLS1.3 S=400 T="for a@b \" c"
2026-12-06 10:00:01 1vN3kq-00000000001-02ab => a@home.example (anna@x.example) <team@x.example> R=dns T=smtp H=mx.home.example [192.0.2.9] C="250 ok"
2026-12-06 10:00:01 1vN3kq-00000000001-02ab ** b@home.example <team@x.example> R=dns T=smtp H=mx.home.example [192.0.2.9]: SMTP error: 550 <x@y>
2026-12-06 10:00:01 1vN3kq-00000000001-02ab == dev@lists.example R=lists T=smtp defer (-44) H=lists-host.example [192.0.2.8]:2525: SMTP error
Dec  6 10:00:02 mx exim[9]: 2026-12-06 10:00:02 1vN3kq-00000000001-02ab Completed
2026-12-06 10:00:03 H=([192.0.2.7]) [192.0.2.7] F=<a@spam.example> rejected RCPT <anna@x.example>: No spam here
2026-12-06 10:00:03 H=([192.0.2.7]) [192.0.2.7] F=<eve@home.example> rejected RCPT <nobody@x.example>: Unrouteable address
2026-12-06 10:00:03 H=([192.0.2.7]) [192.0.2.7] F=<a@gone.example> rejected RCPT <anna@x.example>: Sender verify failed
2026-12-06 10:00:03 H=([192.0.2.7]) [192.0.2.7] F=<pest@home.example> RCPT <anna@x.example>: discarded by RCPT ACL
2026-12-06 10:00:04 1vN3kq-000002-02 H=(x) [192.0.2.7] F=<> rejected after DATA: virus
"#;

/// Returns the policy, in whose files the first text of `mistake` is replaced by the second.
fn policy(mistake: (&str, &str)) -> Arc<Configuration> {
    let files = [
        ("policy.kdl", RULES),
        ("tables/addrparams", "192.0.2.1 name=mx.x.example acl=mx\n"),
        ("tables/aliases", "team: anna@x.example, b@home.example\nanna: a@home.example\n"),
        ("tables/routes", "lists.example lists-host.example:2525\n"),
    ];
    assert!(files.iter().any(|(_, text)| text.contains(mistake.0)), "{mistake:?}");
    let files = files
        .map(|(path, text)| (path.to_owned(), text.replacen(mistake.0, mistake.1, 1).into_bytes()));
    Configuration::from_files(&BTreeMap::from(files)).unwrap()
}

fn replayed(log: &str, mistake: (&str, &str)) -> Report {
    replayed_for(&[], log, mistake)
}

fn replayed_for(instances: &[String], log: &str, mistake: (&str, &str)) -> Report {
    let configuration = policy(mistake);
    let report =
        evaluate(&configuration, &Arc::default(), Report::new(&["log".into()], 3), |each| {
            let mut parser = Parser::new(Collector::new(None, each), instances);
            (1..).zip(log.lines()).for_each(|(number, line)| parser.line((0, number), Some(line)));
            Ok(parser.finish())
        });
    let report = report.unwrap();
    assert!(
        report.lines().starts_with(&format!("{} lines:", log.lines().count())),
        "{}",
        report.lines()
    );
    report
}

const NO_MISTAKE: (&str, &str) = ("", "");

/// Messages are compared only if their acceptance does not depend on their content.
const ANY_CONTENT: (&str, &str) = (r#"require header="From""#, "");

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn facts_that_a_log_lacks_cause_no_change() {
    let report = json!(replayed(POSTFIX, NO_MISTAKE).summary());
    assert_eq!((&report["changes"], &report["recipients"]), (&json!([]), &json!(11)), "{report:#}");
    let lines = json!({ "used": 22, "unrelated": 3, "incomplete": 1, "unreadable": 1, "first_unreadable": "log:27" });
    assert_eq!(report["lines"], lines);
    for fact in ["content", "dns_list", "history"] {
        assert!(report["not_compared"][fact].as_u64() > Some(0), "{fact}: {report:#}");
    }
    let report = json!(replayed(EXIM, NO_MISTAKE).summary());
    assert_eq!((&report["changes"], &report["recipients"]), (&json!([]), &json!(7)), "{report:#}");
    assert_eq!(report["lines"]["used"], 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn mistakes_are_found_with_their_causes() {
    for (mistake, kind, cause) in [
        (("*@spam.example", "*@spa.example"), "accepted", "No spam here"),
        (("x.example lists.example", "x.example"), "refused", "deny what no rule accepts"),
        (("b@home.example", "c@home.example"), "other_addresses", "policy.kdl:21: router aliases"),
        (("b@home.example", "b@home.example, c@home.example"), "other_addresses", "router aliases"),
        (("lists-host.example", "other.example"), "other_host", "other.example:2525"),
        ((":2525", ":25"), "other_host", "lists-host.example:25"),
        (("anna: a", "nobody: n@home.example\nanna: a"), "accepted", "refuses this any more"),
        (("discard senders", "warn senders"), "not_discarded", "policy.kdl:12: accept"),
        (("require verify=\"sender\"", "deny senders=\"eve@*\""), "refused", "policy.kdl:11: deny"),
        (("deny senders", "defer senders"), "other_refusal", "policy.kdl:7: defer"),
        (("\"odd@", "\"*@"), "held", "looks odd"),
        (
            ("routers {", "rewrite { address \"eve@*\" to=\"e@home.example\" }; routers {"),
            "other_sender",
            "rewriting",
        ),
    ] {
        for log in [POSTFIX, EXIM] {
            let report = json!(replayed(log, mistake).summary());
            let is_it = |change: &Value| {
                change["kind"] == kind && change["cause"].as_str().unwrap().contains(cause)
            };
            assert!(
                report["changes"].as_array().unwrap().iter().any(is_it),
                "{mistake:?}: {report:#}"
            );
        }
    }
    let text = replayed(POSTFIX, ("*@spam.example", "*@spa.example")).summary().to_string();
    let expected = "1 recipient would be accepted instead of refused\n  \
        cause: nothing refuses this any more: 554 5.7.1 <…>: Sender address rejected: No spam here\n  \
        log:14 [192.0.2.7]: <a@spam.example> to <anna@x.example>\n";
    assert!(text.starts_with(expected), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn mx_records_are_compared_on_request() {
    for (answer, changed, unchecked) in
        [(Some("mx.home.example"), 0, 0), (Some("mx.example"), 2, 0), (None, 0, 2)]
    {
        let mut report = replayed(EXIM, ANY_CONTENT);
        mx::compare(&mut report, async |_: &str| answer.map(|host| vec![host.to_owned()])).await;
        assert_eq!((report.changed(), report.mx_unchecked), (changed, unchecked));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn damaged_lines_are_counted() {
    let mut log = String::new();
    for line in POSTFIX.lines().chain(EXIM.lines()) {
        for cut in (0..line.len()).step_by(7) {
            log.extend([&line[..cut], "\n", &line[..cut], "ü\"<[", &line[cut..], "\n"]);
        }
    }
    assert!(replayed(&log, NO_MISTAKE).tally.unreadable > 0);
}

/// A local alias that leads to a remote address and to another local alias.
const FORWARDED: [(&str, &str); 10] = [
    ("smtpd", "AAAAA1: client=unknown[10.0.0.7]"),
    ("qmgr", "AAAAA1: from=<eve@home.example>, size=400, nrcpt=1 (queue active)"),
    ("local", "AAAAA1: to=<team@x.example>, relay=local, status=sent (forwarded as AAAAA2)"),
    ("qmgr", "AAAAA1: removed"),
    ("smtp", "AAAAA2: to=<b@home.example>, relay=mx.home.example[192.0.2.9]:25, status=sent (ok)"),
    ("smtp", "AAAAA3: to=<a@home.example>, relay=mx.home.example[192.0.2.9]:25, status=sent (ok)"),
    ("local", "AAAAA2: to=<anna@x.example>, relay=local, status=sent (forwarded as AAAAA3)"),
    ("qmgr", "AAAAA2: removed"),
    ("qmgr", "AAAAA3: removed"),
    ("local", "AAAAA4: to=<root@x.example>, relay=local, status=sent (delivered to mailbox)"),
];

fn syslog(daemon: &str, text: &str) -> String {
    format!("Dec  6 10:00:00 mx postfix/{daemon}[7]: {text}")
}

fn log_of(lines: &[(&str, &str)], form: fn(&str, &str) -> String) -> String {
    lines.iter().map(|(daemon, text)| form(daemon, text) + "\n").collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn local_aliases_are_followed_in_all_forms_of_the_log() {
    fn journal(daemon: &str, text: &Value) -> String {
        json!({ "SYSLOG_IDENTIFIER": format!("postfix/{daemon}"), "MESSAGE": text }).to_string()
    }
    let forms: [fn(&str, &str) -> String; 5] = [
        syslog,
        |daemon, text| format!("<22>1 - mx postfix/{daemon} 7 - - {text}"),
        |daemon, text| format!(r#"<22>1 - mx postfix/{daemon} 7 - [a b="c \] d"][e] {text}"#),
        |daemon, text| journal(daemon, &json!(text)),
        |daemon, text| journal(daemon, &json!(text.as_bytes())),
    ];
    for form in forms {
        let log = log_of(&FORWARDED, form);
        let report = json!(replayed(&log, ANY_CONTENT).summary());
        assert_eq!(report["changed"], 0, "{report:#}");
        assert_eq!(report["deliveries"], json!({ "compared": 2, "not_compared": 1 }), "{log}");
        for wrong in ["c@home.example", "a@home.example, c@home.example"] {
            assert_eq!(replayed(&log, ("a@home.example", wrong)).changed(), 1, "{wrong}");
        }
    }
    for end in 0..FORWARDED.len() {
        let log = log_of(&FORWARDED[..end], syslog) + "\n\n";
        assert_eq!(replayed(&log, NO_MISTAKE).changed(), 0, "{log}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn refused_recipient_is_no_part_of_a_held_message() {
    let client = "RCPT from unknown[192.0.2.7]";
    let hold = "<odd@home.example>: Sender address triggers HOLD action";
    let unknown = "550 5.1.1 <nobody@x.example>: Recipient address rejected: User unknown";
    let first = "from=<odd@home.example> to=<anna@x.example> proto=ESMTP helo=<[192.0.2.7]>";
    let second = first.replace("anna@", "nobody@");
    let lines = [
        format!("NOQUEUE: hold: {client}: {hold}; {first}"),
        "AAAAA1: client=unknown[192.0.2.7]".to_owned(),
        // The first recipient stays, although Postfix has refused its repetition.
        format!("AAAAA1: reject: {client}: 450 4.7.1 Greylisted; {first}"),
        format!("AAAAA1: hold: {client}: {hold}; {second}"),
        format!("AAAAA1: reject: {client}: {unknown}; {second}"),
    ];
    let log = String::from_iter(lines.map(|text| syslog("smtpd", &text) + "\n"));
    let report = json!(replayed(&log, ANY_CONTENT).summary());
    assert_eq!(report["changes"], json!([]), "{report:#}");
    assert_eq!(report["lines"]["incomplete"], 0, "{report:#}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn one_instance_can_be_selected() {
    let first = log_of(&FORWARDED, syslog);
    let log = first.replace("postfix/", "postfix-out/").replace("b@home", "c@home") + &first;
    let both = replayed(&log, NO_MISTAKE);
    assert_eq!(both.changed(), 1);
    assert!(both.summary().to_string().contains("instances postfix, postfix-out;"));
    for (name, changed) in [("postfix", 0), ("postfix-out", 1)] {
        let report = json!(replayed_for(&[name.to_owned()], &log, NO_MISTAKE).summary());
        assert_eq!(report["recipients"], 1);
        assert_eq!(report["changed"], changed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn lost_route_is_found_without_the_dns() {
    let mistake = (r#"require verify="helo""#, r#"accept domains="ours.example""#);
    let simulator = Simulator::new(policy(mistake), Arc::default());
    for (domain, relay, changed) in [
        ("ours.example", "store.ours.example[10.0.0.9]", 1),
        ("ours.example", "primary.ours.example[192.0.2.9]", 0),
        ("far.example", "192.0.2.9[192.0.2.9]", 1),
        ("far.example", "mx.far.example[10.0.0.9]", 0),
    ] {
        let sent = format!("AAAAA1: to=<a@{domain}>, relay={relay}:25, status=sent (ok)");
        let log = log_of(&[FORWARDED[0], FORWARDED[1], ("smtp", &sent)], syslog);
        let mut report = replayed(&log, ANY_CONTENT);
        mx::check_offline(&mut report, &simulator).await;
        assert_eq!(report.changed(), changed, "{relay}");
        assert_eq!(report.mx_unchecked, 1 - changed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn bounce_of_the_local_agent_is_no_delivery() {
    const SENT: &str = "dsn=2.0.0, status=sent (delivered to mailbox)";
    const UNKNOWN: &str = r#"dsn=5.1.1, status=bounced (unknown user: "ben")"#;
    const FULL: &str = "dsn=5.2.2, status=bounced (cannot update mailbox)";
    for (user, results, kind) in [
        ("ben", &[UNKNOWN][..], None),
        ("ben", &[SENT], Some("undeliverable")),
        ("ben", &[SENT, UNKNOWN], Some("undeliverable")),
        ("anna", &[UNKNOWN], Some("deliverable")),
        ("anna", &[FULL], None),
        ("anna", &[SENT], None),
    ] {
        let mut log = log_of(&FORWARDED[..2], syslog);
        for result in results {
            let text = format!("AAAAA1: to=<{user}@x.example>, relay=local, {result}\n");
            log += &syslog("local", &text);
        }
        let report = json!(replayed(&log, ANY_CONTENT).summary());
        assert_eq!(report["changes"][0]["kind"].as_str(), kind, "{log}{report:#}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn mail_for_the_blackhole_is_compared() {
    let log = "\
2026-12-06 10:00:00 1vN3kq-000002-02 <= eve@home.example H=pc.example [10.0.0.7] P=esmtp S=400
2026-12-06 10:00:00 1vN3kq-000002-02 => :blackhole: <anna@x.example> R=aliases
2026-12-06 10:00:00 1vN3kq-000002-02 Completed
";
    for (aliases, kind) in [
        ("anna: :blackhole:", None),
        ("anna: a@home.example", Some("not_discarded")),
        ("anna: hole@x.example, a@home.example\nhole: :blackhole:", Some("other_addresses")),
    ] {
        let report = json!(replayed(log, ("anna: a@home.example", aliases)).summary());
        assert_eq!(report["changes"][0]["kind"].as_str(), kind, "{aliases}: {report:#}");
    }
    let report = json!(replayed(log, ANY_CONTENT).summary());
    assert_eq!(report["deliveries"], json!({ "compared": 1, "not_compared": 0 }));
}
