//! Runs Exim with Debian's configuration in each mode, and a node with the policy in `deploy/exim`.
//! Sends the same envelopes to both, and compares the replies and the deliveries.

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use ppsw_tests::{
    envelopes::{self, Envelope},
    folders::copy,
    hops::wait_for_listener,
    process::{Guard, program},
    stores,
};
use tempfile::TempDir;

use crate::comparison::{
    Server,
    node::Node,
    run,
    world::{ID_FIELD, PEER, RESOLVER, World},
};

/// The number of envelopes for each mode.
const ENVELOPES: u64 = 200;

/// The folders of `deploy/exim`, with the answers that select their modes.
const MODES: [(&str, &str); 3] = [
    ("smarthost", "dc_eximconfig_configtype=smarthost"),
    ("satellite", "dc_eximconfig_configtype=satellite\ndc_hide_mailname=true"),
    ("relay", "dc_eximconfig_configtype=internet"),
];

/// Only the mode `satellite` passes on the mail of Unix accounts. The others write it to mailboxes.
const ACCOUNTS: &str = "daemon@example.edu www-data@mail.example.edu\n";

/// The next hops of the test are on loopback, which Debian's router `dnslookup` would ignore.
const LOOPBACK: &str = "127.0.0.0/8";
const NO_HOPS: &str = "127.0.0.0/24";

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

#[test]
#[ignore = "needs root and Exim"]
fn policies_for_debian_decide_as_exim_does() {
    let zone = fs::read_to_string(repository().join("tests/exim/dns.txt")).unwrap();
    let node = Node::start();
    let world = World::start(&zone);
    let mut differences = 0;
    for (mode, answers) in MODES {
        let envelopes = envelopes_for(mode, &zone);
        let exim = Exim::start(answers);
        node.replace_policy(|out| {
            copy(&repository().join("deploy/exim").join(mode), out);
            let policy = fs::read_to_string(out.join("policy.kdl")).unwrap();
            let policy = policy.replace(r#""10.0.0.0/8""#, r#""127.40.0.0/24""#);
            fs::write(out.join("policy.kdl"), policy.replace(LOOPBACK, NO_HOPS)).unwrap();
        });
        let expected = run(&exim, &format!("{mode}-peer"), &envelopes, content, &world);
        let found = run(&node, &format!("{mode}-node"), &envelopes, content, &world);
        let mut delivered = 0;
        let mut refused = 0;
        for ((envelope, expected), found) in envelopes.iter().zip(&expected).zip(&found) {
            delivered += usize::from(!expected.0.deliveries.is_empty());
            refused += usize::from(!expected.0.classes.contains(&2));
            if expected.0.classes != found.0.classes || expected.0.deliveries != found.0.deliveries
            {
                println!("{mode}: {envelope:?}\n      Exim: {expected:?}\n  ppswitch: {found:?}");
                differences += 1;
            }
        }
        println!("{mode}: {} envelopes, {delivered} delivered, {refused} refused", envelopes.len());
        // Otherwise the two servers might agree only because nothing works.
        assert!(delivered.min(refused) >= envelopes.len() / 10);
    }
    assert_eq!(differences, 0, "envelopes end differently");
}

/// Compares the search types of the guide "From Exim" with the lookups of Exim.
#[test]
#[ignore = "needs Exim"]
fn searches_find_what_exim_finds() {
    let addresses = [
        "u@a.example",
        "v@a.example",
        "u@x.a.example",
        "u@y.x.a.example",
        "u@b.example",
        "u@c.b.example",
        "u@c.example",
    ];
    for (kind, key, original, lookup, table) in [
        (
            "partial-lsearch",
            "domain",
            "*.a.example: one\nx.a.example: two\nb.example: three\n",
            "{search:domain-dotted:t:{domain}}",
            "a.example: one\n.a.example: one\nx.a.example: two\nb.example: three\n",
        ),
        (
            "lsearch*@",
            "address",
            "u@a.example: one\n*@a.example: two\n*@b.example: three\n*: rest\n",
            "{search:address:t:{address}}",
            "u@a.example: one\n@a.example: two\n@b.example: three\n",
        ),
    ] {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o755)).unwrap();
        fs::create_dir_all(dir.path().join("policy/tables")).unwrap();
        let routers = format!(
            "routers {{ fail \"found\" lookup=\"{lookup}\" message=\"found {lookup}\"; fail \"rest\" message=\"found rest\" }}"
        );
        for (name, text) in
            [("t", original), ("policy/tables/t", table), ("policy/policy.kdl", &routers)]
        {
            fs::write(dir.path().join(name), text).unwrap();
        }
        for address in addresses {
            let file = dir.path().join("t");
            let key = format!("${{{key}:{address}}}");
            let expansion =
                format!("found ${{lookup{{{key}}}{kind}{{{}}}{{$value}}{{rest}}}}", file.display());
            let exim = Command::new(stores::exim())
                .args(["-C", "/dev/null", "-be", &expansion])
                .output()
                .unwrap();
            let expected = String::from_utf8(exim.stdout).unwrap();
            assert!(expected.starts_with("found "), "{expected}");
            let mut route = Command::new(program("ppswctl"));
            let output = route
                .args(["route", "--dir", "policy", address])
                .current_dir(&dir)
                .output()
                .unwrap();
            let found = String::from_utf8(output.stdout).unwrap();
            assert!(found.contains(expected.trim()), "{kind} {address}: {expected}{found}");
        }
    }
}

/// Makes envelopes without the mistakes that ppswitch forgives its own clients, as the guide says.
fn envelopes_for(mode: &str, zone: &str) -> Vec<Envelope> {
    let words = tempfile::tempdir().unwrap();
    copy(&repository().join("tests/exim"), words.path());
    if mode == "satellite" {
        fs::write(words.path().join("accounts"), ACCOUNTS).unwrap();
    }
    let seed = std::env::var("PPSW_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut envelopes = envelopes::generate(words.path(), zone, ENVELOPES, seed);
    for envelope in &mut envelopes {
        "client.home.example".clone_into(&mut envelope.helo);
        for address in envelope.recipients.iter_mut().chain([&mut envelope.sender]) {
            if !address.is_empty() && !address.contains('@') {
                address.push_str("@localhost");
            }
        }
    }
    envelopes
}

fn content(envelope: &Envelope, id: &str) -> String {
    let author = if envelope.sender.is_empty() { "daemon@home.example" } else { &envelope.sender };
    let lines = [
        &format!("{ID_FIELD}: {id}"),
        "Return-Path: <earlier@home.example>",
        &format!("From: Author <{author}>"),
        &format!("To: {}", envelope.recipients[0]),
        "Date: Tue, 6 Jan 2026 09:00:00 +0000",
        &format!("Message-ID: <{id}@home.example>"),
        "",
        "Hello",
        ".",
    ];
    lines.join("\r\n")
}

struct Exim {
    _daemon: Guard,
    dir: TempDir,
}

impl Exim {
    fn start(answers: &str) -> Self {
        let dir = tempfile::Builder::new().prefix("ppswitch-exim-").tempdir().unwrap();
        let path = dir.path();
        copy(&repository().join("tests/exim"), path);
        fs::set_permissions(path, PermissionsExt::from_mode(0o777)).unwrap();
        configure(path, answers);
        let resolver = format!("nameserver {}\n", RESOLVER.trim_end_matches(":53"));
        fs::write(path.join("resolv.conf"), resolver).unwrap();
        let log = path.join("daemon.log");
        let daemon = Guard::spawn(command(path).args(["-bdf", "-odq"]), &log);
        wait_for_listener((PEER, 25).into(), &log);
        Self { _daemon: daemon, dir }
    }
}

impl Server for Exim {
    fn address(&self, _: bool) -> SocketAddr {
        (PEER, 25).into()
    }

    /// Exim freezes the bounces that a node retries, so the messages that wait are not compared.
    fn settle(&self) -> BTreeSet<String> {
        // The second run delivers the bounces of the first.
        for _ in 0..2 {
            let output = command(self.dir.path()).arg("-qf").output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        BTreeSet::new()
    }
}

/// Writes `exim4.conf` with Debian's own script, and moves the paths that it names into `dir`.
fn configure(dir: &Path, answers: &str) {
    let package = repository().join("target/exim-config");
    let read = |path: PathBuf| {
        fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    };
    let moved = |text: String| {
        let mut text = text.replace("/etc/exim4", &dir.display().to_string());
        for file in ["/etc/mailname", "/etc/aliases", "/etc/email-addresses", "/var/spool/exim4"] {
            let name = Path::new(file).file_name().unwrap();
            text = text.replace(file, dir.join(name).to_str().unwrap());
        }
        text.replace("/usr/sbin/exim4", stores::exim().to_str().unwrap())
    };
    let settings = format!(
        "primary_hostname = mail.example.edu\nlog_file_path = {0}/%slog\npid_file_path = {0}/pid\n\
         deliver_drop_privilege\nqueue_only\ntls_advertise_hosts =\n",
        dir.display()
    );
    let template = moved(read(package.join("etc/exim4/exim4.conf.template")));
    fs::write(dir.join("exim4.conf.template"), settings + &template.replace(LOOPBACK, NO_HOPS))
        .unwrap();
    fs::write(dir.join("mailname"), "example.edu\n").unwrap();
    let file = dir.join("update-exim4.conf.conf");
    fs::write(&file, read(file.clone()) + answers + "\n").unwrap();
    let script = dir.join("update-exim4.conf");
    fs::write(&script, moved(read(package.join("usr/sbin/update-exim4.conf")))).unwrap();
    let output =
        Command::new("sh").arg(script).arg("-o").arg(dir.join("exim4.conf")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Prepares Exim with the name server of the test.
fn command(dir: &Path) -> Command {
    let script = r#"mount --bind "$0/resolv.conf" /etc/resolv.conf && exec "$@""#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script]).arg(dir).arg(stores::exim());
    command.arg("-C").arg(dir.join("exim4.conf"));
    command
}
