//! Counts what a message costs a node, so that no change makes it slower unnoticed. `tests/cost.toml` has the budget.

use std::{
    collections::{BTreeMap, HashMap},
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, http_status},
    process::program,
    wait_for,
};
use toml::Table;

/// Messages before the count, so that connections are open and caches full.
const WARM_UP: usize = 20;
const COUNTED: usize = 40;

/// How often a node is counted. The cheapest round counts: a message that arrives in more pieces costs more.
const ROUNDS: usize = 3;

/// Content of each message.
const BYTES: usize = 4_096;

/// Functions that are counted in a node: sessions of clients, and attempts to deliver. The rest of its
/// work depends on the time, and is counted in the simulation.
const PARTS: [&str; 2] = [
    "ppsw_node::smtp::session::serve::{{closure}}",
    "ppsw_node::deliver::attempt::work::{{closure}}",
];

/// The first instruction of each of these counts its calls. callgrind's own count of calls includes
/// those from outside of `PARTS`.
const ALLOCATORS: [&str; 3] =
    ["__rustc::__rust_alloc", "__rustc::__rust_alloc_zeroed", "__rustc::__rust_realloc"];

/// A node under valgrind is some fifty times slower.
const PATIENCE: Duration = Duration::from_secs(300);

/// More than the budget by this part fails.
const TOLERANCE: f64 = 0.03;

/// Work of nodes.
#[derive(Clone, Copy, Debug)]
struct Cost {
    instructions: f64,
    allocations: f64,
}

impl Cost {
    /// Reads a file of callgrind.
    fn read(file: &Path) -> Self {
        let text = std::fs::read_to_string(file).unwrap();
        let mut names: HashMap<&str, &str> = HashMap::new();
        let mut cost = Self { instructions: 0.0, allocations: 0.0 };
        let mut lines = text.lines();
        let mut allocator = None;
        let mut executed: HashMap<&str, BTreeMap<u64, f64>> = HashMap::new();
        while let Some(line) = lines.next() {
            let Some((key, value)) = line.split_once(['=', ':']) else {
                // An instruction can have several lines, each with its address and a count.
                if let Some(name) = allocator
                    && let Some((address, count)) = line.split_once(' ')
                {
                    let address = u64::from_str_radix(address.trim_start_matches("0x"), 16);
                    let sum = executed.entry(name).or_default().entry(address.unwrap());
                    *sum.or_default() += count.parse::<f64>().unwrap();
                }
                continue;
            };
            match key {
                "fn" | "cfn" => {
                    // A name follows its number only once.
                    let (number, name) = value.split_once(' ').unwrap_or((value, ""));
                    let name = *names.entry(number).or_insert(name);
                    // callgrind adds `'2` to a function that it believes to be running already.
                    let name = name.split_once('\'').map_or(name, |(name, _)| name);
                    if key == "fn" {
                        allocator = ALLOCATORS.contains(&name).then_some(name);
                    }
                }
                "calls" => {
                    // The next line has the instructions of the function that was called.
                    lines.next();
                }
                "totals" => cost.instructions = value.trim().parse().unwrap(),
                _ => {}
            }
        }
        cost.allocations = executed.values().filter_map(|counts| counts.values().next()).sum();
        assert!(cost.instructions > 0.0 && cost.allocations > 0.0, "{cost:?} in {file:?}");
        cost
    }

    /// The part of each message.
    fn of_each(self, messages: f64) -> Self {
        Self {
            instructions: self.instructions / messages,
            allocations: self.allocations / messages,
        }
    }
}

/// A node that runs under callgrind.
struct Watched {
    cluster: Cluster,
    out: PathBuf,
    files: u32,
}

impl Watched {
    fn start() -> Self {
        let mut cluster = Cluster::start_with(&["--nodes", "1"]);
        let out = cluster.dir().join("callgrind");
        cluster.kill(1);
        lengthen_ttls(&cluster);
        let file = format!("--callgrind-out-file={}", out.display());
        let parts = PARTS.map(|part| format!("--toggle-collect={part}"));
        let mut tool = vec!["valgrind", "--tool=callgrind", "--instr-atstart=no", &file];
        tool.extend(["--dump-instr=yes", "--dump-line=no", "--compress-pos=no"]);
        tool.extend(parts.iter().map(String::as_str));
        cluster.restart_under(1, &tool);
        let http = cluster.node(1).http;
        wait_for("the node under valgrind", PATIENCE, || {
            (http_status(http, "/readyz") == Some(200)).then_some(())
        });
        Self { cluster, out, files: 0 }
    }

    fn control(&self, argument: &[&str]) {
        let pid = self.cluster.node(1).pid.to_string();
        let done = Command::new("callgrind_control").args(argument).arg(pid).output().unwrap();
        assert!(done.status.success(), "{done:?}");
    }

    /// Counts what each message costs meanwhile.
    fn count(&mut self, work: impl FnOnce(&Cluster)) -> Cost {
        self.control(&["--instr=on"]);
        work(&self.cluster);
        self.control(&["--dump"]);
        self.control(&["--instr=off"]);
        self.files += 1;
        let file = PathBuf::from(format!("{}.{}", self.out.display(), self.files));
        Cost::read(&file).of_each(COUNTED as f64)
    }
}

/// Lets the node cache its DNS answers for the whole test. With the 5 seconds of `ppswd dev`,
/// a slower machine would ask more often for each message.
fn lengthen_ttls(cluster: &Cluster) {
    let head = "$TTL 3600\n@ SOA ns.example.org. postmaster.example.org. 1 60 60 60 3600\n";
    let sink = cluster.file.sink.smtp.ip();
    for (zone, records) in [
        ("example.org", format!("@ MX 10 sink\nsink A {sink}\n")),
        ("bl.example", String::new()),
        ("127.in-addr.arpa", "1.0.0 PTR 127-0-0-1.host.example.\n".to_owned()),
        ("host.example", "127-0-0-1 A 127.0.0.1\n".to_owned()),
    ] {
        let file = cluster.dir().join(format!("dns/{zone}.zone"));
        std::fs::write(file, format!("{head}{records}")).unwrap();
    }
}

fn send(cluster: &Cluster, count: usize) {
    let content = format!("Subject: x\r\n\r\n{}", "all work and no play\r\n".repeat(BYTES / 22));
    let (smart, content) = (cluster.node(1).smart, content.as_bytes());
    for _ in 0..count {
        send_message(smart, "a@example.org", &["b@example.org"], content).unwrap();
    }
}

fn wait_arrived(cluster: &Cluster, count: usize) {
    wait_for("all messages", PATIENCE, || {
        (cluster.maildir().messages().count() == count).then_some(())
    });
}

/// Keeps messages in the queue from now on.
fn suspend(cluster: &Cluster) {
    let arguments = ["suspend", "example.org", "--reason", "count what it costs to accept"];
    wait_for("a suspended destination", PATIENCE, || {
        (cluster.ctl(&arguments).0 == 0).then_some(())
    });
}

fn cheapest(costs: impl Iterator<Item = Cost>) -> Cost {
    costs.min_by(|a, b| a.instructions.total_cmp(&b.instructions)).unwrap()
}

/// Cost of an accepted and of a relayed message, in the sessions and attempts of a node.
fn alone() -> (Cost, Cost) {
    let mut node = Watched::start();
    send(&node.cluster, WARM_UP);
    wait_arrived(&node.cluster, WARM_UP);
    let relayed = (1..=ROUNDS).map(|round| {
        node.count(|cluster| {
            send(cluster, COUNTED);
            wait_arrived(cluster, WARM_UP + round * COUNTED);
        })
    });
    let relayed = cheapest(relayed);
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
