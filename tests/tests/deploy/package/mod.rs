//! Tests the Debian package from build to purge, in its own Debian system. It installs, the service
//! runs as the unit describes and delivers a message, the man pages render, and a purge keeps the
//! queue.

mod machine;
mod machines;
mod root;
mod rpm;
mod service_address;
mod setup;
mod unit;

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Instant,
};

use ppsw_tests::{
    cluster::PATIENCE,
    postfix,
    process::{self, Guard, program},
    wait_for,
};
use regex::Regex;
use root::{Manager, Root, said};
use rustix::process::Signal;
use unit::Unit;

/// Addresses of the node, a client and the next hop. The packaged settings contain the first one.
const NODE: &str = "192.0.2.1";
const CLIENT: &str = "192.0.2.9";
const NEXT: &str = "192.0.2.53";

const POLICY: &str = r#"
acl "local" {
    rcpt {
        accept hosts="192.0.2.9 192.0.2.1"
        deny message="relaying is not permitted"
    }
}
transports {
    smtp "smtp" port=25
}
routers {
    manualroute "next" route="192.0.2.53" transport="smtp"
}
"#;

/// Packages the programs under test, and returns the packages of a node and of `sendmail`.
fn build(dir: &Path) -> [PathBuf; 2] {
    build_from(&crate::root(), program("ppswd").parent().unwrap(), dir)
}

/// Packages programs with the scripts and the files of their source tree.
fn build_from(source: &Path, programs: &Path, dir: &Path) -> [PathBuf; 2] {
    let mut script = Command::new(source.join("deploy/package"));
    script.arg("--programs").arg(programs);
    let output = script.env("CARGO_TARGET_DIR", dir).output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
    let dist = dir.join("dist");
    let check = "sha256sum --check SHA256SUMS && tar -tf *.tar.gz";
    let output = Command::new("sh").args(["-c", check]).current_dir(&dist).output().unwrap();
    let listed = said(&output);
    assert!(listed.contains(".tar.gz: OK") && listed.contains("/usr/bin/ppswctl\n"), "{listed}");
    ["ppswitch_", "ppswitch-sendmail_"].map(|prefix| {
        let mut names = listed.lines().filter_map(|line| line.strip_suffix(": OK"));
        dist.join(names.find(|name| name.starts_with(prefix)).unwrap())
    })
}

#[test]
#[ignore = "needs root, cargo-deb and debootstrap"]
fn package_installs_serves_and_purges_all_but_the_queue() {
    let begun = Instant::now();
    let lap = |what: &str| println!("{what}: {:.1} s", begun.elapsed().as_secs_f64());
    let dir = tempfile::tempdir().unwrap();
    let [package, sendmail] = build(dir.path());
    lap("made");
    let root = Root::new(&[NODE, CLIENT, NEXT]);
    let before = root.files();
    fs::copy(&package, root.path("tmp/ppswitch.deb")).unwrap();
    let told = root.run("dpkg --install /tmp/ppswitch.deb");
    assert!(told.contains("ppswd init --domain"), "{told}");
    lap("installed");
    pages_render(&root);
    manual_is_complete(&root);
    make_a_cluster(&root);

    let unit = Unit::read(&root.path("usr/lib/systemd/system/ppswd.service"));
    let mut service = Service::start(&root, &unit);
    lap("started");
    a_mail_passes(&root);
    lap("a mail has passed");
    programs_can_send(&root, &sendmail);
    lap("programs can send");
    // An upgrade does not stop the running program or change the settings.
    let settings = fs::read(root.path("etc/ppswd/ppswd.toml")).unwrap();
    let told = root.run("dpkg --install /tmp/ppswitch.deb");
    assert!(!told.contains("ppswd init --domain"), "{told}");
    assert!(service.process.alive());
    assert_eq!(fs::read(root.path("etc/ppswd/ppswd.toml")).unwrap(), settings);
    service.stop(&root, &unit);
    lap("stopped");
    check_remaining_files(&root, &before);
    lap("purged");
}

/// Renders all man pages of the package with groff. There must be no warnings.
fn pages_render(root: &Root) {
    let pages = root.run("dpkg --listfiles ppswitch");
    let pages: Vec<&str> = pages.lines().filter(|path| path.ends_with(".gz")).collect();
    let pages: Vec<&str> = pages.into_iter().filter(|path| path.contains("/man/man")).collect();
    for name in
        ["man1/ppswd.1.gz", "man1/ppswctl.1.gz", "man1/ppswctl-drain.1.gz", "man5/ppswd.toml.5.gz"]
    {
        assert!(pages.iter().any(|path| path.ends_with(name)), "{name}: {pages:?}");
    }
    for page in &pages {
        let line = format!("zcat {} | groff -man -Tascii -P-cbou -ww", root.path(page).display());
        let output = Command::new("sh").args(["-c", &line]).output().unwrap();
        let warnings = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && warnings.is_empty(), "{page}: {warnings}");
        assert!(String::from_utf8_lossy(&output.stdout).contains("NAME"), "{page}");
    }
    println!("{} pages", pages.len());
    for shell in ["bash-completion/completions/ppswctl", "zsh/vendor-completions/_ppswctl"] {
        assert!(root.path(&format!("usr/share/{shell}")).exists(), "{shell}");
    }
}

/// The manual has its files, its index and the book, and its links lead to files of the package.
fn manual_is_complete(root: &Root) {
    for file in super::good("find", &["docs", "-type", "f", "-printf", "%P\n"]).lines() {
        assert!(root.path("usr/share/doc/ppswitch").join(file).exists(), "{file}");
    }
    for file in ["index.html", "guides/install.html", "examples/starter/policy.kdl.txt"] {
        assert!(root.path("usr/share/doc/ppswitch/html").join(file).exists(), "{file}");
    }
    assert_ne!(root.run("find /usr/share/doc/ppswitch/html -name searchindex*.js"), "");
    let index = fs::read_to_string(root.path("usr/share/doc/ppswitch/SUMMARY.md")).unwrap();
    assert!(index.contains("[Install a cluster](guides/install.md)"), "{index}");
    let link = Regex::new(r"\]\(([\w./-]+)[#)]").unwrap();
    for page in root.run("find /usr/share/doc/ppswitch -name *.md").lines() {
        let path = root.path(page);
        for found in link.captures_iter(&fs::read_to_string(&path).unwrap()) {
            assert!(path.with_file_name(&found[1]).exists(), "{page}: {}", &found[1]);
        }
    }
}

/// Creates a cluster with settings that were written by hand, which needs no systemd.
fn make_a_cluster(root: &Root) {
    let path = root.path("etc/ppswd/ppswd.toml");
    assert!(!path.exists(), "the package must not install an example as the settings");
    let settings = fs::read_to_string(root.path("usr/share/doc/ppswitch/ppswd.toml")).unwrap();
    assert!(settings.contains(&format!("control = \"{NODE}:2590\"")), "{settings}");
    let listener = format!("\n[[listener]]\nservice = \"smtp\"\naddress = \"{NODE}:25\"\n");
    fs::write(&path, settings + &listener).unwrap();
    // No name server answers at this address. This test needs no names, and queries fail at once.
    fs::write(root.path("etc/resolv.conf"), "nameserver 127.0.0.1\n").unwrap();
    root.run(
        "ppswd init --config /etc/ppswd/ppswd.toml --admin /root/ppsw-admin --viewer /root/ppsw-viewer",
    );
    assert_eq!(root.run("find /var/lib/ppswd ! -user ppswd"), "");
    assert_eq!(root.run("find /root/ppsw-admin ! -user root"), "");
    // The backup timer uses this copy, which the service cannot read.
    root.run("cp -a /root/ppsw-admin /etc/ppswd/admin");
}

/// Runs the service as systemd would.
struct Service {
    process: Guard,
    manager: Manager,
    log: PathBuf,
}

impl Service {
    fn start(root: &Root, unit: &Unit) -> Self {
        assert_eq!(unit.get("Type"), "notify");
        for (path, mode) in unit.directories() {
            let (user, group) = (unit.get("User"), unit.get("Group"));
            root.run(&format!("install -d -m {mode} -o {user} -g {group} {path}"));
        }
        let manager = Manager::listen(&root.path("run/notify"));
        command(root, unit, "ExecStartPre");
        let log = root.path("run/ppswd.log");
        let words = [unit.wrapper("/run/notify"), unit.command("ExecStart").0].concat();
        let process = Guard::spawn(&mut root.inside(&words), &log);
        let mut service = Self { process, manager, log };
        for line in ["READY=1", "WATCHDOG=1"] {
            service.wait_told(line);
        }
        command(root, unit, "ExecStartPost");
        let status = fs::read_to_string(format!("/proc/{}/status", service.pid())).unwrap();
        let field = |name: &str| {
            let line = status.lines().find(|line| line.starts_with(name)).unwrap();
            line.split_whitespace().nth(1).unwrap().to_owned()
        };
        assert_ne!(field("Uid:"), "0");
        // Only CAP_NET_BIND_SERVICE.
        assert_eq!((field("CapEff:"), field("CapBnd:")), (field("CapAmb:"), field("CapAmb:")));
        assert_eq!(
            (field("CapEff:").as_str(), field("Umask:").as_str()),
            ("0000000000000400", "0027")
        );
        service
    }

    /// The wrappers replace themselves with the service, so their process id is that of the
    /// service.
    fn pid(&self) -> u32 {
        self.process.pid()
    }

    fn wait_told(&mut self, line: &str) {
        wait_for(&format!("{line} of the service"), PATIENCE, || {
            let log = || fs::read_to_string(&self.log).unwrap();
            assert!(self.manager.heard(line) || self.process.alive(), "it has ended: {}", log());
            self.manager.heard(line).then_some(())
        });
    }

    fn stop(mut self, root: &Root, unit: &Unit) {
        // A single node cannot be drained. The hook reports this, and the service still stops.
        assert!(!unit.command("ExecStop").1);
        let told = command(root, unit, "ExecStop");
        assert!(told.contains("no other node can take partition 1"), "{told}");
        process::signal(self.pid(), Signal::TERM);
        self.wait_told("STOPPING=1");
        let status =
            wait_for("the end of the service", PATIENCE, || self.process.0.try_wait().unwrap());
        assert_eq!(status.code(), Some(0), "{}", fs::read_to_string(&self.log).unwrap());
    }
}

/// Runs another command of the unit and returns its output.
fn command(root: &Root, unit: &Unit, name: &str) -> String {
    let (words, must) = unit.command(name);
    let output = root.inside(&[unit.wrapper("/run/notify"), words].concat()).output().unwrap();
    assert!(output.status.success() || !must, "{name}: {}", said(&output));
    said(&output)
}

fn a_mail_passes(root: &Root) {
    fs::create_dir(root.path("root/policy")).unwrap();
    fs::write(root.path("root/policy/policy.kdl"), POLICY).unwrap();
    let ctl = format!("ppswctl --address {NODE}:2590 --credentials /root/ppsw-admin");
    let told = wait_for("a push", PATIENCE, || {
        let line = format!("{ctl} tables push /root/policy --reason first");
        let output = root.inside(&line.split(' ').collect::<Vec<_>>()).output().unwrap();
        output.status.success().then(|| said(&output))
    });
    assert!(told.contains("version 1 (generation 1) runs on nodes 1"), "{told}");

    // The sink writes each message with its envelope to a file.
    let taken = tempfile::tempdir().unwrap();
    let template = taken.path().join("message").display().to_string();
    let sink = ["-u", "root", "-d", &format!("{template}."), &format!("{NEXT}:25"), "10"];
    let mut sink =
        postfix::command_in("smtp-sink", |program| root.outside(program.to_str().unwrap(), &sink));
    let _sink = Guard::spawn(&mut sink, &taken.path().join("log"));
    let swaks = [
        ["--server", NODE, "--local-interface", CLIENT, "--helo", "client.example"],
        ["--from", "a@example.org", "--to", "b@example.net", "--header", "Subject: packaged"],
    ];
    wait_for("a mail to be taken", PATIENCE, || {
        let output = root.outside("swaks", &swaks.concat()).stdin(Stdio::null()).output().unwrap();
        let text = said(&output);
        // The new policy applies shortly after the push.
        assert!(output.status.success() || text.contains("451"), "{text}");
        text.contains("OK id=").then_some(())
    });
    wait_for("the mail at the next hop", PATIENCE, || {
        let files = fs::read_dir(taken.path()).unwrap().map(|entry| entry.unwrap().path());
        let texts: Vec<String> = files.map(|path| fs::read_to_string(path).unwrap()).collect();
        let whole =
            |text: &&String| text.contains("Subject: packaged") && text.contains("b@example.net");
        texts.iter().find(whole).map(drop)
    });
    let log = wait_for("the delivery's line", PATIENCE, || {
        let log = fs::read_to_string(root.path("var/log/ppswd/mainlog")).ok()?;
        log.contains("Completed").then_some(log)
    });
    assert!(log.contains(" <= a@example.org") && log.contains(" => b@example.net"), "{log}");
}

/// Installs the package with the sendmail program, and sends a message as an ordinary user.
fn programs_can_send(root: &Root, package: &Path) {
    fs::copy(package, root.path("tmp/sendmail.deb")).unwrap();
    let told = root.run("dpkg --install /tmp/sendmail.deb");
    assert!(told.contains("name the nodes in /etc/ppswd/sendmail.toml"), "{told}");
    // dpkg would ask about the settings during an upgrade if it counted them among its files.
    let conffiles = root.run("dpkg-query --show --showformat ${Conffiles} ppswitch*");
    assert!(!conffiles.contains("/etc/ppswd"), "{conffiles}");
    let settings = root.path("etc/ppswd/sendmail.toml");
    let text = fs::read_to_string(&settings).unwrap();
    fs::write(&settings, text.replace("127.0.0.1:25", &format!("{NODE}:25"))).unwrap();
    let line = "echo hello | /usr/sbin/sendmail -f cron@example.org b@example.net";
    let words =
        ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "sh", "-c", line];
    let output = root.inside(&words).output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
    wait_for("the mail in the log", PATIENCE, || {
        let log = fs::read_to_string(root.path("var/log/ppswd/mainlog")).unwrap();
        log.contains(" <= cron@example.org").then_some(())
    });
    let waiting = root.run("mailq");
    assert!(waiting.contains("no mail waits here"), "{waiting}");
    root.run("dpkg --purge ppswitch-sendmail");
}

/// Removes and purges the package. The queue must stay, because it may contain the only copy of a
/// message. Files that an administrator has created stay, too.
fn check_remaining_files(root: &Root, before: &std::collections::BTreeMap<String, String>) {
    root.run("dpkg --remove ppswitch");
    for (path, there) in [
        ("usr/bin/ppswd", false),
        ("usr/lib/systemd/system/ppswd.service", false),
        ("usr/share/man/man1/ppswd.1.gz", false),
        ("etc/ppswd/ppswd.toml", true),
        ("var/log/ppswd/mainlog", true),
        ("var/lib/ppswd/log", true),
    ] {
        assert_eq!(root.path(path).exists(), there, "{path} after the removal");
    }
    let told = root.run("dpkg --purge ppswitch");
    assert!(told.contains("/var/lib/ppswd is kept"), "{told}");
    let after = root.files();
    let new = after.iter().filter(|(path, what)| before.get(*path) != Some(what));
    let new: Vec<&String> = new.map(|(path, _)| path).collect();
    let ours = |path: &&&String| {
        let own =
            ["/var/lib/ppswd", "/etc/ppswd/admin", "/root/", "/etc/resolv.conf", "/etc/.pwd.lock"];
        own.iter().any(|own| path.starts_with(own)) || path.as_str() == "/etc/ppswd"
    };
    let strange: Vec<&&String> = new.iter().filter(|path| !ours(path)).collect();
    assert!(strange.is_empty(), "left behind: {strange:?}");
    let gone: Vec<&String> = before.keys().filter(|path| !after.contains_key(*path)).collect();
    assert!(gone.is_empty(), "taken away: {gone:?}");
    for path in ["/var/lib/ppswd/log", "/etc/ppswd/admin/key.pem"] {
        assert!(new.iter().any(|new| *new == path), "{path}: {new:?}");
    }
    // The user that owns the queue still exists.
    root.run("id ppswd");
}
