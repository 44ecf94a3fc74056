//! The mail log on standard output, with readers that keep up, hang or go away.

use std::{
    fs::{self, File},
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    patient, wait_for,
};

/// Restarts the node with this `log_stdout`, and with redirections in which `$0` is `output`.
fn restart(cluster: &mut Cluster, format: &str, redirections: &str, output: &Path) {
    let path = cluster.node_dir(1).join("ppswd.toml");
    let settings = fs::read_to_string(&path).unwrap();
    let others = settings.lines().filter(|line| !line.starts_with("log_stdout"));
    fs::write(path, Vec::from_iter(others).join("\n")).unwrap();
    if !format.is_empty() {
        cluster.configure(1, &format!("log_stdout = {format:?}"));
    }
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("exec \"$@\" {redirections}")]).arg(output);
    cluster.restart_through(1, shell);
    cluster.wait_ready(1);
}

fn read_log(cluster: &Cluster, name: &str) -> String {
    fs::read_to_string(cluster.node_dir(1).join("log").join(name)).unwrap()
}

/// Sends messages to 50 recipients each, and waits until the file says that they are delivered.
fn deliver(cluster: &Cluster, messages: usize) {
    let completed = || read_log(cluster, "mainlog").matches(" Completed").count();
    let expected = completed() + messages;
    let recipients: Vec<String> = (0..50).map(|n| format!("r{n}@example.org")).collect();
    let recipients: Vec<&str> = recipients.iter().map(String::as_str).collect();
    for _ in 0..messages {
        let content = b"Subject: x\r\n\r\nx\r\n";
        send_message(cluster.node(1).smart, "a@example.org", &recipients, content).unwrap();
    }
    wait_for("the deliveries", PATIENCE, || (completed() >= expected).then_some(()));
}

#[test]
fn standard_output_gets_the_lines_of_one_file_on_request() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let output = cluster.dir().join("stdout");
    cluster.terminate(1);
    for (format, file) in [("text", "mainlog"), ("json", "events.jsonl"), ("", "mainlog")] {
        let before = read_log(&cluster, file).len();
        restart(&mut cluster, format, ">\"$0\"", &output);
        deliver(&cluster, 1);
        cluster.terminate(1);
        let logged = read_log(&cluster, file);
        let expected = if format.is_empty() { "" } else { &logged[before..] };
        assert_eq!(fs::read_to_string(&output).unwrap(), expected, "{format}");
    }
}

#[test]
fn reader_that_hangs_or_leaves_stops_neither_mail_nor_the_shutdown() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let pipe = cluster.dir().join("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let open = || File::options().read(true).write(true).open(&pipe).unwrap();
    cluster.terminate(1);

    for redirections in [">\"$0\"", ">\"$0\" 2>&1"] {
        let _reader = open();
        restart(&mut cluster, "json", redirections, &pipe);
        // These lines fill the pipe several times.
        deliver(&cluster, 10);
        let begun = Instant::now();
        cluster.terminate(1);
        assert!(begun.elapsed() < patient(Duration::from_secs(10)), "{redirections}");
    }
    assert!(read_log(&cluster, "process.log").contains("has not taken all of the mail log"));

    let reader = open();
    restart(&mut cluster, "text", ">\"$0\"", &pipe);
    drop(reader);
    deliver(&cluster, 1);
    wait_for("an arrival, 50 deliveries and a completion to be counted", PATIENCE, || {
        (cluster.figure(1, "ppsw_maillog_stdout_lost_total", "")? == 52.0).then_some(())
    });
    assert_eq!(read_log(&cluster, "process.log").matches("loses lines").count(), 1);
}
