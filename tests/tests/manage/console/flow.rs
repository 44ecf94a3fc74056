//! Compares the verdict with what happens to real mail. `ppsw-chaos real --verdicts` does the same for the faults of machines.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{Ipv4Addr, TcpListener, TcpStream},
    process::Command,
    thread::{self, sleep},
    time::Duration,
};

use ppsw_tests::{
    client::Client,
    cluster::{PATIENCE, http_get, http_status},
    process::program,
    wait_for,
};

use super::office::{CONSOLE, Office};

const FRIEND: &str = "friend@example.org";
const FLOWING: &str = "Mail is flowing.";

/// Failures count after ten seconds.
const LASTING: Duration = Duration::from_secs(12);

fn fail_to_log_in(office: &Office, user: &str) {
    let mut client = Client::connect_tls(office.cluster.node(1).submissions).unwrap();
    client.ehlo().unwrap();
    assert!(client.auth_plain(user, "secret").is_err());
}

/// Answers like a Dovecot whose database fails for the user.
fn fail_temporarily(mut stream: &TcpStream) -> io::Result<()> {
    stream.write_all(b"VERSION\t1\t2\nMECH\tPLAIN\nDONE\n")?;
    for line in BufReader::new(stream).lines() {
        if line?.starts_with("AUTH") {
            stream.write_all(b"FAIL\t1\tcode=temp_fail\n")?;
        }
    }
    Ok(())
}

#[test]
fn verdict_follows_filters_rules_logins_and_stores() {
    let mut office = Office::start(1);
    office.says(FLOWING, "");
    let good = office.policy();
    let push = |policy: String| {
        office.write("policy.kdl", &policy);
        office.cluster.apply_config();
    };

    let scanning = good.replace("/- require passes=\"virus spam\"", "require passes=\"virus\"");
    push(format!("{scanning}filters {{ clamd \"virus\" server=\"/nonexistent\"; }}\n"));
    assert!(!office.receive(1, FRIEND, "anna"));
    office.says("", "does not answer on any node.");
    // The first refusal does not count if the node was not ready for a moment.
    assert!(!office.receive(1, FRIEND, "anna"));
    office.says(
        "No mail from the Internet is accepted since",
        "clamd \"virus\" does not answer on any node.",
    );
    let entry = http_get(office.cluster.node(1).http, "/runbook/ppswfilterskipped").unwrap().1;
    assert!(entry.contains("Repair the scanner") && !entry.contains("###"), "{entry}");

    push(good.replace("deny dmarc=\"reject\"", "defer senders=\"*@example.org\""));
    office.says(FLOWING, "");
    assert!((0..3).all(|number| !office.receive(1, &format!("f{number}@example.org"), "anna")));
    office.says("No mail from the Internet is accepted since", "of the policy.");
    assert_eq!(office.cluster.ctl_json(&["status"])["flow"]["level"], "warning");

    push(format!("{good}dovecot_auth \"/nonexistent\"\n"));
    assert!((0..3).all(|_| office.receive(1, FRIEND, "anna")));
    office.says(FLOWING, "");

    wait_for("an empty queue", PATIENCE, || (office.queued() == 0).then_some(()));
    office.0.cluster.kill_sink();
    assert!(office.receive(1, FRIEND, "anna"));
    office.says("No mail has been delivered to 127.", "connections fail.");
    assert_eq!(office.cluster.ctl_json(&["queue", "groups", "--cause", "4.4.1"])["messages"], 1);
    office.0.cluster.kill(1);
    office.0.cluster.restart(1);
    office.cluster.wait_ready(1);
    assert_ne!(office.sentence(), FLOWING, "the message still waits");
    office.says("No mail has been delivered to 127.", "connections fail.");
    office.0.cluster.restart_sink();
    office.ctl("queue retry --all");
    office.says(FLOWING, "");

    office.ctl("queue drop --domain example.edu --standing 1h --reason flood");
    office.says("Mail is flowing, but operator rule", "");
    let rule = office.cluster.ctl_json(&["queue", "rules"])[0]["id"].to_string();
    office.ctl(&format!("queue cancel {rule}"));

    (0..3).for_each(|_| fail_to_log_in(&office, "carl"));
    office.says("Users have been unable to log in", "Dovecot did not answer.");
    office.write("policy.kdl", &good);
    office.cluster.apply_config();
    office.says(FLOWING, "");
}

#[test]
fn strangers_raise_no_alarm_but_lost_nodes_do() {
    let mut office = Office::start(3);
    office.says(FLOWING, "");
    office.0.cluster.kill_sink();
    office.submit(3, "anna", "example.org", 120);
    for number in 0..20 {
        assert!(!office.receive(3, FRIEND, &format!("nobody{number}")));
        assert!(!office.receive(1, &format!("x@d{number}.invalid"), "anna"));
    }
    sleep(LASTING);
    office.says(FLOWING, "");

    wait_for("the leader's metric", PATIENCE, || {
        let levels =
            (1..=3).filter_map(|id| office.cluster.figure(id, "ppsw_leader_flow_level", ""));
        levels.filter(|level| !level.is_nan()).eq([0.0]).then_some(())
    });

    office.0.cluster.kill(3);
    office.says("Mail is flowing, but ", "One more failure would stop it.");
    office.submit(1, "ben", "example.org", 1);
    office.0.cluster.kill(2);
    office.says("No mail is accepted since", "(node 3).");
    wait_for("the metric", PATIENCE, || {
        (office.cluster.figure(1, "ppsw_mail_flow_level", "") == Some(2.0)).then_some(())
    });

    // A survey just after the kill still counts the majority, and stands until the next one.
    wait_for("the end of the leader's metric", PATIENCE, || {
        office.cluster.figure(1, "ppsw_leader_flow_level", "").filter(|level| level.is_nan())
    });

    // The traffic of the lost nodes outlasts a restart of the last one.
    office.0.cluster.terminate(1);
    office.0.cluster.restart(1);
    wait_for("the traffic of node 3", PATIENCE, || {
        let (_, text) = office.cluster.ctl(&["traffic", "--period", "month"]);
        (text.contains(" 120  anna") && text.contains(" 20  550 5.1.1 at rcpt")).then_some(())
    });
}

#[test]
fn dead_policy_service_hanging_milter_and_full_node_are_noticed() {
    let office = Office::start(1);
    let good = office.policy();
    let push = |policy: String| {
        office.write("policy.kdl", &policy);
        office.cluster.apply_config();
    };
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let server = silent.local_addr().unwrap();
    let scanning = good.replace("/- require passes=\"virus spam\"", "require passes=\"spam\"");
    push(format!("{scanning}filters {{ milter \"spam\" server=\"{server}\" timeout=\"1s\"; }}\n"));
    assert!(!office.receive(1, FRIEND, "anna"));
    office.says(
        "No mail from the Internet is accepted",
        "milter \"spam\" does not answer on any node.",
    );
    drop(silent);

    push(good.replace(
        "require verify=\"recipient\"",
        &format!("require verify=\"recipient\"\ncheck policy-service=\"{server}\""),
    ));
    office.says(FLOWING, "");
    assert!(["anna", "ben", "mia"].iter().all(|user| !office.receive(1, FRIEND, user)));
    office.says("No mail from the Internet is accepted since", "of the policy.");

    push(format!("{good}smtp_accept_max 4\nsmtp_accept_reserve 0\n"));
    assert!((0..9).all(|_| office.receive(1, FRIEND, "anna")));
    office.says(FLOWING, "");
    let mx = office.cluster.node(1).mx;
    let idle =
        (1..=20).map(|last| Client::connect_from(Ipv4Addr::new(127, 200, 9, last).into(), mx));
    let _idle = Vec::from_iter(idle);
    office.says("", "the node is full or too busy.");
}

#[test]
fn one_broken_login_is_no_outage_but_three_are() {
    let office = Office::start(1);
    let dovecot = TcpListener::bind("127.0.0.1:0").unwrap();
    let option = format!("dovecot_auth \"{}\"\n", dovecot.local_addr().unwrap());
    thread::spawn(move || dovecot.incoming().for_each(|it| _ = fail_temporarily(&it.unwrap())));
    office.write("policy.kdl", &(office.policy() + &option));
    office.cluster.apply_config();
    office.says(FLOWING, "");

    (0..4).for_each(|_| fail_to_log_in(&office, "carl"));
    sleep(LASTING);
    assert_ne!(office.cluster.ctl_json(&["status"])["flow"]["level"], "critical");
    fail_to_log_in(&office, "dora");
    fail_to_log_in(&office, "emil");
    office.says("Users have been unable to log in", "");
}

/// Answers like a clamd with a signature that matches every message.
fn find_a_virus(mut stream: &TcpStream) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    reader.read_until(0, &mut Vec::new())?;
    loop {
        let mut size = [0; 4];
        reader.read_exact(&mut size)?;
        if size == [0; 4] {
            return stream.write_all(b"stream: Html.Test.Agent-1 FOUND\0");
        }
        reader.read_exact(&mut vec![0; u32::from_be_bytes(size) as usize])?;
    }
}

#[test]
fn scanner_that_refuses_everything_is_an_outage_but_guessed_addresses_are_not() {
    let office = Office::start(1);
    let clamd = TcpListener::bind("127.0.0.1:0").unwrap();
    let filters =
        format!("filters {{ clamd \"virus\" server=\"{}\"; }}\n", clamd.local_addr().unwrap());
    thread::spawn(move || clamd.incoming().for_each(|it| _ = find_a_virus(&it.unwrap())));
    let policy =
        office.policy().replace("/- require passes=\"virus spam\"", "require passes=\"virus\"");
    office.write("policy.kdl", &(policy + &filters));
    office.cluster.apply_config();
    office.cluster.confirm();

    let receive = |number, user: &str| office.receive(1, &format!("f{number}@example.org"), user);
    assert!((0..8).all(|number| !receive(number, &format!("nobody{number}"))));
    sleep(LASTING);
    assert_eq!(office.sentence(), FLOWING);
    assert!((0..3).all(|number| !receive(number, "anna")));
    office.says("Good mail has been taken for viruses", "");
}

#[test]
fn rule_that_holds_all_incoming_mail_is_noticed() {
    let office = Office::start(1);
    office.edit("/- require passes=\"virus spam\"", "warn hold=\"looks odd\"");
    office.cluster.apply_config();
    let receive = |number| office.receive(1, &format!("f{number}@example.org"), "anna");
    wait_for("the first hold", PATIENCE, || receive(0).then_some(()));
    assert!((1..6).all(receive));
    office.says("Most mail from the Internet has been held", "");
}

#[test]
fn programs_that_cannot_be_started_are_an_outage() {
    let office = Office::start(1);
    let router = r#"accept "tickets" domains="+local" local-parts="help" transport="tickets""#;
    // This fails at the same step as a runner that does not answer, which a node with root's rights would not ask.
    let transport = r#"pipe "tickets" command="/bin/cat" user="no-such-user""#;
    office.edit("\nrouters {", &format!("\nrouters {{\n{router}"));
    office.edit("\ntransports {", &format!("\ntransports {{ {transport};"));
    office.cluster.apply_config();
    office.says(FLOWING, "");

    assert!(office.receive(1, FRIEND, "help"));
    office.says("No mail has been delivered to tickets since", "");
}

#[test]
#[ignore = "needs curl"]
fn link_to_the_runbook_leads_a_browser_to_the_installed_book() {
    let mut office = Office::start(1);
    let programs = office.cluster.dir().join("usr/bin");
    let book = office.cluster.dir().join("usr/share/doc/ppswitch/html");
    fs::create_dir_all(&programs).unwrap();
    fs::create_dir_all(book.join("guides")).unwrap();
    fs::write(book.join("runbook.html"), "<h1>Runbook</h1>").unwrap();
    assert!(Command::new("cp").arg(program("ppswd")).arg(&programs).status().unwrap().success());
    office.0.cluster.terminate(1);
    office.0.cluster.restart_released(1, &programs);
    office.cluster.wait_ready(1);

    let http = office.cluster.node(1).http;
    let browser = Command::new("curl")
        .args(["-sL", "--noproxy", "*", "-H", "Accept: text/html", "-w", " %{url_effective}"])
        .arg(format!("http://{http}/runbook/PpswNoMail"))
        .output();
    let seen = String::from_utf8(browser.unwrap().stdout).unwrap();
    assert_eq!(seen, format!("<h1>Runbook</h1> http://{http}/manual/runbook.html#ppswnomail"));
    for name in ["guides", "missing.html", "runbook.html/x", "%00", "..%2Fhtml%2Frunbook.html"] {
        assert_eq!(http_status(http, &format!("/manual/{name}")), Some(404), "{name}");
    }
}

#[test]
fn clean_restart_keeps_the_last_counts_and_bounces_are_not_accepted_mail() {
    let mut office = Office::start(1);
    office.ctl("suspend example.org --reason test");
    office.submit(1, "anna", "example.org", 7);
    office.ctl("queue bounce --all --reason test");
    office.0.cluster.terminate(1);
    office.0.cluster.restart(1);
    office.cluster.wait_ready(1);
    wait_for("the counts", PATIENCE, || {
        let accepted = &office.cluster.ctl_json(&["traffic"])["outcomes"][0];
        (accepted["total"] == 7).then_some(())
    });
    let overview = office.sign_in("olga").get(CONSOLE);
    assert!(overview.contains("user=anna") && overview.contains(">7<"), "{overview}");
    assert!(office.cluster.figure(1, "ppsw_possible_duplicates_total", "").is_some());
}
