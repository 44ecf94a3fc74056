//! Counts what a message costs a node, so that no change makes it slower unnoticed. `tests/cost.toml` has the budget.

use std::{
    path::{Path, PathBuf},
    process::Command,
    thread,
};

use ppsw_tests::{
    callgrind::{Cost, PATIENCE, Watched, send, wait_arrived},
    cluster::Cluster,
    process::program,
    wait_for,
};
use toml::Table;

/// Messages before the count, so that connections are open and caches full.
const WARM_UP: usize = 20;
const COUNTED: usize = 40;

/// How often a node is counted. The cheapest round counts: a message that arrives in more pieces costs more.
const ROUNDS: usize = 3;

/// Functions that are counted in a node: sessions of clients, and attempts to deliver. The rest of its
/// work depends on the time, and is counted in the simulation.
const PARTS: [&str; 2] = [
    "ppsw_smtp::session::serve::{closure#0}",
    "<ppsw_deliver::attempt::Attempt>::run_rounds::<ppsw_deliver::attempt::attempt::{closure#0}::{closure#0}>::{closure#0}",
];

/// More than the budget by this part fails.
const TOLERANCE: f64 = 0.03;

/// Keeps messages in the queue from now on.
fn suspend(cluster: &Cluster) {
    let arguments = ["suspend", "example.org", "--reason", "count what it costs to accept"];
    wait_for("a suspended destination", PATIENCE, || {
        (cluster.ctl(&arguments).0 == 0).then_some(())
    });
}

/// Returns the cost of each message in the cheapest round.
fn cheapest(costs: impl Iterator<Item = Cost>) -> Cost {
    costs.min_by(|a, b| a.instructions.total_cmp(&b.instructions)).unwrap().of_each(COUNTED as f64)
}

/// Cost of an accepted and of a relayed message, in the sessions and attempts of a node.
fn alone() -> (Cost, Cost) {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let mut node = Watched::start(cluster, &program("ppswd"), &PARTS);
    send(&node.cluster, WARM_UP);
    wait_arrived(&node.cluster, WARM_UP);
    let relayed = (1..=ROUNDS).map(|round| {
        node.count(|cluster| {
            send(cluster, COUNTED);
            wait_arrived(cluster, WARM_UP + round * COUNTED);
        })
    });
    let relayed = cheapest(relayed);
    // callgrind says nothing about a function that it does not find.
    let profile = std::fs::read_to_string(node.cluster.dir().join("callgrind.1")).unwrap();
    for part in PARTS {
        assert!(profile.contains(part), "{part} has not run; if it was renamed, correct PARTS");
    }
    suspend(&node.cluster);
    let accepted = (0..ROUNDS).map(|_| node.count(|cluster| send(cluster, COUNTED)));
    (cheapest(accepted), relayed)
}

/// Cost of a message for three nodes together. They are simulated, so that each run executes the same: a
/// real node would be too slow under valgrind to lead others. `dir` receives callgrind's files.
fn replicated(dir: &Path) -> Cost {
    let files = format!("--callgrind-out-file={}/%p", dir.display());
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--trace-children=yes", "--trace-children-skip=*/cc", &files])
        .arg(program("ppsw-chaos"))
        .args(["sim", "--seed", "1", "--calm"])
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    let accepted = text.lines().find_map(|line| line.strip_suffix(" recipients accepted"));
    let accepted: f64 = accepted.unwrap().parse().unwrap();
    // The other process waits for this one.
    let is_simulation = |file: &PathBuf| std::fs::read_to_string(file).unwrap().contains("--alone");
    let mut files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    Cost::read(&files.find(is_simulation).unwrap()).of_each(accepted)
}

#[test]
#[ignore = "needs valgrind"]
fn messages_cost_no_more_than_the_budget() {
    let budget = Path::new(env!("CARGO_MANIFEST_DIR")).join("cost.toml");
    let budget: Table = std::fs::read_to_string(budget).unwrap().parse().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let ((accepted, relayed), replicated) = thread::scope(|scope| {
        let replicated = scope.spawn(|| replicated(dir.path()));
        (alone(), replicated.join().unwrap())
    });
    let mut over = Vec::new();
    for (name, unit, found) in [
        ("accepted", "instructions", accepted.instructions),
        ("accepted", "allocations", accepted.allocations),
        ("relayed", "instructions", relayed.instructions),
        ("relayed", "allocations", relayed.allocations),
        ("replicated", "instructions", replicated.instructions),
        ("replicated", "allocations", replicated.allocations),
    ] {
        println!("{name}: {found:.0} {unit}");
        assert!(found > 0.0, "no {unit} were counted for a message that is {name}");
        let allowed = budget[name][unit].as_integer().unwrap() as f64;
        let more = found / allowed - 1.0;
        if more > TOLERANCE {
            over.push(format!(
                "a message that is {name} costs {found:.0} {unit}, {:.1} % more than the {allowed:.0} in tests/cost.toml",
                more * 100.0
            ));
        }
    }
    assert!(over.is_empty(), "{}: save it elsewhere, or explain the new budget", over.join("\n"));
}
