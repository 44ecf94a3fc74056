//! Debian's list managers, with their own configuration, on the machine of one node of a cluster.

use std::{
    fs,
    net::TcpStream,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    process::program,
    sink::{Filed, field},
    wait_for,
};

/// Where Mailman takes mail: only node 1 is on its machine.
const LMTP: &str = "127.10.1.30:8024";

/// Time for Mailman to start its programs, or to handle a message.
const SLOW: Duration = Duration::from_secs(120);

const LIST: &str = "tea@lists.example.edu";

/// Adds routers and transports to the policy of the cluster.
fn extend_policy(cluster: &Cluster, routers: &str, transports: &str) {
    let file = cluster.dir().join("config/policy.kdl");
    let policy = fs::read_to_string(&file).unwrap();
    let policy = policy
        .replacen("\nrouters {\n", &format!("\nrouters {{\n{routers}\n"), 1)
        .replacen("\ntransports {\n", &format!("\ntransports {{\n{transports}\n"), 1);
    assert!(policy.contains(routers) && policy.contains(transports));
    fs::write(file, policy).unwrap();
    cluster.apply_config();
}

fn post(cluster: &Cluster, node: u64, from: &str, to: &str, subject: &str) {
    let content = format!("From: {from}\r\nTo: {to}\r\nSubject: {subject}\r\n\r\nHello\r\n");
    send_message(cluster.node(node).smart, from, &[to], content.as_bytes()).unwrap();
}

/// Waits for a message to this recipient whose subject contains a text.
fn arrived(cluster: &Cluster, to: &str, subject: &str) -> Filed {
    wait_for(&format!("{subject:?} for {to}"), SLOW, || {
        let mut maildir = cluster.maildir();
        let is_it = |filed: &&Filed| {
            filed.recipients.iter().any(|recipient| recipient == to)
                && field(&filed.content, "Subject").is_some_and(|text| text.contains(subject))
        };
        maildir.messages().find(is_it).cloned()
    })
}

/// Reads a database of SQLite.
fn query(file: impl AsRef<Path>, query: &str) -> String {
    let script = "import sqlite3, sys\nfor row in sqlite3.connect(sys.argv[1]).execute(sys.argv[2]): print(row)";
    let mut command = Command::new("python3");
    let output = command.args(["-c", script]).arg(file.as_ref()).arg(query).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

struct Mailman {
    dir: tempfile::TempDir,
    master: Option<Child>,
}

impl Mailman {
    /// Starts Mailman with Debian's configuration, in a directory of its own.
    fn start(cluster: &Cluster) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
        let (at, smtp) = (dir.path().display(), cluster.node(1).smart);
        let (lmtp_host, lmtp_port) = LMTP.split_once(':').unwrap();
        let settings = [
            // Without this line, Mailman would write tables for Postfix.
            ("incoming", "mailman.mta.null.NullMTA".to_owned()),
            // The rest keeps it apart from a Mailman that this machine may have.
            ("var_dir", format!("{at}/var")),
            ("log_dir", format!("{at}/log")),
            ("pid_file", format!("{at}/master.pid")),
            ("lmtp_host", lmtp_host.to_owned()),
            ("lmtp_port", lmtp_port.to_owned()),
            ("smtp_host", smtp.ip().to_string()),
            ("smtp_port", smtp.port().to_string()),
            ("port", "8931".to_owned()),
            // By default it writes tables for Postfix, with the `postmap` of an installed one.
            ("incoming", "mailman.mta.null.NullMTA".to_owned()),
        ];
        let debian = fs::read_to_string("/etc/mailman3/mailman.cfg").unwrap();
        let line = |line: &str| {
            let set = settings.iter().find(|(key, _)| line.starts_with(&format!("{key}:")));
            set.map_or_else(|| line.to_owned(), |(key, value)| format!("{key}: {value}"))
        };
        let mut text = debian.lines().map(line).collect::<Vec<_>>().join("\n");
        // Otherwise it looks for bounces only every two minutes.
        text += "\n[runner.bounces]\nsleep_time: 1s\n";
        // A starting node passes on the mail of others before its own listeners are open. If
        // Mailman answers at once, it has to try again, which would take 15 minutes.
        text += "[runner.retry]\nsleep_time: 1s\n";
        fs::write(dir.path().join("mailman.cfg"), text).unwrap();
        let mut mailman = Self { dir, master: None };
        mailman.run(&["create", LIST], "");
        let master = mailman.command("/usr/lib/mailman3/bin/master").spawn().unwrap();
        mailman.master = Some(master);
        wait_for("the LMTP server of Mailman", SLOW, || TcpStream::connect(LMTP).ok());
        mailman
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new("setpriv");
        command
            .args(["--reuid=list", "--regid=list", "--clear-groups", program, "-C"])
            .arg(self.dir.path().join("mailman.cfg"))
            .current_dir(self.dir.path())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        command
    }

    fn run(&self, arguments: &[&str], input: &str) -> String {
        let file = self.dir.path().join("input");
        fs::write(&file, input).unwrap();
        let mut command = self.command("/usr/lib/mailman3/bin/mailman");
        command.args(arguments).stdin(fs::File::open(&file).unwrap());
        let output = command.stdout(Stdio::piped()).stderr(Stdio::piped()).output().unwrap();
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Returns the members whose mail has come back.
    fn bounced(&self) -> String {
        query(self.dir.path().join("var/data/mailman.db"), "select email from bounceevent")
    }
}

impl Drop for Mailman {
    fn drop(&mut self) {
        if let Some(master) = &mut self.master {
            // It ends its programs before itself.
            let pid = rustix::process::Pid::from_child(master);
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
            let _ = master.wait();
        }
    }
}

#[test]
#[ignore = "needs root and Mailman"]
fn mailman_of_debian_works_on_the_machine_of_one_node() {
    assert!(Path::new("/usr/lib/mailman3/bin/master").exists(), "install mailman3");
    let mut cluster = Cluster::start();
    extend_policy(
        &cluster,
        "manualroute \"mailman\" domains=\"lists.example.edu\" route=\"127.10.1.30\" transport=\"mailman\"",
        "lmtp \"mailman\" port=8024 max-recipients=1 via=\"node-1\"",
    );
    let mailman = Mailman::start(&cluster);
    let members = "anna@example.org\nben@example.org\ngone@nosuchdomain.invalid\n";
    mailman.run(&["addmembers", "-W", "-", LIST], members);

    // Mail enters through all nodes, and one of them dies.
    for node in 1..=3 {
        post(&cluster, node, "anna@example.org", LIST, &format!("post {node}"));
    }
    cluster.kill(3);
    for node in 1..=3 {
        let post = arrived(&cluster, "ben@example.org", &format!("post {node}"));
        let id = field(&post.content, "List-Id").unwrap();
        assert!(id.contains("<tea.lists.example.edu>"), "{id}");
    }
    wait_for("the bounce", SLOW, || {
        mailman.bounced().contains("gone@nosuchdomain.invalid").then_some(())
    });

    // A member leaves by mail.
    post(&cluster, 2, "ben@example.org", "tea-leave@lists.example.edu", "leave");
    let question = arrived(&cluster, "ben@example.org", "confirm");
    let confirm = field(&question.content, "From").unwrap();
    let confirm = confirm.trim().trim_matches(['<', '>']).to_owned();
    post(&cluster, 2, "ben@example.org", &confirm, "Re: confirm");
    wait_for("the end of the subscription", SLOW, || {
        (!mailman.run(&["members", LIST], "").contains("ben@")).then_some(())
    });

    // Only node 1 reaches Mailman, so mail waits for it.
    cluster.restart(3);
    cluster.wait_ready(3);
    cluster.kill(1);
    post(&cluster, 2, "anna@example.org", LIST, "while node 1 is down");
    wait_for("the reason", PATIENCE, || {
        let list = cluster.ctl_json(&["queue", "list", "--recipient", LIST]);
        list.to_string().contains("through node-1").then_some(())
    });
    cluster.restart(1);
    cluster.wait_ready(1);
    cluster.ctl(&["queue", "retry", "--recipient", LIST, "--yes"]);
    arrived(&cluster, "anna@example.org", "while node 1 is down");
}

/// Sympa as Debian has installed it. Only its sendmail program is another one.
struct Sympa {
    dir: tempfile::TempDir,
    daemons: Vec<Child>,
}

const SYMPA: &str = "/usr/lib/sympa/bin";

impl Sympa {
    /// Starts Sympa with a new list.
    fn start(cluster: &Cluster, list: &str, members: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let at = |name: &str| dir.path().join(name);
        let smtp = cluster.node(1).smart;
        let text = format!("address = [\"{smtp}\"]\nspool = {:?}\n", at("spool"));
        fs::write(at("sendmail.toml"), text).unwrap();
        // Other users cannot run the program where it was built.
        fs::copy(program("ppswd"), at("sendmail")).unwrap();
        let script = format!(
            "#!/bin/sh\nPPSW_SENDMAIL={} exec {} \"$@\"\n",
            at("sendmail.toml").display(),
            at("sendmail").display()
        );
        fs::write(at("run"), script).unwrap();
        fs::set_permissions(at("run"), fs::Permissions::from_mode(0o755)).unwrap();
        let debian = fs::read_to_string("/etc/sympa/sympa/sympa.conf").unwrap();
        let own = format!("\nsendmail {}\nsendmail_aliases none\n", at("run").display());
        fs::write(at("sympa.conf"), debian + &own).unwrap();
        let mut sympa = Self { dir, daemons: Vec::new() };

        let (name, _) = list.split_once('@').unwrap();
        // An earlier run may have left it.
        sympa.run(&["close", "--mode=purge", list], "");
        let xml = format!(
            "<?xml version=\"1.0\"?><list><listname>{name}</listname><type>discussion_list</type><subject>Tea</subject>\
             <description>Tea</description><status>open</status><language>en_US</language><topic>Other</topic>\
             <owner multiple=\"1\"><email>anna@example.org</email></owner></list>"
        );
        fs::write(sympa.dir.path().join("list.xml"), xml).unwrap();
        let input = format!("--input_file={}", sympa.dir.path().join("list.xml").display());
        let made = sympa.run(&["create", &input], "");
        assert!(made.contains("action completed"), "{made}");
        let added = sympa.run(&["add", "--quiet", list], members);
        assert_eq!(added.matches("is now subscriber").count(), 3, "{added}");
        fs::create_dir_all("/run/sympa").unwrap();
        Command::new("chown").args(["sympa:sympa", "/run/sympa"]).status().unwrap();
        for daemon in ["sympa_msg.pl", "bulk.pl", "bounced.pl"] {
            let mut command = sympa.command(daemon);
            command.arg("--foreground").stdout(Stdio::null()).stderr(Stdio::null());
            sympa.daemons.push(command.spawn().unwrap());
        }
        sympa
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(Path::new(SYMPA).join(program));
        command.arg(format!("--config={}", self.dir.path().join("sympa.conf").display()));
        command
    }

    /// Runs a command, and returns what it says.
    fn run(&self, arguments: &[&str], input: &str) -> String {
        let file = self.dir.path().join("input");
        fs::write(&file, input).unwrap();
        let mut command = Command::new(Path::new(SYMPA).join("sympa"));
        let config = format!("--config={}", self.dir.path().join("sympa.conf").display());
        command.arg(arguments[0]).arg(config).args(&arguments[1..]);
        let output = command.stdin(fs::File::open(&file).unwrap()).output().unwrap();
        String::from_utf8_lossy(&output.stderr).into_owned()
    }
}

impl Drop for Sympa {
    fn drop(&mut self) {
        for daemon in &mut self.daemons {
            let pid = rustix::process::Pid::from_child(daemon);
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
            let _ = daemon.wait();
        }
    }
}

#[test]
#[ignore = "needs root and Sympa"]
fn sympa_of_debian_works_on_the_machine_of_one_node() {
    const LIST: &str = "ppsw-tea@lists.example.org";
    assert!(Path::new(SYMPA).exists(), "install sympa");
    let mut cluster = Cluster::start();
    extend_policy(
        &cluster,
        "accept \"sympa_bounces\" domains=\"lists.example.org\" local-part-suffix=\"-owner\" transport=\"sympa_bounces\"\n\
         accept \"sympa\" domains=\"lists.example.org\" transport=\"sympa\"",
        "pipe \"sympa\" command=\"/usr/lib/sympa/bin/queue {local_part}@{domain}\" user=\"sympa\" via=\"node-1\"\n\
         pipe \"sympa_bounces\" command=\"/usr/lib/sympa/bin/bouncequeue {local_part}@{domain}\" user=\"sympa\" via=\"node-1\"",
    );
    let members = "anna@example.org\nben@example.org\ngone@nosuchdomain.invalid\n";
    let sympa = Sympa::start(&cluster, LIST, members);
    for node in 1..=3 {
        post(&cluster, node, "anna@example.org", LIST, &format!("post {node}"));
    }
    cluster.kill(3);
    for node in 1..=3 {
        arrived(&cluster, "ben@example.org", &format!("post {node}"));
    }
    wait_for("the bounce", SLOW, || {
        let rows = query(
            "/var/lib/dbconfig-common/sqlite3/sympa/sympa",
            "select user_subscriber, bounce_subscriber from subscriber_table where bounce_subscriber is not null",
        );
        rows.contains("gone@nosuchdomain.invalid").then_some(())
    });

    // A member leaves by mail.
    post(&cluster, 2, "ben@example.org", "ppsw-tea-unsubscribe@lists.example.org", "leave");
    arrived(&cluster, "ben@example.org", "Unsubscribed from ppsw-tea");
    drop(sympa);
}
