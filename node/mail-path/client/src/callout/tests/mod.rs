//! Callouts to scripted servers on loopback.

mod tls;

use std::{
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::atomic::{AtomicU64, Ordering},
};

use ppsw_base::UnixMs;
use ppsw_interface::DestinationAction;
use ppsw_policy::{
    CalloutOptions,
    route::{ClientOptions, Destination, Host, Protocol, Tls},
};
use ppsw_smtp_kit::scripted::{CloseAt, Script, Server};
use ppsw_sys::files;
use tempfile::TempDir;

use super::{
    cache::{CALLOUT_ADDRESS_NO_TIME, CALLOUT_ADDRESS_YES_TIME, CALLOUT_DOMAIN_YES_TIME},
    permits::CALLBACKS_PER_HOST_MAX,
    *,
};
use crate::connect::{Dialer, Stream, TcpConnector};

const START: u64 = 1_795_464_000_000;

/// A clock that tests advance. `instant` also runs by itself, with the time of the runtime.
struct TestClock(AtomicU64);

impl Clock for TestClock {
    fn now(&self) -> UnixMs {
        UnixMs(self.0.load(Ordering::SeqCst))
    }

    fn instant(&self) -> std::time::Instant {
        let advanced = Duration::from_millis(self.now().0 - START);
        tokio::time::Instant::now().into_std() + advanced
    }
}

struct Bench {
    caller: CalloutClient,
    clock: Arc<TestClock>,
    dir: TempDir,
}

impl Bench {
    fn new() -> Self {
        let clock = Arc::new(TestClock(AtomicU64::new(START)));
        let dir = TempDir::new().unwrap();
        let caller = Self::caller(&clock);
        Self { caller, clock, dir }
    }

    fn caller(clock: &Arc<TestClock>) -> CalloutClient {
        CalloutClient::new(
            Arc::new(TcpConnector::default()),
            clock.clone(),
            "ppsw-1.example".into(),
        )
    }

    fn later(&self, time: Duration) {
        self.clock.0.fetch_add(u64::try_from(time.as_millis()).unwrap(), Ordering::SeqCst);
    }

    async fn ask(&self, to: &Destination, address: &str) -> Answer {
        self.ask_as(to, address, "", &options()).await
    }

    async fn ask_as(
        &self,
        destination: &Destination,
        address: &str,
        reverse_path: &str,
        options: &CalloutOptions,
    ) -> Answer {
        let question =
            CalloutRequest { address, destination, reverse_path, calls_back: true, options };
        self.caller.ask(question).await
    }
}

fn options() -> CalloutOptions {
    CalloutOptions { command_timeout: Duration::from_secs(2), ..CalloutOptions::default() }
}

fn at(servers: &[&Server]) -> Destination {
    let host = |(number, server): (usize, &&Server)| Host {
        name: format!("host{number}"),
        addresses: vec![server.address.ip()],
        port: server.address.port(),
        preference: u16::try_from(number).unwrap(),
        mx: true,
        demands: Default::default(),
    };
    Destination {
        router: "router".into(),
        transport: "transport".into(),
        protocol: Protocol::Smtp,
        hosts: servers.iter().enumerate().map(host).collect(),
        has_fixed_route: false,
        strip_nul: false,
        client: ClientOptions::default(),
        tls: Tls::May,
        program: None,
    }
}

async fn refusing() -> Server {
    let rcpt = vec![("gone", "550 5.1.1 who?"), ("full", "452 4.2.2 full"), ("nobody-", "550 no")];
    Server::start(Script { rcpt, ..Script::default() }).await
}

fn is_no(answer: &Answer, text: &str) -> bool {
    matches!(answer, Answer::No(why) if why.contains(text))
}

fn is_later(answer: &Answer, text: &str) -> bool {
    matches!(answer, Answer::Later(why) if why.contains(text))
}

#[tokio::test]
async fn host_is_asked_once_over_one_connection_and_gets_no_mail() {
    let bench = Bench::new();
    let server = refusing().await;
    let to = at(&[&server]);
    for _ in 0..3 {
        assert_eq!(bench.ask(&to, "a@y.example").await, Answer::Yes);
        let gone = bench.ask(&to, "gone@y.example").await;
        assert!(is_no(&gone, "550 5.1.1 who?"), "{gone:?}");
    }
    let question =
        |address| ["MAIL FROM:<>".to_owned(), format!("RCPT TO:<{address}>"), "RSET".into()];
    let mut expected = vec!["EHLO ppsw-1.example".to_owned()];
    expected.extend(["a@y.example", "gone@y.example"].into_iter().flat_map(question));
    assert_eq!(server.commands(), expected);
    assert_eq!(server.connections(), 1);
}

#[tokio::test]
async fn answers_are_kept_for_different_times() {
    let bench = Bench::new();
    let server = refusing().await;
    let to = at(&[&server]);
    let asked = || server.commands().iter().filter(|c| c.starts_with("MAIL")).count();
    let minute = Duration::from_secs(60);
    for (address, time) in
        [("a@y.example", CALLOUT_ADDRESS_YES_TIME), ("gone@y.example", CALLOUT_ADDRESS_NO_TIME)]
    {
        let before = asked();
        bench.ask(&to, address).await;
        bench.later(time - minute);
        bench.ask(&to, address).await;
        assert_eq!(asked(), before + 1, "{address}");
        bench.later(minute * 2);
        bench.ask(&to, address).await;
        assert_eq!(asked(), before + 2, "{address}");
    }
    // A temporary refusal is not kept.
    let before = asked();
    for _ in 0..2 {
        assert!(is_later(&bench.ask(&to, "full@y.example").await, "452 4.2.2 full"));
    }
    assert_eq!(asked(), before + 2);
    // The reverse-path is part of the question.
    bench.ask_as(&to, "a@y.example", "s@x.example", &options()).await;
    assert_eq!(server.commands().iter().filter(|c| *c == "MAIL FROM:<s@x.example>").count(), 1);
}

#[tokio::test]
async fn domain_that_refuses_bounces_is_not_asked_for_each_address() {
    let script = Script { mail: "550 no bounces here", ..Script::default() };
    let bench = Bench::new();
    let server = Server::start(script).await;
    let to = at(&[&server]);
    for address in ["a@y.example", "b@y.example"] {
        assert!(is_no(&bench.ask(&to, address).await, "MAIL FROM:<> was refused: 550 no bounces"));
    }
    assert_eq!(server.commands().iter().filter(|c| c.starts_with("MAIL")).count(), 1);
    // This says nothing about other senders.
    bench.ask_as(&to, "a@y.example", "s@x.example", &options()).await;
    assert_eq!(server.commands().iter().filter(|c| c.starts_with("MAIL")).count(), 2);
}

#[tokio::test]
async fn refusal_of_our_connection_is_no_answer_and_is_not_kept() {
    for script in [
        Script { rcpt: vec![("anna", "550 5.7.51 TenantInboundAttribution")], ..Script::default() },
        Script { mail: "554 5.7.1 Client host blocked", ..Script::default() },
    ] {
        let server = Server::start(script).await;
        let bench = Bench::new();
        assert!(is_later(&bench.ask(&at(&[&server]), "anna@y").await, " 5.7."));
        assert_eq!(bench.caller.list_or_clear_hints("y", DestinationAction::Show), []);
    }
}

#[tokio::test]
async fn operator_clears_the_answers_about_a_domain() {
    let server = refusing().await;
    let bench = Bench::new();
    for address in ["gone@y", "gone@z"] {
        bench.ask(&at(&[&server]), address).await;
    }
    assert!(
        bench.caller.list_or_clear_hints("Y", DestinationAction::Forget)[0].reason.contains("who?")
    );
    let left = ["y", "z", "gone@z"]
        .map(|name| bench.caller.list_or_clear_hints(name, DestinationAction::Show).len());
    assert_eq!(left, [0, 1, 1]);
}

#[tokio::test]
async fn domain_that_accepts_everybody_is_recognised() {
    let random = CalloutOptions { random: true, ..options() };
    let bench = Bench::new();
    let server = Server::start(Script::default()).await;
    let to = at(&[&server]);
    for address in ["a@y.example", "b@y.example"] {
        assert_eq!(bench.ask_as(&to, address, "", &random).await, Answer::Yes);
    }
    let rcpts =
        || server.commands().into_iter().filter(|c| c.starts_with("RCPT")).collect::<Vec<_>>();
    assert!(matches!(&rcpts()[..], [one] if one.starts_with("RCPT TO:<nobody-")), "{:?}", rcpts());
    bench.later(CALLOUT_DOMAIN_YES_TIME + Duration::from_secs(1));
    bench.ask_as(&to, "a@y.example", "", &random).await;
    assert_eq!(rcpts().len(), 2);

    let careful = refusing().await;
    let to = at(&[&careful]);
    assert!(is_no(&bench.ask_as(&to, "gone@z.example", "", &random).await, "who?"));
    assert_eq!(bench.ask_as(&to, "a@z.example", "", &random).await, Answer::Yes);
}

#[tokio::test]
async fn host_that_gives_no_answer_leaves_the_address_open() {
    let bench = Bench::new();
    let busy = Server::start(Script { greeting: "554 not you", ..Script::default() }).await;
    let closes = Server::start(Script { close: Some(CloseAt::Rcpt), ..Script::default() }).await;
    let slow = Server::start(Script {
        greets: Some(Arc::new(tokio::sync::Notify::new())),
        ..Script::default()
    })
    .await;
    let good = refusing().await;
    for (server, text) in [(&busy, "554 not you"), (&closes, "closed")] {
        let answer = bench.ask(&at(&[server]), "a@y.example").await;
        assert!(is_later(&answer, text), "{answer:?}");
        // The next host gives an answer.
        assert!(is_no(&bench.ask(&at(&[server, &good]), "gone@y.example").await, "who?"));
        bench.later(CALLOUT_ADDRESS_NO_TIME);
    }
    let hasty = CalloutOptions { maxwait: Some(Duration::from_millis(200)), ..options() };
    let answer = bench.ask_as(&at(&[&slow]), "a@y.example", "", &hasty).await;
    assert!(is_later(&answer, "no host answered"), "{answer:?}");
    let nobody = Destination { hosts: vec![], ..at(&[]) };
    assert_eq!(bench.ask(&nobody, "a@y.example").await, Answer::Yes, "routed here, by a table");
}

#[tokio::test]
async fn callbacks_to_one_host_are_limited() {
    let bench = Bench::new();
    let server = refusing().await;
    let to = at(&[&server]);
    for number in 0..CALLBACKS_PER_HOST_MAX {
        assert_eq!(bench.ask(&to, &format!("a{number}@y.example")).await, Answer::Yes);
    }
    let answer = bench.ask(&to, "one-more@y.example").await;
    assert!(is_later(&answer, "callouts per minute"), "{answer:?}");
    assert_eq!(bench.ask(&to, "a1@y.example").await, Answer::Yes, "known");
    // Call-forwards are not limited: the host would get this mail anyway.
    let options = options();
    let question = CalloutRequest {
        address: "r@y.example",
        destination: &to,
        reverse_path: "s@x.example",
        calls_back: false,
        options: &options,
    };
    assert_eq!(bench.caller.ask(question).await, Answer::Yes);
}

#[tokio::test]
async fn answers_survive_a_restart() {
    let bench = Bench::new();
    let server = refusing().await;
    let to = at(&[&server]);
    assert_eq!(bench.ask(&to, "a@y.example").await, Answer::Yes);
    assert!(is_no(&bench.ask(&to, "gone@y.example").await, "who?"));
    let asked = server.commands().len();

    let mut records = bench.caller.dump(&*bench.clock);
    records.push((b"\xff".to_vec(), b"{".to_vec()));
    let again = Bench { caller: Bench::caller(&bench.clock), ..bench };
    again.caller.load(records, &*again.clock);
    assert_eq!(again.ask(&to, "a@y.example").await, Answer::Yes);
    assert!(is_no(&again.ask(&to, "gone@y.example").await, "who?"));
    assert_eq!(server.commands().len(), asked);
}

#[tokio::test]
async fn answers_of_earlier_versions_are_taken() {
    let bench = Bench::new();
    let server = refusing().await;
    let to = at(&[&server]);
    let path = bench.dir.path().join("callouts");
    let until = START + 3_600_000;
    let lines = [
        "ppswitch callouts 1".to_owned(),
        format!(r#"{{"key":"address\t\tgone@y.example","said":{{"no":"who?"}},"until":{until}}}"#),
        "{\"key\":\"no line".to_owned(),
    ];
    files::write(&path, lines.join("\n").as_bytes()).unwrap();
    bench.caller.take_file(&path);
    assert!(is_no(&bench.ask(&to, "gone@y.example").await, "who?"));
    assert!(server.commands().is_empty());
    assert!(!path.exists());
}

#[tokio::test]
async fn utf8_address_is_asked_about_where_possible() {
    let bench = Bench::new();
    let ehlo = "250-here\r\n250 SMTPUTF8";
    let with = Server::start(Script { ehlo, ..Script::default() }).await;
    let without = refusing().await;
    assert_eq!(bench.ask(&at(&[&with]), "pelé@y.example").await, Answer::Yes);
    assert_eq!(bench.ask(&at(&[&with]), "a@y.example").await, Answer::Yes);
    let said = with.commands();
    let question = ["MAIL FROM:<> SMTPUTF8", "RCPT TO:<pelé@y.example>", "RSET", "MAIL FROM:<>"];
    assert_eq!(said[1..5], question, "{said:?}");

    // The domain also has an ASCII form.
    let gone = bench.ask(&at(&[&without]), "gone@bücher.example").await;
    assert!(is_no(&gone, "who?"), "{gone:?}");
    assert_eq!(without.commands()[2], "RCPT TO:<gone@xn--bcher-kva.example>");
    // A host without SMTPUTF8 cannot be asked about these. A sender is accepted, but a recipient
    // would not get the message.
    let options = options();
    let ask = async |servers: &[&Server], address, calls_back| {
        let to = at(servers);
        let destination = &to;
        let reverse_path = "";
        let options = &options;
        let question = CalloutRequest { address, destination, reverse_path, calls_back, options };
        bench.caller.ask(question).await
    };
    assert_eq!(ask(&[&without], "josé@y.example", true).await, Answer::Yes);
    let no = ask(&[&without], "josé@y.example", false).await;
    assert!(is_no(&no, "does not offer SMTPUTF8"), "{no:?}");
    assert!(without.commands().iter().all(|command| command.is_ascii()));
    // Another host offers SMTPUTF8 and is asked, too.
    assert_eq!(ask(&[&without, &with], "josé@y.example", false).await, Answer::Yes);
}

#[tokio::test]
async fn connection_that_takes_no_more_questions_is_replaced_at_once() {
    let mails_max = Some((2, "451 4.7.0 enough for one connection"));
    let server = Server::start(Script { mails_max, ..Script::default() }).await;
    let bench = Bench::new();
    for number in 1..=6 {
        let address = format!("a{number}@y.example");
        assert_eq!(bench.ask(&at(&[&server]), &address).await, Answer::Yes, "{number}");
    }
    assert_eq!(server.connections(), 3);
    assert_eq!(server.commands().iter().filter(|c| c.starts_with("MAIL")).count(), 7);
}

/// A machine whose IPv6 packets vanish.
struct SilentSix;

#[async_trait]
impl Dialer for SilentSix {
    async fn connect(
        &self,
        from: Option<IpAddr>,
        to: SocketAddr,
        limit: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        if to.is_ipv6() {
            return std::future::pending().await;
        }
        TcpConnector::default().connect(from, to, limit).await
    }
}

impl Connector for SilentSix {}

#[tokio::test]
async fn silent_family_does_not_use_up_the_time() {
    let mut bench = Bench::new();
    let server = refusing().await;
    bench.caller =
        CalloutClient::new(Arc::new(SilentSix), bench.clock.clone(), "us.example".into());
    let mut there = at(&[&server]);
    there.hosts[0].addresses.insert(0, Ipv6Addr::LOCALHOST.into());
    let options = CalloutOptions { maxwait: Some(options().command_timeout), ..options() };
    for address in ["a@y.example", "b@y.example"] {
        assert_eq!(bench.ask_as(&there, address, "", &options).await, Answer::Yes);
    }
    assert_eq!(server.connections(), 1);
}
