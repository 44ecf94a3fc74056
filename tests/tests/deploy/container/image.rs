//! Runs containers of the image with `podman run`.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::MetadataExt,
    process::Output,
    time::{Duration, Instant},
};

use ppsw_tests::{client::Client, cluster::PATIENCE, manual::Procedure, patient, wait_for};
use serde_json::Value;

use super::{GUIDE, is_whole};
use crate::{
    podman::{IMAGE, Podman},
    root, said,
};

/// The user of the image.
const USER: u32 = 2525;

/// A container that obeys SIGTERM ends within this time.
const PROMPTLY: Duration = Duration::from_secs(3);

/// Options for a node that is a cluster by itself, and has no rights that it does not need.
const ALONE: &str = "--read-only --read-only-tmpfs=false --cap-drop=ALL --env=PPSW_FOUND=yes \
                     --security-opt=no-new-privileges --env=PPSW_NAME=ppsw-1.example.org";

/// A listener without a balancer, which no variable can describe.
const SETTINGS: &str = r#"
name = "mounted.example.org"
[[listener]]
service = "smtp"
address = "${PPSW_ADDRESS}:2526"
"#;

/// The store has a name that only the resolver's search list completes.
const POLICY: &str = r#"
acl "local" {
    rcpt {
        accept domains="store.example program.example"
        deny message="relaying is not permitted"
    }
}
routers {
    accept "program" domains="program.example" transport="program"
    manualroute "store" route="dovecot" transport="store"
}
transports {
    pipe "program" command="/bin/sh /program"
    lmtp "store" port=24
}
"#;

/// Its child outlives it, so the first process of the container has to reap that.
const PROGRAM: &str = "cat >/dev/null; sleep 0.2 >/dev/null 2>&1 &";

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Runs a line of shell on Podman's machine.
fn shell(podman: &Podman, line: &str) -> Output {
    podman.command("sh").args(["-ec", line]).output().unwrap()
}

#[track_caller]
fn follow(podman: &Podman, line: &str) -> String {
    let output = shell(podman, line);
    assert!(output.status.success(), "{line}: {}", said(&output));
    String::from_utf8(output.stdout).unwrap()
}

fn succeeds(podman: &Podman, line: &str) -> bool {
    podman.attempt(&words(line)).status.success()
}

#[track_caller]
fn until_printed(podman: &Podman, container: &str, text: &str) {
    wait_for(&format!("{container} to print {text}"), PATIENCE, || {
        podman.logs(container).contains(text).then_some(())
    });
}

/// Starts a node, and waits until it is ready.
#[track_caller]
fn start(podman: &Podman, name: &str, options: &str) {
    podman.run(&words(&format!("run --detach --name={name} {options} {IMAGE}")));
    wait_for(&format!("{name} to be ready"), PATIENCE, || {
        assert_eq!(podman.inspect(name)["State"]["Running"], true, "{name} has ended");
        succeeds(podman, &format!("exec {name} ppswd health --ready")).then_some(())
    });
}

/// Stops a container, which must not need SIGKILL, and returns its exit code.
#[track_caller]
fn stop_promptly(podman: &Podman, container: &str) -> Value {
    let begun = Instant::now();
    podman.run(&["stop", "--time=60", container]);
    assert!(begun.elapsed() < patient(PROMPTLY), "{container}: {:?}", begun.elapsed());
    podman.inspect(container)["State"]["ExitCode"].take()
}

#[test]
#[ignore = "needs root and Podman"]
fn single_containers_do_what_their_options_say() {
    let podman = Podman::new();
    fs::write(podman.path("ppswd.toml"), SETTINGS).unwrap();
    variables_are_enough(&podman);
    settings_are_mounted(&podman);
    command_is_run(&podman);
    mail_is_delivered_as_any_user(&podman);
}

/// Also, a volume for the logs is used, without a limit.
fn variables_are_enough(podman: &Podman) {
    let volumes = "-v data:/var/lib/ppswd -v logs:/var/log/ppswd -v credentials:/run/ppswd";
    let policy = "--env=PPSW_CONFIG=/usr/share/doc/ppswitch/examples/starter";
    start(podman, "plain", &format!("{ALONE} {volumes} {policy} --env=PPSW_PROXY_FROM=10.0.0.0/8"));
    // The credentials show that the node runs as the user of the image.
    let key = podman.volume("credentials").join("admin/key.pem");
    assert_eq!(fs::metadata(key).unwrap().uid(), USER);
    assert!(podman.volume("logs").join("mainlog").exists());
    let settings = fs::read_to_string(podman.volume("data").join("ppswd.toml")).unwrap();
    assert!(!settings.contains("log_max_bytes"), "{settings}");
    podman.run(&["stop", "plain"]);
    assert_eq!(podman.inspect("plain")["State"]["ExitCode"], 0);
}

/// This node has an IPv6 address, only one volume, and the entry point of earlier releases.
fn settings_are_mounted(podman: &Podman) {
    let options = format!(
        "--network=host -v only:/var/lib/ppswd -v {}:/etc/ppswd/ppswd.toml:ro \
         --entrypoint=/usr/lib/ppswitch/ppswd-entry --env=PPSW_ADDRESS=::1 \
         --env=PPSW_FOUND=mounted.example.org --env=PPSW_CREDENTIALS=/var/lib/ppswd/credentials \
         --env=PPSW_CONFIG=/usr/share/doc/ppswitch/examples/starter",
        podman.path("ppswd.toml")
    );
    start(podman, "mounted", &options);
    let greeting = said(&shell(podman, "bash -c 'head -n 1 </dev/tcp/::1/2526'"));
    assert!(greeting.starts_with("220 mounted.example.org"), "{greeting}");
    assert!(podman.volume("only").join("mail-log/mainlog").exists());
    podman.run(&["stop", "mounted"]);
}

/// The command after the image takes the place of the node, with its exit code and its signals.
fn command_is_run(podman: &Podman) {
    let run = format!("podman run {ALONE} -v unused:/var/lib/ppswd");
    let checked =
        shell(podman, &format!("{run} {IMAGE} ppswd check --config /var/lib/ppswd/ppswd.toml"));
    assert!(checked.status.success(), "{}", said(&checked));
    assert!(!podman.volume("unused").join("identity").exists(), "it has founded a cluster");
    // A command that is not about the node needs no variables.
    let ended = shell(podman, &format!("podman run {IMAGE} sh -c 'exit 7'"));
    assert_eq!(ended.status.code(), Some(7), "{}", said(&ended));

    let script =
        "trap 'echo hung up' HUP; trap 'exit 9' TERM; echo set; while sleep 0.1; do :; done";
    podman.run(&["run", "--detach", "--name=traps", IMAGE, "sh", "-c", script]);
    until_printed(podman, "traps", "set\n");
    podman.run(&["kill", "--signal=HUP", "traps"]);
    until_printed(podman, "traps", "hung up");
    assert_eq!(stop_promptly(podman, "traps"), 9);
    // As the first process, this one would ignore the signal.
    podman.run(&[
        "run",
        "--detach",
        "--name=sleeps",
        IMAGE,
        "sh",
        "-c",
        "echo set; exec sleep 600",
    ]);
    until_printed(podman, "sleeps", "set\n");
    assert_eq!(stop_promptly(podman, "sleeps"), 128 + 15);
}

/// Each node has a new named volume, and delivers to a store and to a program.
fn mail_is_delivered_as_any_user(podman: &Podman) {
    let policy = podman.path("policy");
    fs::create_dir(&policy).unwrap();
    fs::write(format!("{policy}/policy.kdl"), POLICY).unwrap();
    let program = podman.path("program");
    fs::write(&program, PROGRAM).unwrap();
    podman.run(&words("network create --subnet=172.30.27.0/24 mail"));
    podman.run(&words(&format!(
        "run --detach --name=store --network=mail --ip=172.30.27.24 --user=0 \
         --network-alias=dovecot.mail.svc.cluster.local --env=SINK_ADDRESS=172.30.27.24 \
         -v {}:/sink:ro {IMAGE} perl /sink",
        root().join("deploy/container/sink").display()
    )));
    for (user, format) in [("1000:0", "text"), ("1234:1234", "json")] {
        let options = format!(
            "{ALONE} --user={user} --network=mail --dns-search=mail.svc.cluster.local \
             --env=PPSW_LOG_STDOUT={format} \
             -v {format}:/var/lib/ppswd -v {policy}:/etc/ppswd/config:ro \
             -v {program}:/program:ro -v {}:/etc/ppswd/ppswd.toml:ro",
            podman.path("ppswd.toml")
        );
        start(podman, format, &options);
        let recipient = format!("{format}@store.example");
        send(podman, format, &[&recipient, "one@program.example", "two@program.example"]);
        until_printed(podman, "store", &format!("to <{recipient}>"));
        wait_for("the mail log on standard output", PATIENCE, || {
            let log = podman.run(&["logs", format]);
            let is_logged = |address| has_delivery(&log, format, address);
            [&recipient, "one@program.example", "two@program.example"]
                .into_iter()
                .all(is_logged)
                .then_some(())
        });
        wait_for("the orphans to be reaped", Duration::from_secs(10), || {
            let processes = podman.run(&["exec", format, "sh", "-c", "cat /proc/[0-9]*/stat || :"]);
            assert!(processes.contains("(ppswd)"), "{processes}");
            (!processes.contains("(sleep)") && !processes.contains(") Z ")).then_some(())
        });
        let status = podman.run(&["exec", format, "ppswctl", "status"]);
        assert!(status.contains("Mail is flowing"), "{status}");
        podman.run(&["stop", format]);
    }
}

fn send(podman: &Podman, container: &str, recipients: &[&str]) {
    let address = SocketAddr::new(podman.address(container).parse().unwrap(), 2526);
    let mut client = podman.on_network(|| Client::connect_from([0; 4].into(), address)).unwrap();
    client.ehlo().unwrap();
    let reply = client.send("you@example.net", recipients, b"Subject: test\r\n\r\nHello\r\n");
    assert_eq!(reply.unwrap().code, 250);
    client.quit();
}

/// Whether a log has a delivery. In JSON, all its lines must be events.
fn has_delivery(log: &str, format: &str, address: &str) -> bool {
    if format == "text" {
        return log.contains(&format!("> {address} "));
    }
    let events = log.lines().map(|line| serde_json::from_str::<Value>(line).expect(line));
    events.filter(|event| event["event"] == "delivery" && event["address"] == address).count() > 0
}

/// Returns the guide's commands for one of three machines, which all are Podman's machine here.
fn on_machine(number: u8) -> Vec<String> {
    let guide = Procedure::of(GUIDE, "Run nodes with Podman")
        .with("PPSW_NAME=ppsw-1", format!("PPSW_NAME=ppsw-{number}"))
        .with("PPSW_ADDRESS=192.0.2.1", format!("PPSW_ADDRESS=192.0.2.{number}"))
        .with("--name ppswd", format!("--name ppsw-{number}"))
        .with("exec ppswd", format!("exec ppsw-{number}"))
        .with(" ppswd:", format!(" ppsw-{number}:"))
        .with("./policy", root().join("deploy/starter").display());
    let text = guide.text().replace("\\\n", "");
    let tag = regex::Regex::new(r"localhost/ppswitch:\S+").unwrap();
    tag.replace(&text, IMAGE).lines().map(str::to_owned).collect()
}

#[test]
#[ignore = "needs root and Podman"]
fn three_containers_form_a_cluster_as_the_guide_says() {
    let podman = Podman::new();
    follow(&podman, "for number in 1 2 3; do ip address add 192.0.2.$number/32 dev lo; done");
    let [first, second, third] = [1, 2, 3].map(on_machine);
    let [run, create_token, give_token, clear, copy, push] = [0, 1, 2, 3, 4, 5];

    // The founder waits for its peers, and the others for a token. Both can be stopped meanwhile.
    follow(&podman, &first[run]);
    until_printed(&podman, "ppsw-1", "192.0.2.2");
    stop_promptly(&podman, "ppsw-1");
    assert!(!podman.volume("ppsw-1").join("identity").exists(), "it has not waited");
    podman.run(&["start", "ppsw-1"]);
    follow(&podman, &second[run]);
    follow(&podman, &third[run]);
    let token = wait_for("a token", PATIENCE, || {
        let output = shell(&podman, &first[create_token]);
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    });
    until_printed(&podman, "ppsw-2", "ppswctl token create");
    stop_promptly(&podman, "ppsw-2");
    podman.run(&["start", "ppsw-2"]);
    for machine in [&second, &third] {
        follow(&podman, &machine[give_token].replace("TOKEN", token.trim()));
    }

    // This node has no credential.
    wait_for("three nodes that are up", PATIENCE, || {
        let status = podman.attempt(&words("exec ppsw-3 ppswctl --json status")).stdout;
        serde_json::from_slice(&status).ok().filter(is_whole)
    });
    for step in [clear, copy, push, clear, copy, push] {
        follow(&podman, &third[step]);
    }
    let is_ready = "exec ppsw-1 ppswd health --ready";
    wait_for("a node to be ready", PATIENCE, || succeeds(&podman, is_ready).then_some(()));

    // A node that starts alone is healthy, so that the engine leaves it running, but not ready.
    podman.run(&words("stop ppsw-1 ppsw-2 ppsw-3"));
    podman.run(&["start", "ppsw-1"]);
    wait_for("a node to be healthy", PATIENCE, || {
        succeeds(&podman, "healthcheck run ppsw-1").then_some(())
    });
    assert!(!succeeds(&podman, is_ready));
    podman.run(&["start", "ppsw-2"]);
    wait_for("a majority", PATIENCE, || succeeds(&podman, is_ready).then_some(()));
}
