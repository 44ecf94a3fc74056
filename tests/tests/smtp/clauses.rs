//! Tests each clause of the Cambridge ACLs over real sockets. The golden cases of
//! `deploy/cambridge` run as SMTP sessions between the original addresses. They use a real name
//! server, and real Exim and Postfix servers for callouts.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt::Write as _,
    io::{self, Write as _},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
    process::Stdio,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use ppsw_tests::{
    campus::{Campus, PASSWORD, PATIENCE, PROXY, Setup},
    client::{Client, Reply, tcp},
    golden::{Case, cases, clauses},
    patient, wait_for,
};
use serde_json::Value;

/// Parallel sessions of one client. The policy allows strangers 10.
const SESSIONS: usize = 6;
/// A session may take this much longer than its delays. It is less than the smallest delay of the
/// policy.
const LATE: Duration = Duration::from_millis(4_500);
/// A machine that `addrparams` exempts from the checks of the smarthost.
const NICE: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 28, 13, 1));
const SMARTHOST: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(131, 111, 8, 129)), 25);

#[test]
#[ignore = "needs root, Postfix, Exim, Cyrus and Knot"]
fn golden_cases_hold_over_real_sockets() {
    let campus = Campus::start_with(&Setup { change: Some(&try_nothing), ..Setup::default() });
    let cases = cases();
    let mut faults = Vec::new();
    let mut coverage = Coverage::new(&campus);
    let mut waiting = 0;
    // The queue can only grow between cases, so run them in the order of the queue length.
    let queues: BTreeSet<u64> = cases.iter().map(|case| case.queue).collect();
    for queue in queues {
        campus.network().run(|| fill(waiting, queue));
        waiting = queue;
        wait_for("the queue", PATIENCE, || {
            let listed = campus.ctl_json(&["queue", "list"]);
            (listed.as_array()?.len() as u64 == queue).then_some(())
        });
        let now: Vec<&Case> = cases.iter().filter(|case| case.queue == queue).collect();
        let start = Instant::now();
        let done = campus.network().run(|| hold_all(&now));
        println!("{queue} messages wait: {} sessions in {:?}", done.len(), start.elapsed());
        for (case, heard) in done {
            faults.extend(heard.differs(case));
        }
        for (case, steps) in explain_all(&campus, &now) {
            faults.extend(explained(&steps).differs(case));
            coverage.note(&steps);
        }
    }
    faults.extend(coverage.gaps());
    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
    // Exempt senders cause no callout. For the others, a real host was asked.
    let log = campus.outside().log();
    for (address, asked) in [
        ("forged@example.org", true),
        ("forged@www.example.com", true),
        ("httpd@www.example.com", false),
        ("forged@norfc.example", false),
    ] {
        assert_eq!(log.contains(&format!("to=<{address}>")), asked, "{address}:\n{log}");
    }
    let log = campus.departments().log();
    for domain in ["phy.cam.ac.uk", "eng.cam.ac.uk"] {
        assert!(
            log.contains(&format!("rejected RCPT <gone@{domain}>: 550 5.1.1")),
            "{domain}:\n{log}"
        );
    }
    println!("{} cases, {} clauses", cases.len(), coverage.clauses.len());
}

/// The server's answer to a case.
struct ServerReply {
    /// The reply in the form of the golden file.
    reply: String,
    took: Duration,
    /// Time that the session may take in addition to its delays.
    grace: Duration,
}

impl ServerReply {
    /// Returns an error if the answer differs from the golden file.
    fn differs(&self, case: &Case) -> Option<String> {
        let wanted = if case.reply.starts_with("250") { "250" } else { &case.reply };
        let in_time = self.took >= case.delay && self.took <= case.delay + self.grace;
        (self.reply != wanted || !in_time).then(|| {
            format!(
                "cambridge.txt:{}: expected {wanted:?} after {:?}, heard {:?} after {:?}: {case:?}",
                case.line, case.delay, self.reply, self.took
            )
        })
    }
}

/// Runs a session for each case, several in parallel.
fn hold_all<'a>(cases: &[&'a Case]) -> Vec<(&'a Case, ServerReply)> {
    let mut by_client: BTreeMap<IpAddr, VecDeque<&Case>> = BTreeMap::new();
    for case in cases {
        by_client.entry(case.client).or_default().push_back(case);
    }
    let done = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for waiting in by_client.into_values() {
            let workers = waiting.len().min(SESSIONS);
            let waiting = Arc::new(Mutex::new(waiting));
            for _ in 0..workers {
                let (waiting, done) = (Arc::clone(&waiting), &done);
                scope.spawn(move || {
                    loop {
                        let Some(case) = waiting.lock().unwrap().pop_front() else { return };
                        let heard = hold(case);
                        done.lock().unwrap().push((case, heard));
                    }
                });
            }
        }
    });
    done.into_inner().unwrap()
}

/// Runs a session up to the reply to the last RCPT. Tries again if the node refuses strangers
/// because it is overloaded, or still counts sessions that the client has just closed.
fn hold(case: &Case) -> ServerReply {
    let is_busy = |error: &io::Error| {
        ["too busy", "Too many connections"].iter().any(|text| error.to_string().contains(text))
    };
    let max_wait = Instant::now() + patient(PATIENCE);
    loop {
        let start = Instant::now();
        match converse(case) {
            Ok(reply) => {
                let took = start.elapsed();
                return ServerReply { reply: normal(&reply), took, grace: LATE };
            }
            Err(error) if is_busy(&error) && Instant::now() < max_wait => {
                thread::sleep(Duration::from_secs(1));
            }
            Err(error) => {
                let took = start.elapsed();
                return ServerReply { reply: error.to_string(), took, grace: LATE };
            }
        }
    }
}

fn converse(case: &Case) -> io::Result<Reply> {
    let mut client = connect(case)?;
    let mut reply = client.command(&format!("EHLO {}", case.helo))?;
    if let Some(user) = case.user.as_deref().filter(|_| reply.code == 250) {
        if reply.text.lines().any(|line| line.starts_with("AUTH") && line.contains("EXTERNAL")) {
            client.auth_external(user)?;
        } else {
            client.start_tls()?;
            reply = client.command(&format!("EHLO {}", case.helo))?;
            client.auth_plain(user, PASSWORD)?;
        }
    }
    if reply.code == 250 {
        reply = client.command(&format!("MAIL FROM:<{}>", case.sender))?;
    }
    if reply.code == 250 {
        // After a refused recipient, the next one may still be accepted.
        for recipient in &case.recipients {
            reply = client.command(&format!("RCPT TO:<{recipient}>"))?;
        }
    }
    client.quit();
    Ok(reply)
}

fn connect(case: &Case) -> io::Result<Client> {
    let port = if case.service == "submission" { 587 } else { 25 };
    let server = SocketAddr::new(case.server, port);
    if case.client.is_ipv4() {
        return Client::connect_from(case.client, server);
    }
    // An IPv6 client connects through a balancer.
    let mut stream = tcp(Ipv4Addr::LOCALHOST.into(), PROXY)?;
    let IpAddr::V4(four) = case.server else { panic!("{case:?}") };
    let (client, server) = (case.client, four.to_ipv6_mapped());
    write!(stream, "PROXY TCP6 {client} {server} 40000 {port}\r\n")?;
    Client::over(stream)
}

/// Converts a reply to the form of the golden file: without enhanced codes, and without the text
/// that Postfix puts before that of its tables.
fn normal(reply: &Reply) -> String {
    if reply.code == 250 {
        return "250".to_owned();
    }
    let lines: Vec<&str> = reply.text.lines().map(without_enhanced_code).collect();
    let text = format!("{} {}", reply.code, lines.join(" | "));
    let Some((before, after)) = text.split_once(">: Recipient address rejected: ") else {
        return text;
    };
    let address = before.rfind('<').unwrap();
    format!("{}{after}", &before[..address])
}

fn without_enhanced_code(line: &str) -> &str {
    let Some((code, text)) = line.split_once(' ') else { return line };
    let digits = code.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    if digits && code.matches('.').count() == 2 { text } else { line }
}

/// Lets new mail wait at any load above 0, because `queue-over` counts only what was not tried.
fn try_nothing(config: &Path) {
    let path = config.join("policy.kdl");
    let policy = std::fs::read_to_string(&path).unwrap();
    assert!(policy.contains("queue_only_load 1000"));
    std::fs::write(path, policy.replace("queue_only_load 1000", "queue_only_load 0")).unwrap();
}

/// Keeps a processor busy until the load average needs minutes to fall back to 0.
fn raise_load() {
    let load = || -> f64 {
        let text = std::fs::read_to_string("/proc/loadavg").unwrap();
        text.split(' ').next().unwrap().parse().unwrap()
    };
    let max_wait = Instant::now() + patient(PATIENCE);
    while load() < 0.2 {
        assert!(Instant::now() < max_wait, "the load average does not rise");
    }
}

/// Queues messages until the queue contains `to`.
fn fill(from: u64, to: u64) {
    if from == to {
        return;
    }
    raise_load();
    let mut client = Client::connect_from(NICE, SMARTHOST).unwrap();
    client.ehlo().unwrap();
    for number in from..to {
        let text = format!("Subject: number {number}\r\n\r\nwaits\r\n");
        let reply = client.send("", &["r@dead.example.org"], text.as_bytes()).unwrap();
        assert_eq!(reply.code, 250, "{reply:?}");
    }
    client.quit();
}

/// Runs each case as a dry run on the node, which explains its decisions.
fn explain_all<'a>(campus: &Campus, cases: &[&'a Case]) -> Vec<(&'a Case, Value)> {
    cases.iter().map(|case| (*case, explain(campus, case))).collect()
}

fn explain(campus: &Campus, case: &Case) -> Value {
    let (client, server) = (case.client.to_string(), case.server.to_string());
    let mut arguments = vec!["--json", "session", "--callout", "--client", &client];
    arguments.extend(["--server", &server, "--service", case.service]);
    if let Some(user) = &case.user {
        arguments.extend(["--auth", user]);
    }
    let mut child = campus
        .ppswctl(&arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut commands = format!("EHLO {}\nMAIL FROM:<{}>\n", case.helo, case.sender);
    for recipient in &case.recipients {
        let _ = writeln!(commands, "RCPT TO:<{recipient}>");
    }
    child.stdin.take().unwrap().write_all(commands.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{case:?}: {output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// The answer that a client would have got, according to a dry run.
fn explained(steps: &Value) -> ServerReply {
    let steps = steps.as_array().unwrap();
    let lines = steps.last().unwrap()["reply"].as_array().unwrap();
    let lines: Vec<&str> = lines.iter().map(|line| line.as_str().unwrap()).collect();
    let code = lines[0][..3].parse().unwrap();
    let text: Vec<&str> = lines.iter().map(|line| &line[4..]).collect();
    let stages = steps.iter().flat_map(|step| step["stages"].as_array().unwrap());
    let delay = stages.map(|stage| stage["delay_ms"].as_u64().unwrap()).sum();
    ServerReply {
        reply: normal(&Reply { code, text: text.join("\n") }),
        took: Duration::from_millis(delay),
        grace: Duration::ZERO,
    }
}

/// How often each rule of the policy held, and how often it did not, by line.
struct Coverage {
    clauses: BTreeMap<u64, Clause>,
}

struct Clause {
    text: String,
    /// The rule has conditions. Other rules always hold.
    conditional: bool,
    held: usize,
    failed: usize,
    /// How often each condition inside its groups held.
    alternatives: BTreeMap<String, usize>,
}

impl Coverage {
    fn new(campus: &Campus) -> Self {
        let found = clauses(&campus.config().join("policy.kdl"));
        let fresh = |text| Clause {
            text,
            conditional: false,
            held: 0,
            failed: 0,
            alternatives: BTreeMap::new(),
        };
        Self { clauses: found.into_iter().map(|rule| (rule.line, fresh(rule.text))).collect() }
    }

    /// Counts the rules that a dry run reports.
    fn note(&mut self, steps: &Value) {
        for step in steps.as_array().unwrap() {
            for stage in step["stages"].as_array().unwrap() {
                self.note_rules(&stage["rules"]);
            }
        }
    }

    fn note_rules(&mut self, rules: &Value) {
        for rule in rules.as_array().unwrap() {
            // Built-in rules have no line.
            let Some(line) = rule["line"].as_u64().filter(|line| *line > 0) else { continue };
            let clause = self.clauses.get_mut(&line).unwrap_or_else(|| panic!("no rule: {rule}"));
            let conditions = rule["conditions"].as_array().unwrap();
            clause.conditional |= !conditions.is_empty();
            // The last condition decided whether the rule held.
            match conditions.last().map_or("yes", |last| last["answer"].as_str().unwrap()) {
                "yes" => clause.held += 1,
                "no" => clause.failed += 1,
                _ => {}
            }
            for condition in conditions {
                for inner in condition["conditions"].as_array().unwrap() {
                    let text = inner["text"].as_str().unwrap().to_owned();
                    let held = clause.alternatives.entry(text).or_default();
                    *held += usize::from(inner["answer"] == "yes");
                }
            }
            conditions.iter().for_each(|condition| self.note_rules(&condition["rules"]));
        }
    }

    /// Lists the rules and conditions without a case for each result.
    fn gaps(&self) -> Vec<String> {
        let mut gaps = Vec::new();
        for (line, clause) in &self.clauses {
            let Clause { text, conditional, held, failed, alternatives } = clause;
            if *held == 0 || *conditional && *failed == 0 {
                gaps.push(format!(
                    "policy.kdl:{line}: expected cases both ways, {held} held and {failed} did not: {text}"
                ));
            }
            let never = alternatives.iter().filter(|(_, held)| **held == 0);
            gaps.extend(never.map(|(inner, _)| {
                format!("policy.kdl:{line}: expected a case where {inner} holds: {text}")
            }));
        }
        gaps
    }
}
