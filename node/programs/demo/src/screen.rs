//! Output of `dev`: how to use the cluster, and which processes have ended.

use std::{
    env,
    io::{self, IsTerminal, Write},
    path::{Path, PathBuf},
};

use ppsw_base::units::counted;

use super::{
    plan::{NodeEntry, Plan},
    site::{ExampleMail, Site},
};

/// Erases the line that [`progress`] has left on a terminal.
const ERASE_LINE: &str = "\r\x1b[K";

/// Prints a line. Ignores errors, because closed output must not end the cluster.
pub(super) fn line(text: &str) {
    let erase = if io::stdout().is_terminal() { ERASE_LINE } else { "" };
    let _ = writeln!(io::stdout(), "{erase}{text}");
}

/// Prints a line that the next one replaces on a terminal, so that the first steps stay in view.
pub(super) fn progress(text: &str) {
    let mut output = io::stdout();
    if output.is_terminal() {
        let _ = write!(output, "{ERASE_LINE}{text} ").and_then(|()| output.flush());
    } else {
        line(text);
    }
}

/// Says that the cluster is ready, and prints the commands that a new user tries next.
pub(super) fn ready(plan: &Plan, nodes: &[NodeEntry], has_traffic: bool, application: &str) {
    let commands = Commands::here();
    if let Some(site) = &plan.site {
        line(&differences_from_real_cluster(plan, site, &commands.directory));
    }
    line(&first_steps(plan, nodes, &commands, has_traffic, application));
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
            shell_path(&ctl, &directory)
        } else {
            "ppswctl".to_owned()
        };
        Self { ppswd: shell_path(&program, &directory), ppswctl, directory }
    }
}

/// A path as an argument of a shell command, as short as it can be.
fn shell_path(path: &Path, directory: &Path) -> String {
    let path = path.strip_prefix(directory).unwrap_or(path).display().to_string();
    let is_plain = path.chars().all(|c| c.is_ascii_alphanumeric() || "/._-+".contains(c));
    if is_plain { path } else { format!("'{}'", path.replace('\'', r"'\''")) }
}

/// Says how a cluster with `--policy` differs from a real one.
fn differences_from_real_cluster(plan: &Plan, site: &Site, directory: &Path) -> String {
    let config = shell_path(&plan.path("config"), directory);
    let mut text = format!(
        "
The policy is copied to {config}. Nothing leaves this machine:
    A sink takes all mail, without the TLS, logins or OAuth that transports ask for.
    Filters, policy services and HTTPS servers (MTA-STS, ACME) are not contacted.
"
    );
    text.extend(site.gaps.iter().map(|gap| format!("    {gap}\n")));
    text.push_str("\nThe policy sees your connections like this:");
    for frontend in plan.frontends(1) {
        text.push_str(&format!(
            "\n    {:<12} {}  from {} to {}",
            frontend.name, frontend.address, frontend.endpoints.client, frontend.endpoints.server
        ));
    }
    text
}

/// Says how to send a message. `sink` is the Maildir as an argument of a command.
fn sending_instructions(plan: &Plan, node: &NodeEntry, sink: &str, has_traffic: bool) -> String {
    let examples = plan.examples();
    let Some(ExampleMail { direction, sender, recipient }) = examples.first() else {
        return format!("Delivered mail appears in {sink}/new.");
    };
    let server = node.address_for(*direction);
    let from = if plan.site.is_some() { format!(r"From: {sender}\n") } else { String::new() };
    let read_command = if has_traffic {
        format!("grep -rhz 'Subject: hello' {sink}/new")
    } else {
        format!("cat {sink}/new/*")
    };
    format!(
        r#"Send a message, and see it arrive:
    python3 -c 'import smtplib; smtplib.SMTP("{}", {}).sendmail("{sender}", "{recipient}", "{from}Subject: hello\n\nIt works.")'
    {read_command}"#,
        server.ip(),
        server.port()
    )
}

/// Introduces the example users.
fn sign_in_instructions(plan: &Plan, node: &NodeEntry) -> String {
    let http = node.http;
    match (&plan.site, plan.accounts.first()) {
        (None, _) => format!(
            "Change a domain and a mailing list as their manager, spqr5:
    http://{http}/manage

See a user's own page, and the help desk as spqr9:
    http://{http}/manage/me
    http://{http}/manage/helpdesk"
        ),
        (Some(_), Some(account)) => format!(
            "Submit mail at {} with STARTTLS, and a password that only this demo has:
    user {}, password {}",
            node.submission, account.user, account.password
        ),
        (Some(_), None) => {
            "There are no example users, because users/passwd has no line like `anna *`.".to_owned()
        }
    }
}

fn first_steps(
    plan: &Plan,
    nodes: &[NodeEntry],
    commands: &Commands,
    has_traffic: bool,
    application: &str,
) -> String {
    let Commands { ppswd, ppswctl, directory } = commands;
    let Some(first) = nodes.first() else { return String::new() };
    // Suggest killing the last node, because the other examples use the first one.
    let NodeEntry { id, pid, .. } = nodes.last().unwrap_or(first);

    let sink = shell_path(&plan.path("sink"), directory);
    let sending = sending_instructions(plan, first, &sink, has_traffic);
    let signing_in = sign_in_instructions(plan, first);
    let cluster = shell_path(&plan.path("cluster.json"), directory);
    let config = shell_path(&plan.path(&format!("node-{id}/ppswd.toml")), directory);
    let http = first.http;
    format!(
        r#"
The cluster runs: {count} on this machine. Ctrl-C stops it.

{sending}

{application}Show the state of the cluster:
    {ppswctl} --cluster {cluster} status

Kill node {id}: another node takes over its queue within seconds. Then start it again:
    kill -9 {pid}
    {ppswd} run --config {config}

Open the status page:
    http://{http}/

{signing_in}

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
            site: None,
            dir: PathBuf::from("/home/me/a b/dev-cluster"),
        };
        let nodes = [plan.entry(1, 4241), plan.entry(2, 4242), plan.entry(3, 4243)];
        let commands = |directory: &str| Commands {
            ppswd: "target/debug/ppswd".to_owned(),
            ppswctl: "ppswctl".to_owned(),
            directory: PathBuf::from(directory),
        };
        let text = first_steps(&plan, &nodes, &commands("/home/me/a b"), false, "");
        assert!(text.contains("3 nodes on this machine"), "{text}");
        assert!(
            text.contains("\n    ppswctl --cluster dev-cluster/cluster.json status\n"),
            "{text}"
        );
        assert!(text.contains("\n    kill -9 4243\n"), "{text}");
        assert!(text.contains("\n    http://127.10.1.9:2580/\n"), "{text}");
        assert!(text.contains(r#"SMTP("127.10.1.2", 2525)"#), "{text}");
        let elsewhere = first_steps(&plan, &nodes, &commands("/"), false, "");
        assert!(elsewhere.contains("cat 'home/me/a b/dev-cluster/sink'/new/*"), "{elsewhere}");
    }
}
