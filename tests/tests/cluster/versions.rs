//! Versions of policy and tables on a cluster: they are pushed, activated on all nodes and rolled
//! back, also while nodes die.

use std::{
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use ppsw_tests::{client::Client, cluster::Cluster, process::program, wait_for};
use serde_json::Value;

const PATIENCE: Duration = Duration::from_secs(60);
const ALIASES: &str = "domains/botolph.cam.ac.uk/aliases";

/// Copies the cluster's configuration, so that a test can edit it.
fn copy(cluster: &Cluster, name: &str) -> PathBuf {
    let to = cluster.dir().join(name);
    let done = Command::new("cp").arg("-a").arg(cluster.dir().join("config")).arg(&to).status();
    assert!(done.unwrap().success());
    to
}

fn append(dir: &Path, file: &str, line: &str) {
    let path = dir.join(file);
    let mut text = fs::read_to_string(&path).unwrap_or_default();
    writeln!(text, "{line}").unwrap();
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

/// Version and generation of each node.
fn running(cluster: &Cluster) -> Vec<(Option<u64>, Option<u64>)> {
    let status = cluster.ctl_json(&["tables", "status"]);
    let rows = status.as_array().unwrap();
    rows.iter().map(|row| (row["version"].as_u64(), row["generation"].as_u64())).collect()
}

fn push(cluster: &Cluster, dir: &Path, more: &[&str]) -> (i32, String) {
    let arguments = [&["tables", "push", dir.to_str().unwrap(), "--reason", "a test"], more];
    cluster.ctl(&arguments.concat())
}

/// Starts a push to a given node in a separate process.
fn push_at(cluster: &Cluster, node: u64, dir: &Path) -> Child {
    Command::new(program("ppswctl"))
        .args(["--json", "--address", &cluster.node(node).control.to_string(), "--credentials"])
        .arg(cluster.dir().join("admin"))
        .args(["tables", "push"])
        .arg(dir)
        .args(["--reason", &format!("at node {node}")])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Returns the code of a node's reply to a recipient.
fn answer(cluster: &Cluster, node: u64, recipient: &str) -> u16 {
    let mut client = Client::connect(cluster.node(node).mx).unwrap();
    client.ehlo().unwrap();
    client.command("MAIL FROM:<someone@example.org>").unwrap();
    let code = client.command(&format!("RCPT TO:<{recipient}>")).unwrap().code;
    client.quit();
    code
}

#[test]
fn push_runs_everywhere_and_can_be_rolled_back() {
    let cluster = Cluster::start();
    let ours = "doorkeepers@botolph.cam.ac.uk";
    assert_eq!(cluster.ctl_json(&["tables", "versions"])["active"], 1);
    let (code, text) = push(&cluster, &cluster.dir().join("config"), &["--json"]);
    let unchanged: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((code, &unchanged["changed"]), (0, &Value::Bool(false)), "{text}");
    assert!((1..=3).all(|node| answer(&cluster, node, ours) == 550));

    let dir = copy(&cluster, "second");
    append(&dir, ALIASES, "doorkeepers: spqr3@hermes.cam.ac.uk");
    let (code, text) = push(&cluster, &dir, &["--json", "--author", "a doorkeeper"]);
    assert_eq!(code, 0, "{text}");
    let pushed: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(pushed["nodes"], serde_json::json!([1, 2, 3]), "{text}");
    // Only one file has changed.
    assert_eq!(pushed["sent"]["files"], 1, "{text}");
    assert_eq!(running(&cluster), [(Some(2), Some(2)); 3]);
    assert!((1..=3).all(|node| answer(&cluster, node, ours) == 250));
    let (code, text) = cluster.ctl(&["tables", "get", ALIASES, "DOORKEEPERS"]);
    assert_eq!((code, text.trim()), (0, "exact doorkeepers: spqr3@hermes.cam.ac.uk"));
    assert_eq!(cluster.ctl(&["tables", "get", ALIASES, "nobody"]).0, 1);
    let (code, text) = cluster.ctl(&["tables", "diff", "1", "2"]);
    assert_eq!(code, 0);
    assert!(
        text.contains("1 added, 0 removed, 0 changed") && text.contains("+ doorkeepers"),
        "{text}"
    );

    // Errors are refused with their position, and suspicious changes need `--force`. All nodes keep
    // the active version.
    let wrong = copy(&cluster, "wrong");
    let policy = fs::read_to_string(wrong.join("policy.kdl")).unwrap();
    fs::write(wrong.join("policy.kdl"), policy.replacen("require ", "requires ", 1)).unwrap();
    let (code, text) = push(&cluster, &wrong, &[]);
    assert_eq!(code, 1, "{text}");
    assert!(text.contains("policy.kdl:") && text.contains("require"), "{text}");
    let short = copy(&cluster, "short");
    let aliases = fs::read_to_string(short.join("users/cam_aliases")).unwrap();
    let few: Vec<&str> = aliases.lines().take(1).collect();
    fs::write(short.join("users/cam_aliases"), few.join("\n") + "\n").unwrap();
    let (code, text) = push(&cluster, &short, &[]);
    assert_eq!(code, 1, "{text}");
    assert!(text.contains("users/cam_aliases") && text.contains("--force"), "{text}");
    assert_eq!(running(&cluster), [(Some(2), Some(2)); 3]);
    let (code, text) = push(&cluster, &short, &["--force"]);
    assert_eq!(code, 0, "{text}");
    assert_eq!(running(&cluster), [(Some(3), Some(3)); 3]);

    let (code, text) = cluster.ctl(&["tables", "rollback", "1", "--reason", "too hasty"]);
    assert_eq!(code, 0, "{text}");
    assert_eq!(running(&cluster), [(Some(1), Some(4)); 3]);
    cluster.confirm();
    assert!((1..=3).all(|node| answer(&cluster, node, ours) == 550));
    assert_eq!(cluster.ctl(&["tables", "rollback", "17", "--reason", "no such"]).0, 1);
    let history = cluster.ctl_json(&["tables", "versions"])["history"].clone();
    assert_eq!(history[0]["kind"], "rollback");
    assert_eq!(history[0]["reason"], "too hasty");
    assert_eq!(history[2]["author"], "a doorkeeper");

    // A viewer can read, but not change anything.
    assert_eq!(cluster.ctl(&["--viewer", "tables", "status"]).0, 0);
    let rollback = ["--viewer", "tables", "rollback", "2", "--reason", "x"];
    let (code, text) = cluster.ctl(&rollback);
    assert!(code == 1 && text.contains("needs admin credentials"), "{code} {text}");
}

/// Files from other editors or mail systems are either understood, or refused with line and reason.
#[test]
fn push_accepts_only_files_that_mail_can_use() {
    let cluster = Cluster::start();
    let dir = copy(&cluster, "second");
    let clean = fs::read_to_string(dir.join(ALIASES)).unwrap();
    let of_windows = format!("\u{feff}doorkeepers :spqr3@hermes.cam.ac.uk\n{clean}");
    let of_windows: Vec<u8> = of_windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(dir.join(ALIASES), of_windows).unwrap();
    let (code, text) = push(&cluster, &dir, &[]);
    assert_eq!(code, 0, "{text}");
    let ours = "doorkeepers@botolph.cam.ac.uk";
    assert!((1..=3).all(|node| answer(&cluster, node, ours) == 250));

    let old = "root: spqr3@hermes.cam.ac.uk\nvacation: \"|/usr/bin/vacation spqr3\"\neveryone: :include:/etc/all\n";
    fs::write(dir.join(ALIASES), format!("{clean}{old}")).unwrap();
    let file = dir.join(ALIASES).display().to_string();
    let set = ["domains", "set", "Botolph.cam.ac.uk", "--aliases", &file];
    for (code, text) in [push(&cluster, &dir, &["--force"]), cluster.ctl(&set)] {
        assert_eq!(code, 1, "{text}");
        let line = clean.lines().count() + 2;
        let program = format!("{ALIASES}:{line}: ");
        assert!(text.contains(&program) && text.contains("would run a program"), "{text}");
        assert!(text.contains("would read a file"), "{text}");
    }
    assert_eq!(running(&cluster), [(Some(2), Some(2)); 3]);
    assert!((1..=3).all(|node| answer(&cluster, node, ours) == 250));
}

#[test]
fn tables_of_users_can_be_changed_separately() {
    let cluster = Cluster::start();
    let members = cluster.dir().join("members");
    fs::write(&members, "spqr3@hermes.cam.ac.uk\nspqr4@hermes.cam.ac.uk\nspqr6@hermes.cam.ac.uk\n")
        .unwrap();
    let set = ["lists", "set", "punting", "--members", members.to_str().unwrap()];
    let (code, text) = cluster.ctl(&set);
    assert_eq!(code, 0, "{text}");
    assert_eq!(running(&cluster), [(Some(1), Some(2)); 3]);
    let get = ["tables", "get", "lists/punting/members", "spqr6@hermes.cam.ac.uk"];
    assert_eq!(cluster.ctl(&get).0, 0);

    // A push keeps the changed table and reports this.
    let dir = copy(&cluster, "second");
    append(&dir, ALIASES, "doorkeepers: spqr3@hermes.cam.ac.uk");
    let (code, text) = push(&cluster, &dir, &[]);
    assert_eq!(code, 0, "{text}");
    assert!(text.contains("lists/punting/members stays"), "{text}");
    assert_eq!(cluster.ctl(&get).0, 0);

    // If a list loses most of its members, it is probably a mistake.
    let many: Vec<String> = (1..=6).map(|n| format!("spqr{n}@hermes.cam.ac.uk\n")).collect();
    fs::write(&members, many.concat()).unwrap();
    assert_eq!(cluster.ctl(&set).0, 0);
    fs::write(&members, "spqr3@hermes.cam.ac.uk\n").unwrap();
    let (code, text) = cluster.ctl(&set);
    assert!(code == 1 && text.contains("--force"), "{code} {text}");

    assert_eq!(cluster.ctl(&["lists", "reset", "punting"]).0, 0);
    assert_eq!(cluster.ctl(&get).0, 1);
}

#[test]
fn concurrent_pushes_never_share_a_generation() {
    let cluster = Cluster::start();
    let mut winners = 0;
    let mut rounds = 0;
    // Whether two pushes meet depends on the scheduler.
    while rounds < 5 || winners == 2 * rounds {
        assert!(rounds < 30, "no two pushes met");
        let round = rounds;
        rounds += 1;
        let dirs = [1, 2].map(|node| {
            let dir = copy(&cluster, &format!("round-{round}-{node}"));
            append(&dir, ALIASES, &format!("doorkeepers-{node}: spqr{node}@hermes.cam.ac.uk"));
            append(&dir, ALIASES, &format!("round: spqr{}@hermes.cam.ac.uk", 1 + round % 9));
            dir
        });
        let before = running(&cluster)[0].1.unwrap();
        let pushes = [push_at(&cluster, 1, &dirs[0]), push_at(&cluster, 2, &dirs[1])];
        let ended = pushes.map(|push| push.wait_with_output().unwrap());
        let text = |output: &std::process::Output| {
            String::from_utf8_lossy(&[&*output.stdout, &*output.stderr].concat()).into_owned()
        };
        let won = ended.iter().filter(|output| output.status.success()).count();
        let after = running(&cluster);
        assert!(after.iter().all(|node| node == &after[0]), "{after:?}");
        // Both may succeed, one after the other, but never with the same generation.
        assert_eq!(after[0].1.unwrap() - before, won as u64);
        for lost in ended.iter().filter(|output| !output.status.success()) {
            let text = text(lost);
            assert_eq!(lost.status.code(), Some(1), "{text}");
            assert!(text.contains("is active now") && text.contains("at node"), "{text}");
        }
        assert!(won >= 1, "{} {}", text(&ended[0]), text(&ended[1]));
        winners += won;
    }
    println!("of {rounds} pairs of pushes, {winners} pushes became active");
}

#[test]
fn nodes_that_die_during_a_push_agree_on_a_version() {
    let mut cluster = Cluster::start();
    for round in 0..9_u64 {
        let dir = copy(&cluster, &format!("round-{round}"));
        append(&dir, ALIASES, &format!("round-{round}: spqr1@hermes.cam.ac.uk"));
        // A large table, so that the push takes a moment. It only grows, because a push routes every name that it removes.
        let many: String = (0..60_000 + round).map(|n| format!("r{n}.example sink\n")).collect();
        fs::write(dir.join("tables/many"), many).unwrap();
        let control = wait_for("a control leader", PATIENCE, || {
            let leader = cluster.ctl_json(&["status"])["control"]["leader"].as_u64();
            leader.filter(|leader| *leader > 0)
        });
        let coordinator = 1 + control % 3;
        // Kill the control leader, the node that received the push, and the third node in turn.
        let victim = [control, coordinator, 1 + coordinator % 3][(round % 3) as usize];
        let asked = push_at(&cluster, coordinator, &dir);
        thread::sleep(Duration::from_millis(40 * (1 + round / 3)));
        cluster.kill(victim);
        let ended = asked.wait_with_output().unwrap();
        cluster.restart(victim);
        cluster.wait_ready(victim);
        let after = wait_for("one version everywhere", PATIENCE, || {
            let after = running(&cluster);
            after.iter().all(|node| node == &after[0] && node.0.is_some()).then_some(after)
        });
        let key = format!("round-{round}");
        let taken = cluster.ctl(&["tables", "get", ALIASES, &key]).0 == 0;
        let outcome = if ended.status.success() { "done" } else { "not done" };
        println!(
            "round {round}: killed node {victim} (control leader {control}, asked {coordinator}): {outcome}, \
             active: {taken}, {:?}",
            after[0]
        );
        assert!(taken || !ended.status.success(), "said to be active, and is not");
        if !taken {
            let (code, text) = push(&cluster, &dir, &["--force"]);
            assert_eq!(code, 0, "{text}");
        }
        assert!(
            (1..=3)
                .all(|node| { answer(&cluster, node, &format!("{key}@botolph.cam.ac.uk")) == 250 })
        );
    }
}

/// Measures the time of each message to a node in milliseconds, until `stop` is set.
fn clock_messages(
    address: std::net::SocketAddr,
    stop: Arc<AtomicBool>,
) -> thread::JoinHandle<Vec<f64>> {
    thread::spawn(move || {
        let mut times = Vec::new();
        let mut client = Client::connect(address).unwrap();
        client.ehlo().unwrap();
        while !stop.load(Ordering::Relaxed) {
            let begun = Instant::now();
            let content = b"Subject: clocked\r\n\r\nx\r\n";
            let reply = client.send("a@example.org", &["b@example.org"], content).unwrap();
            assert_eq!(reply.code, 250);
            times.push(begun.elapsed().as_secs_f64() * 1000.0);
            thread::sleep(Duration::from_millis(100));
        }
        times
    })
}

fn clocked(cluster: &Cluster, work: impl FnOnce()) -> Vec<f64> {
    let stop = Arc::new(AtomicBool::new(false));
    let clocks: Vec<_> =
        (1..=3).map(|node| clock_messages(cluster.node(node).smart, Arc::clone(&stop))).collect();
    work();
    stop.store(true, Ordering::Relaxed);
    let mut times: Vec<f64> = clocks.into_iter().flat_map(|clock| clock.join().unwrap()).collect();
    times.sort_by(f64::total_cmp);
    times
}

fn figures(times: &[f64]) -> String {
    let at = |part: f64| times[((times.len() - 1) as f64 * part) as usize];
    format!(
        "n = {}, median {:.1} ms, p99 {:.1} ms, max {:.1} ms",
        times.len(),
        at(0.5),
        at(0.99),
        at(1.0)
    )
}

#[test]
fn million_entries_are_pushed_while_mail_flows() {
    let mut cluster = Cluster::start();
    let dir = copy(&cluster, "million");
    let many: String = (0..1_000_000)
        .map(|n| format!("user{n:07}: user{n:07}@store-{}.example\n", n % 10))
        .collect();
    fs::write(dir.join("tables/million"), &many).unwrap();
    let quiet = clocked(&cluster, || thread::sleep(Duration::from_secs(1)));
    println!("before: {}", figures(&quiet));
    let mut said = String::new();
    let mut took = Duration::ZERO;
    let busy = clocked(&cluster, || {
        let begun = Instant::now();
        let (code, text) = push(&cluster, &dir, &[]);
        took = begun.elapsed();
        assert_eq!(code, 0, "{text}");
        said = text;
    });
    println!("{said}while a million entries were pushed, in {took:?}: {}", figures(&busy));
    assert_eq!(running(&cluster), [(Some(2), Some(2)); 3]);
    let status = cluster.ctl_json(&["tables", "status"]);
    println!("memory: {} bytes for {} entries", status[0]["bytes"], status[0]["entries"]);

    // A change of another table is fast, because the versions share unchanged tables.
    let members = cluster.dir().join("members");
    fs::write(&members, "spqr3@hermes.cam.ac.uk\nspqr4@hermes.cam.ac.uk\nspqr6@hermes.cam.ac.uk\n")
        .unwrap();
    let set = ["lists", "set", "punting", "--members", members.to_str().unwrap()];
    let begun = Instant::now();
    assert_eq!(cluster.ctl(&set).0, 0);
    println!("a list changed beside them in {:?}", begun.elapsed());

    // A node that was down gets the current version before it is ready.
    cluster.kill(3);
    fs::write(&members, "spqr3@hermes.cam.ac.uk\nspqr4@hermes.cam.ac.uk\n").unwrap();
    assert_eq!(cluster.ctl(&[&set[..], &["--force"]].concat()).0, 0);
    cluster.restart(3);
    cluster.wait_ready(3);
    let rows = running(&cluster);
    assert!(rows.iter().all(|row| row == &rows[0]), "{rows:?}");
}

#[test]
fn pull_returns_the_pushed_bytes() {
    let mut cluster = Cluster::start();
    let dir = copy(&cluster, "pushed");
    append(&dir, ALIASES, "  sales :a@x.example #ticket 4711\nteam: a@x.example,\n  b@x.example");
    let utf16 = "\u{feff}key value\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    let saved: [(&str, Vec<u8>); 5] = [
        (ALIASES, fs::read(dir.join(ALIASES)).unwrap()),
        ("tables/odd", "key :value,\n  more\nlast\tline".into()),
        ("tables/marked", "\u{feff}key value\rother value\r".into()),
        ("tables/wide", utf16),
        ("lists/sheet/members", "Name;Email\r\nAnna;anna@x.example\r\n".into()),
    ];
    fs::create_dir_all(dir.join("lists/sheet")).unwrap();
    for (path, content) in &saved {
        fs::write(dir.join(path), content).unwrap();
    }
    cluster.ctl_json(&["policy", "push", dir.to_str().unwrap(), "--reason", "as saved"]);
    for (table, key, value) in [
        (ALIASES, "sales", "a@x.example"),
        (ALIASES, "team", "b@x.example"),
        ("wide", "key", "value"),
        ("lists/sheet/members", "anna@x.example", "anna@x.example"),
    ] {
        let (code, text) = cluster.ctl(&["tables", "get", table, key]);
        assert!(code == 0 && text.contains(value) && !text.contains("ticket"), "{text}");
    }

    // The node that has taken the push is not the only one with the files.
    cluster.kill(1);
    let pulled = cluster.dir().join("pulled");
    cluster.ctl_json(&["policy", "pull", pulled.to_str().unwrap()]);
    for (path, content) in &saved {
        assert_eq!(&fs::read(pulled.join(path)).unwrap(), content, "{path}");
    }
    let push = ["policy", "push", pulled.to_str().unwrap(), "--reason", "again"];
    wait_for("an unchanged push", PATIENCE, || {
        cluster.ctl(&push).1.contains("nothing to do").then_some(())
    });
}

#[test]
fn push_warns_if_forward_from_has_no_key() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let dir = tempfile::tempdir().unwrap();
    let push = |option: &str| {
        let policy = format!("transports {{ smtp \"smtp\" {option} }}");
        fs::write(dir.path().join("policy.kdl"), policy).unwrap();
        let dir = dir.path().to_str().unwrap();
        let (code, said) = cluster.ctl(&["policy", "push", dir, "--force", "--reason", "a test"]);
        assert_eq!(code, 0, "{said}");
        said
    };
    assert!(!push("").contains("forward-from"));
    let option = "forward-from=\"forwarded@mail.keyless.example\"";
    let said = push(option);
    assert!(said.contains("run `ppswctl dkim add mail.keyless.example`"), "{said}");
    cluster.ctl_json(&["dkim", "add", "keyless.example", "--ed25519"]);
    let said = push(option);
    assert!(said.contains("publish the record"), "{said}");
}

#[test]
fn reset_names_the_edits_since_the_export() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let table = "lists/punting/members";
    let file = cluster.dir().join("members");
    let exported = cluster.ctl(&["tables", "export", table]).1;
    let set = |text: &str| {
        fs::write(&file, text).unwrap();
        cluster.ctl_json(&["tables", "set", table, file.to_str().unwrap()]);
        cluster.ctl(&["tables", "diff", "--table", table, "--exit-code"]).0
    };

    assert_eq!(set(&exported), 0);
    let (code, said) = cluster.ctl(&["tables", "reset", table]);
    assert!(code == 0 && !said.contains("discarded"), "{said}");

    assert_eq!(set(&format!("{exported}late@example.org\n")), 6);
    let (code, said) = cluster.ctl(&["tables", "reset", table]);
    assert!(
        code == 0 && said.contains("discarded") && said.contains("+ late@example.org"),
        "{said}"
    );
}
