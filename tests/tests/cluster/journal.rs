//! Tests a node's output to the journal: lines with priorities, and no error when it stops cleanly.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use ppsw_tests::{client::send_message, cluster::Cluster, process::program};

/// Returns the value of `JOURNAL_STREAM` with which a file stands in for the journal.
fn stream_of(file: &Path) -> PathBuf {
    let file = fs::metadata(file).unwrap();
    format!("{}:{}", file.dev(), file.ino()).into()
}

#[test]
fn each_line_of_a_fatal_error_has_its_priority_only_in_the_journal() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("ppswd.toml");
    let journal = dir.path().join("journal");
    fs::write(&config, "name = [\n").unwrap();
    let output = |stream: &Path| {
        let mut command = Command::new(program("ppswd"));
        command.args(["run", "--config"]).arg(&config).stderr(fs::File::create(&journal).unwrap());
        assert!(!command.env("JOURNAL_STREAM", stream_of(stream)).status().unwrap().success());
        fs::read_to_string(&journal).unwrap()
    };
    let text = output(&journal);
    assert!(text.lines().count() > 1 && text.lines().all(|line| line.starts_with("<3>")), "{text}");
    // The variable was inherited, and describes another file.
    assert_eq!(output(&config), text.replace("<3>", ""));
}

#[test]
fn clean_stop_under_traffic_logs_no_error() {
    let mut cluster = Cluster::start();
    let log = cluster.process_log(1);
    let busy = cluster.node(2).smart;
    cluster.terminate(1);
    for _ in 0..3 {
        let before = fs::read_to_string(&log).unwrap().len();
        cluster.restart_with(1, &[("JOURNAL_STREAM", stream_of(&log))]);
        cluster.wait_ready(1);
        let has_ended = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                for _ in (0..10_000).take_while(|_| !has_ended.load(Ordering::Relaxed)) {
                    // A message may be deferred while the leaders change.
                    let _ = send_message(busy, "a@example.org", &["b@example.org"], b"\r\nx\r\n");
                }
            });
            thread::sleep(Duration::from_secs(1));
            cluster.terminate(1);
            has_ended.store(true, Ordering::Relaxed);
        });
        let text = fs::read_to_string(&log).unwrap().split_off(before);
        assert!(text.contains("ready to serve"), "{text}");
        for line in text.lines() {
            let level = line.split_whitespace().nth(1);
            let priority = if level == Some("WARN") { "<4>" } else { "<6>" };
            assert!(level != Some("ERROR") && line.starts_with(priority), "{line}\n\n{text}");
        }
    }
}
