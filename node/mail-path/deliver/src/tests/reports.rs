//! Every `NOTIFY` and `RET`, with every kind of sender and outcome. A seed chooses the route and the
//! content of each message.

use mail_parser::MessageParser;
use ppsw_base::{
    AuthResult, Authentication, Envelope, Provenance, Recipient, Ret, SenderKind, UnixMs,
};
use ppsw_policy::route::{Protocol, RouteResult, Target};
use ppsw_smtp_kit::scripted::{Script, Server};
use ppsw_spool::queue::Created;
use rand::{SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::{
    dialogue::destination,
    fake::{Setting, Table, deliver_to, id, target},
};

const SENDER: &str = "sender@x.example";
const BODY: &str = "words of the sender";
const LAST_FIELD: &str = "X-Last: end\r\n";

const NOTIFY: [&str; 9] = [
    "",
    "NEVER",
    "SUCCESS",
    "FAILURE",
    "DELAY",
    "SUCCESS,FAILURE",
    "success,delay",
    "FAILURE,DELAY",
    "SUCCESS,FAILURE,DELAY",
];

/// The kinds of sender, each with its result of SPF and whether it counts as forged.
const SENDERS: [(SenderKind, Option<AuthResult>, bool); 9] = [
    (SenderKind::User, None, false),
    (SenderKind::RelayHost, Some(AuthResult::Fail), false),
    (SenderKind::Stranger, Some(AuthResult::Pass), false),
    (SenderKind::Stranger, Some(AuthResult::None), false),
    (SenderKind::Stranger, None, false),
    (SenderKind::Stranger, Some(AuthResult::Fail), true),
    (SenderKind::Stranger, Some(AuthResult::SoftFail), true),
    (SenderKind::ListPost, None, true),
    (SenderKind::Notice, None, false),
];

/// `passed` is a delivery to a host that offers `DSN`.
const OUTCOMES: [&str; 5] = ["relayed", "passed", "refused", "unrouted", "delayed"];

/// The ways from the sender's address to the final ones.
const ROUTES: [&str; 5] = ["direct", "rewritten", "forward", "alias", "recorded"];

#[derive(Debug)]
struct Case {
    sender: (SenderKind, Option<AuthResult>, bool),
    notify: &'static str,
    ret: Option<Ret>,
    outcome: &'static str,
    route: &'static str,
    /// The lines of the header, and of the body.
    lines: (usize, usize),
}

impl Case {
    fn address(&self) -> String {
        format!("{}-{}@own.example", self.route, self.outcome)
    }

    fn envelope(&self, number: u64) -> Envelope {
        let (kind, spf, _) = self.sender;
        let authentication = spf.map(|spf| Authentication { spf, ..<_>::default() });
        let mut recipient =
            Recipient { address: self.address(), notify: self.notify.into(), ..<_>::default() };
        if self.route == "rewritten" {
            recipient.given = std::mem::replace(&mut recipient.address, member(self.outcome, 0));
        }
        Envelope {
            sender: if kind == SenderKind::Notice { String::new() } else { SENDER.into() },
            recipients: vec![recipient],
            ret: self.ret,
            envelope_id: format!("case{number}."),
            provenance: Some(Provenance { kind, authentication, ..<_>::default() }),
            ..Envelope::default()
        }
    }

    fn header(&self) -> String {
        "X-Filler: some sixty bytes of a field, as Exchange Online adds\r\n".repeat(self.lines.0)
            + LAST_FIELD
    }

    fn content(&self) -> String {
        format!("{}\r\n{}", self.header(), format!("{BODY}\r\n").repeat(self.lines.1))
    }

    fn asks(&self, word: &str) -> bool {
        let asks = self.notify.to_uppercase().contains(word)
            || self.notify.is_empty() && word != "SUCCESS";
        asks && self.sender.0 != SenderKind::Notice && (word == "FAILURE" || !self.sender.2)
    }

    /// Returns the action of the report that the sender must get.
    fn action(&self) -> Option<&'static str> {
        let (word, action) = match (self.outcome, self.route) {
            ("refused" | "unrouted", _) => ("FAILURE", "failed"),
            ("delayed", _) => ("DELAY", "delayed"),
            ("passed", "direct") => return None,
            (_, "alias" | "recorded") => ("SUCCESS", "expanded"),
            _ => ("SUCCESS", "relayed"),
        };
        self.asks(word).then_some(action)
    }

    fn has_members(&self) -> bool {
        matches!(self.route, "alias" | "recorded")
    }

    /// Returns the actions of all reports. An alias was expanded even if its members have failed.
    fn actions(&self) -> Vec<&'static str> {
        let has_failed = matches!(self.outcome, "refused" | "unrouted");
        let expanded =
            (has_failed && self.has_members() && self.asks("SUCCESS")).then_some("expanded");
        self.action().into_iter().chain(expanded).collect()
    }

    fn check_report(&self, report: &Created, action: &str) {
        let bytes = report.content().unwrap();
        let text = String::from_utf8(bytes.to_vec()).unwrap();
        assert!(!text.to_lowercase().contains("secret"), "{self:?}: {text}");
        assert!(text.split("\r\n").all(|line| line.len() < 999 && !line.contains('\n')));
        let message = MessageParser::default().parse(&bytes[..]).unwrap();
        let boundary = message.content_type().unwrap().attribute("boundary").unwrap();
        assert!(text.ends_with(&format!("\r\n--{boundary}--\r\n")));
        assert_eq!(message.root_part().children().count(), 3);
        assert!(message.parts().all(|part| !part.has_problems()));
        if action == "failed" {
            let status = if self.has_members() { "5.2.4" } else { "5.1.1" };
            assert!(text.contains(&format!("Status: {status}\r\n")), "{self:?}: {text}");
        }
        let status = format!("Final-Recipient: rfc822; {}\r\nAction: {action}\r\n", self.address());
        assert!(text.contains(&status), "{self:?}: {text}");
        assert_eq!(text.matches("Final-Recipient").count(), 1, "{self:?}");
        let has_body = action == "failed"
            && !self.sender.2
            && self.ret != Some(Ret::Headers)
            && self.content().len() <= 10 << 10;
        let (kind, returned) = match has_body {
            true => ("message/rfc822", self.content()),
            false => ("text/rfc822-headers", self.header()),
        };
        let part = format!(
            "{kind}\r\nContent-Transfer-Encoding: 7bit\r\n\r\n{returned}\r\n--{boundary}--"
        );
        assert!(text.contains(&part), "{self:?}");
        assert_eq!(text.contains(BODY), has_body, "{self:?}");
    }

    /// Checks that the next hop is asked for no report that we would not send.
    fn check_commands(&self, mail: &str, rcpt: &str) {
        if self.sender.0 == SenderKind::Notice {
            return;
        }
        let ret = if self.sender.2 { Some(Ret::Headers) } else { self.ret };
        let passed = mail.split(' ').find_map(|word| word.strip_prefix("RET="));
        assert_eq!(passed, ret.map(Ret::word), "{self:?}");
        let notify = rcpt.split(' ').find_map(|word| word.strip_prefix("NOTIFY="));
        let asks = |word| notify.map_or(word != "SUCCESS", |it| it.to_uppercase().contains(word));
        assert_eq!(asks("SUCCESS"), self.asks("SUCCESS") && self.route == "direct", "{self:?}");
        assert_eq!(asks("FAILURE"), self.asks("FAILURE"), "{self:?}");
        assert_eq!(asks("DELAY"), self.asks("DELAY"), "{self:?}");
        let original = rcpt.split(' ').find_map(|word| word.strip_prefix("ORCPT=rfc822;"));
        assert_eq!(original, (self.route != "direct").then_some(&*self.address()), "{self:?}");
    }
}

fn member(outcome: &str, number: u8) -> String {
    format!("secret-{outcome}{number}@secret.example")
}

fn table(plain: &Server, with_dsn: &Server) -> Table {
    let mut table = Table::default();
    let waits = RouteResult::Defer("4.4.3 reports stay in the queue".into());
    table.routes.insert(SENDER.into(), vec![target(SENDER, waits)]);
    for outcome in OUTCOMES {
        let final_address = |to: &str| match outcome {
            "unrouted" => target(to, RouteResult::Fail(format!("5.1.1 there is no {to}"))),
            "delayed" => target(to, RouteResult::Defer(format!("4.4.3 no answer about {to}"))),
            "passed" => deliver_to(to, &destination(&[with_dsn], Protocol::Smtp)),
            _ => deliver_to(to, &destination(&[plain], Protocol::Smtp)),
        };
        let members = [member(outcome, 0), member(outcome, 1)];
        table.routes.extend(members.iter().map(|to| (to.clone(), vec![final_address(to)])));
        for route in ROUTES {
            let to = format!("{route}-{outcome}@own.example");
            let child =
                |member: &String| Target { parents: vec![to.clone()], ..final_address(member) };
            let targets = match route {
                "forward" => vec![child(&members[0])],
                "alias" => members.iter().map(child).collect(),
                "recorded" => vec![target(&to, RouteResult::Expand(members.to_vec()))],
                _ => vec![final_address(&to)],
            };
            table.routes.insert(to, targets);
        }
    }
    table
}

fn cases(seed: u64) -> Vec<Case> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut cases = Vec::new();
    for sender in SENDERS {
        for notify in NOTIFY {
            for ret in [None, Some(Ret::Full), Some(Ret::Headers)] {
                for outcome in OUTCOMES {
                    let route = *ROUTES.choose(&mut random).unwrap();
                    let lines =
                        *[(0, 1), (3, 100), (3, 600), (500, 1)].choose(&mut random).unwrap();
                    cases.push(Case { sender, notify, ret, outcome, route, lines });
                }
            }
        }
    }
    cases
}

#[tokio::test]
#[ignore = "slow"]
async fn no_report_has_a_forgers_text_or_a_private_address() {
    let rcpt = vec![
        ("secret-refused0", "550 5.1.1 <SECRET-refused0@secret.example>: no user secret-refused0."),
        ("secret-refused1", "550 5.1.1 secret-refused1 has moved to other@secret-too.example"),
        ("refused", "550 5.1.1 unknown"),
    ];
    let plain = Server::start(Script { rcpt, ..Script::default() }).await;
    let with_dsn = Server::start(Script { ehlo: "250-here\r\n250 DSN", ..Script::default() }).await;
    let setting = Setting::new(table(&plain, &with_dsn));
    let cases: Vec<(u64, Case)> = (100_000..).zip(cases(73)).collect();
    for batch in cases.chunks(50) {
        for (number, case) in batch {
            let age = if case.outcome == "delayed" { 2 * 86_400_000 } else { 0 };
            let received = UnixMs(setting.clock_now().0 - age);
            let envelope = Envelope { received, ..case.envelope(*number) };
            setting.put_content(*number, envelope, &case.content());
        }
        let is_tried = |(number, _): &(u64, Case)| {
            let Some(message) = setting.queue.get(id(*number)) else { return true };
            message.recipients.iter().all(|it| !it.is_open() || it.attempts > 0)
        };
        setting.until("all are tried", || batch.iter().all(is_tried)).await;
    }
    let outcomes = setting.outcomes();
    let taken = with_dsn.complete();
    for (number, case) in &cases {
        let own = outcomes.iter().filter(|outcome| outcome.message == id(*number));
        let reports: Vec<&Created> = own.flat_map(|outcome| &outcome.creates).collect();
        assert_eq!(reports.len(), case.actions().len(), "{case:?}");
        for (report, action) in reports.into_iter().zip(case.actions()) {
            case.check_report(report, action);
        }
        let passed = taken.iter().find(|it| it.mail.contains(&format!("case{number}.")));
        assert_eq!(passed.is_some(), case.outcome == "passed", "{case:?}");
        for (passed, rcpt) in
            passed.iter().flat_map(|it| it.rcpts.iter().map(move |rcpt| (it, rcpt)))
        {
            case.check_commands(passed.mail.trim(), rcpt.trim());
        }
    }
}

#[tokio::test]
async fn recipient_that_a_rule_has_added_does_not_learn_of_another() {
    let server = Server::start(Script { ehlo: "250-here\r\n250 DSN", ..Script::default() }).await;
    let setting = Setting::new(table(&server, &server));
    let first = Recipient { address: member("passed", 0), ..<_>::default() };
    let added =
        Recipient { address: member("passed", 1), given: first.address.clone(), ..<_>::default() };
    let envelope = Envelope {
        sender: SENDER.into(),
        recipients: vec![first, added],
        received: setting.clock_now(),
        ..Envelope::default()
    };
    let id = setting.put_envelope(1, envelope);
    setting.until("the delivery", || setting.queue.get(id).is_none()).await;
    let rcpts = server.complete().remove(0).rcpts;
    assert_eq!(rcpts.len(), 2);
    assert!(rcpts.iter().all(|rcpt| !rcpt.contains("ORCPT")), "{rcpts:?}");
}

/// Sends a message to `to@own.example` that asks for a report of success, and returns the reports.
async fn success_reports(mut table: Table, sender: &str, targets: Vec<Target>) -> Vec<String> {
    table.routes.insert("to@own.example".into(), targets);
    let setting = Setting::new(table);
    let address = "to@own.example".into();
    let envelope = Envelope {
        sender: sender.into(),
        recipients: vec![Recipient { address, notify: "SUCCESS".into(), ..<_>::default() }],
        received: setting.clock_now(),
        ..Envelope::default()
    };
    let id = setting.put_envelope(1, envelope);
    setting.until("the delivery", || setting.queue.get(id).is_none()).await;
    let outcomes = setting.outcomes().into_iter().filter(|outcome| outcome.message == id);
    let reports = outcomes.flat_map(|outcome| outcome.creates);
    reports.map(|it| String::from_utf8_lossy(it.content().unwrap()).into_owned()).collect()
}

#[tokio::test]
async fn errors_to_leaves_the_sender_one_report_of_success() {
    let server = Server::start(Script::default()).await;
    let there = destination(&[&server], Protocol::Smtp);
    let own = deliver_to("to@own.example", &there);
    let members = vec![member("relayed", 0), member("relayed", 1)];
    let list = Target {
        errors_to: Some("owner@own.example".into()),
        ..target("to@own.example", RouteResult::Expand(members))
    };
    let blind = Target { copy: Some("tap".into()), is_blind: true, ..deliver_to("t@y", &there) };
    for (targets, action) in [
        (vec![Target { errors_to: Some(String::new()), ..own.clone() }], "relayed"),
        (vec![list.clone()], "expanded"),
        (vec![blind, list.clone()], "expanded"),
        (vec![list, own], "relayed"),
    ] {
        let reports = success_reports(table(&server, &server), SENDER, targets).await;
        let status = format!("Final-Recipient: rfc822; to@own.example\r\nAction: {action}\r\n");
        assert!(matches!(&reports[..], [it] if it.contains(&status)), "{action}: {reports:?}");
        assert!(!reports[0].contains("secret"), "{reports:?}");
    }
}

#[tokio::test]
async fn store_that_gets_no_sender_does_not_take_over_the_report() {
    let server = Server::start(Script { ehlo: "250-here\r\n250 DSN", ..Script::default() }).await;
    let mut store = destination(&[&server], Protocol::Smtp);
    store.client.downgrades_utf8 = Some(true);
    for (sender, count) in [("pelé@x.example", 1), ("s@bücher.example", 0), (SENDER, 0)] {
        let targets = vec![deliver_to("to@own.example", &store)];
        let reports = success_reports(Table::default(), sender, targets).await;
        assert_eq!(reports.len(), count, "{sender}");
    }
}
