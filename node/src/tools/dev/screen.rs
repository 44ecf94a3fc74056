//! Output of `dev`: how to use the cluster, and which processes have ended.

use std::{
    env,
    io::{self, Write},
    path::{Path, PathBuf},
};

use ppsw_base::units::counted;

use super::plan::{NodeEntry, Plan};

/// Prints a line. Ignores errors, because closed output must not end the cluster.
pub(super) fn line(text: &str) {
    let _ = writeln!(io::stdout(), "{text}");
}

/// Says that the cluster is ready, and prints the commands that a new user tries next.
pub(super) fn ready(plan: &Plan, nodes: &[NodeEntry]) {
    line(&first_steps(plan, nodes, &Commands::here()));
    line(&format!("ready: {}", plan.path("cluster.json").display()));
}

/// How this machine's shell starts the programs from the current directory.
struct Commands {
    ppswd: String,
    ppswctl: String,
    /// Paths below it are printed relative to it.
    directory: PathBuf,
}

impl Commands {
    fn here() -> Self {
        let directory = env::current_dir().unwrap_or_default();
        let program = env::current_exe().unwrap_or_else(|_| PathBuf::from("ppswd"));
        let ctl = program.with_file_name("ppswctl");
        // `cargo run` builds only the program that it starts.
        let ppswctl = if env::var_os("CARGO").is_some() {
            "cargo run --quiet --bin ppswctl --".to_owned()
        } else if ctl.exists() {
            shown(&ctl, &directory)
        } else {
            "ppswctl".to_owned()
        };
        Self { ppswd: shown(&program, &directory), ppswctl, directory }
    }
}

/// A path as an argument of a shell command, as short as it can be.
fn shown(path: &Path, directory: &Path) -> String {
    let path = path.strip_prefix(directory).unwrap_or(path).display().to_string();
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+".contains(c);
    if path.chars().all(plain) { path } else { format!("'{}'", path.replace('\'', r"'\''")) }
}

fn first_steps(plan: &Plan, nodes: &[NodeEntry], commands: &Commands) -> String {
    let Commands { ppswd, ppswctl, directory } = commands;
    let path = |below: &str| shown(&plan.path(below), directory);
    let Some(first) = nodes.first() else { return String::new() };
    // The last node, so that the page and the smarthost of the first one stay there.
    let victim = nodes.last().unwrap_or(first);
    let (smart, port) = (first.smart.ip(), first.smart.port());
    let sink = path("sink");
    let cluster = path("cluster.json");
    let config = path(&format!("node-{}/ppswd.toml", victim.id));
    let (id, pid, http) = (victim.id, victim.pid, first.http);
    format!(
        r#"
The cluster runs: {count} on this machine. Ctrl-C stops it.

Send a message, and see it arrive:
    python3 -c 'import smtplib; smtplib.SMTP("{smart}", {port}).sendmail("me@example.org", "you@example.org", "Subject: hello\n\nIt works.")'
    cat {sink}/new/*

Show the state of the cluster:
    {ppswctl} --cluster {cluster} status

Kill node {id}: another node takes over its queue within seconds. Then start it again:
    kill -9 {pid}
    {ppswd} run --config {config}

Open the status page:
    http://{http}/

Change a domain and a mailing list as their manager, spqr5:
    http://{http}/manage

See a user's own page, and the help desk as spqr9:
    http://{http}/manage/me
    http://{http}/manage/helpdesk

Addresses, process ids and passwords are in {cluster}.
"#,
        count = counted(nodes.len(), "node"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_steps_can_be_pasted() {
        let plan = Plan {
            version: 1,
            nodes: 3,
            base_port: 2500,
            accounts: Vec::new(),
            dir: PathBuf::from("/home/me/a b/dev-cluster"),
        };
        let nodes = [plan.entry(1, 4241), plan.entry(2, 4242), plan.entry(3, 4243)];
        let commands = |directory: &str| Commands {
            ppswd: "target/debug/ppswd".to_owned(),
            ppswctl: "ppswctl".to_owned(),
            directory: PathBuf::from(directory),
        };
        let text = first_steps(&plan, &nodes, &commands("/home/me/a b"));
        assert!(text.contains("3 nodes on this machine"), "{text}");
        assert!(
            text.contains("\n    ppswctl --cluster dev-cluster/cluster.json status\n"),
            "{text}"
        );
        assert!(text.contains("\n    kill -9 4243\n"), "{text}");
        assert!(text.contains("\n    http://127.10.1.9:2580/\n"), "{text}");
        assert!(text.contains(r#"SMTP("127.10.1.2", 2525)"#), "{text}");
        let elsewhere = first_steps(&plan, &nodes, &commands("/"));
        assert!(elsewhere.contains("cat 'home/me/a b/dev-cluster/sink'/new/*"), "{elsewhere}");
    }
}
