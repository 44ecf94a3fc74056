//! A node whose wall clock jumps.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::PathBuf,
    process::Command,
    time::Duration,
};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE, http_get},
    wait_for,
};
use tempfile::TempDir;

/// A wall clock that the test can change while programs run.
pub(super) struct Clock {
    dir: TempDir,
}

impl Clock {
    pub(super) fn new() -> Self {
        let clock = Self { dir: tempfile::tempdir().unwrap() };
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../chaos/shim/clock.c");
        let mut compiler = Command::new("cc");
        compiler.args(["-std=gnu11", "-O1", "-shared", "-fPIC", "-o"]).arg(clock.path("clock.so"));
        let output = compiler.args([source, "-ldl", "-lpthread"]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        fs::write(clock.path("offset"), 0_i64.to_ne_bytes()).unwrap();
        clock
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn environment(&self) -> [(&'static str, PathBuf); 2] {
        [("LD_PRELOAD", self.path("clock.so")), ("PPSW_CLOCK_OFFSET", self.path("offset"))]
    }

    pub(super) fn set(&self, ahead: Duration) {
        // Write in place, because the file is mapped.
        let file = File::options().write(true).open(self.path("offset")).unwrap();
        let offset = i64::try_from(ahead.as_nanos()).unwrap();
        file.write_all_at(&offset.to_ne_bytes(), 0).unwrap();
    }
}

#[test]
fn node_with_a_wrong_clock_steps_back_and_bounces_nothing() {
    const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
    let (clock, mut cluster) = (Clock::new(), Cluster::start());
    cluster.kill(3);
    cluster.restart_with(3, &clock.environment());
    cluster.wait_ready(3);
    cluster.kill_sink();
    let content = b"Subject: waits\r\n\r\nx\r\n";
    send_message(cluster.node(3).smart, "a@example.org", &["b@example.org"], content).unwrap();
    wait_for("an attempt", PATIENCE, || {
        cluster.ctl(&["queue", "list"]).1.contains("deferred").then_some(())
    });
    let id = cluster.ctl_json(&["queue", "list"])[0]["id"].clone();

    // The message is due at once by the wrong clock, and far older than any retry rule allows.
    clock.set(YEAR);
    wait_for("node 3 to hand over its partition", PATIENCE, || {
        cluster.leaders().iter().all(|(_, leader)| [1, 2].contains(leader)).then_some(())
    });
    let (code, why) = http_get(cluster.node(3).http, "/readyz").unwrap();
    assert!(code == 503 && why.contains("clock"), "{why}");
    let status = cluster.ctl_json(&["status"]);
    let offset = |node: usize| status["nodes"][node - 1]["clock_offset_seconds"].as_f64().unwrap();
    assert!(offset(1).abs() < 5.0 && (offset(3) - YEAR.as_secs_f64()).abs() < 5.0, "{status}");

    clock.set(Duration::ZERO);
    cluster.wait_ready(3);
    let limit = Command::new("date").args(["-u", "-d", "2 days", "+%F"]).output().unwrap().stdout;
    let limit = String::from_utf8(limit).unwrap();
    wait_for("a next attempt by the right clock", PATIENCE, || {
        let queue = cluster.ctl_json(&["queue", "list"]);
        assert!(queue.as_array()?.len() == 1 && queue[0]["id"] == id, "{queue}");
        (queue[0]["next_retry"].as_str()? < limit.as_str()).then_some(())
    });
}
