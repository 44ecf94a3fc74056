//! Follows the guides on three machines under systemd. The commands and settings come from the pages.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Instant,
};

use ppsw_tests::{cluster::PATIENCE, dkim, process::Guard, wait_for};

use super::machine::{Machine, Network, OUTSIDE};
use crate::{good, root, text};

const SETTINGS: &str = "/etc/ppswd/ppswd.toml";
const CHECK: &str = "ppswd check --config /etc/ppswd/ppswd.toml";
const PUSH: &str = "ppswctl policy push /etc/ppswd/policy --reason test";
const HAS_NO_RUNNER: &str = "test ! -e /run/ppswd-runner/socket";

/// Returns the first block of a guide that contains a text.
pub(super) fn recipe(guide: &str, containing: &str) -> String {
    block_of(&format!("guides/{guide}"), containing)
}

/// Returns the first block with a text in any page of the manual.
pub(super) fn block_of(name: &str, containing: &str) -> String {
    let page = text(&format!("docs/{name}.md"));
    let block = page.split("```").skip(1).step_by(2).find(|block| block.contains(containing));
    let block = block.unwrap_or_else(|| panic!("{name}.md has no block with {containing}"));
    let indent = block.rsplit('\n').next().unwrap();
    let lines = block.lines().skip(1).map(|line| line.strip_prefix(indent).unwrap_or(line));
    Vec::from_iter(lines).join("\n")
}

#[test]
#[ignore = "needs root, cargo-deb and systemd-nspawn"]
fn guides_work_under_systemd() {
    let begun = Instant::now();
    let lap = |what: &str| println!("{what}: {:.1} s", begun.elapsed().as_secs_f64());
    let dir = tempfile::tempdir().unwrap();
    let [package, _] = super::build(dir.path());
    let mut network = Network::new(dir.path());
    let mut machines = [1, 2, 3].map(|number| Machine::new(&network, dir.path(), number));
    lap("booted");
    install(&machines, &package);
    lap("installed");
    let [first, _, third] = &machines;
    relay_signed_mail(first, &mut network);
    lap("relayed");
    // The machines have no procps.
    first.run("test ! -e /bin/kill; systemctl reload ppswd");
    first.until("journalctl --unit ppswd | grep 'certificates reloaded'");
    deliver_to_dovecot(&machines, &network, dir.path());
    lap("stored");
    first.follow(&recipe("backup", "backup.passphrase"));
    first.run("ls /var/lib/ppswitch-backup/day-*.age");
    pipes_run_as_permitted_users(&machines);
    programs_of_the_node_are_kept_from_its_secrets(&machines);
    lap("programs have run");
    move_the_queue(third);
    lap("moved");
    boot_with_a_late_network(&mut machines, &network);
    lap("rebooted");
    upgrade(&machines, &network);
    lap("upgraded");
    remove(&machines);
}

/// In 0.5.0, the settings were among dpkg's configuration files, and every node had a runner.
#[test]
#[ignore = "needs root, cargo-deb, systemd-nspawn and a release"]
fn released_package_is_upgraded() {
    const INIT: &str = "ppswd init --domain example.edu --hostname mx.example.edu";
    let dir = tempfile::tempdir().unwrap();
    let released = build_release(dir.path());
    let [package, _] = super::build(dir.path());
    let network = Network::new(dir.path());
    let machines = [1, 2, 3].map(|number| Machine::new(&network, dir.path(), number));
    let without_programs = Machine::new(&network, dir.path(), 4);
    let unused = Machine::new(&network, dir.path(), 5);
    for machine in machines.iter().chain([&without_programs, &unused]) {
        install_package(machine, &released);
        machine.run("rm ppswitch_*.deb");
        copy_package(machine, &package);
    }

    let [first, second, third] = &machines;
    let told = first.run(INIT);
    let join = told.lines().find(|line| line.starts_with("ppswd join --token")).expect(&told);
    second.run(join);
    third.run(join);
    wait_until_up(first);
    for machine in &machines {
        machine.follow(&recipe("programs", "useradd"));
        machine.run("chown ppswd /var/spool/tickets");
        // Since 0.6.0, the administrator has to start the runner.
        machine.run(
            "systemctl is-active ppswd-runner.socket || systemctl enable --now ppswd-runner.socket",
        );
    }
    allow_relaying(first);
    // Without a user, only the pushed policy shows that the nodes run a program.
    let tickets = recipe("programs", "routers {").replace(" user=\"tickets\"", "");
    add_to_policy(first, &tickets, "tickets.example.edu");
    upgrade(&machines, &network);
    third.run("systemctl stop ppswd ppswd-runner.socket; systemctl start ppswd");
    third.run("systemctl is-active ppswd-runner.socket");

    without_programs.run(INIT);
    without_programs.run("echo '// mine' >> /etc/ppswd/config/policy.kdl");
    without_programs.run(&upgrade_command());
    without_programs.run("systemctl is-active ppswd; grep mine /etc/ppswd/config/policy.kdl");
    without_programs.run(HAS_NO_RUNNER);

    unused.run(&upgrade_command());
    assert!(!unused.path(SETTINGS).exists(), "the example is still there");
    unused.run(join);
}

/// Builds the package of the release in `PPSW_RELEASED`, whose folder is named after its commit.
fn build_release(dir: &Path) -> PathBuf {
    let programs = std::env::var("PPSW_RELEASED").expect("the directory of a release");
    let commit = programs.rsplit('/').next().unwrap();
    let source = dir.join("release");
    fs::create_dir(&source).unwrap();
    good("sh", &["-c", &format!("git archive {commit} | tar -x -C {}", source.display())]);
    // Its scripts look for mdBook there, and cannot download it during a test.
    std::os::unix::fs::symlink(root().join("target"), source.join("target")).unwrap();
    let [package, _] = super::build_from(&source, Path::new(&programs), &source.join("out"));
    package
}

fn copy_package(machine: &Machine, package: &Path) {
    for file in [package, &package.with_file_name("SHA256SUMS")] {
        fs::copy(file, machine.path("/root").join(file.file_name().unwrap())).unwrap();
    }
}

pub(super) fn install_package(machine: &Machine, package: &Path) {
    copy_package(machine, package);
    machine.follow(&recipe("install", "apt install"));
}

fn install(machines: &[Machine; 3], package: &Path) {
    let [first, second, third] = machines;
    for machine in machines {
        install_package(machine, package);
    }
    // The first boot of an image does this. The service must wait for its settings.
    second.run("cd /usr/lib/systemd/system; systemctl preset $(grep -lxF '[Install]' ppsw*)");
    assert_eq!(second.run("find /etc/systemd -name 'ppsw*' -printf %f"), "ppswd.service");
    second.run("systemctl start ppswd");
    second.refuse("systemctl is-active ppswd", "inactive");

    let init = recipe("install", "ppswd init --domain");
    let told = first.follow(&init);
    assert!(told.contains("._domainkey") && told.contains("tables/inside"), "{told}");
    let join = told.lines().find(|line| line.starts_with("ppswd join --token")).expect(&told);
    second.run(join);

    // A token of ppswctl works too. With two addresses, a script has to choose one.
    let token = first.until("ppswctl token create | grep :2590");
    let join = recipe("install", "ppswd join --token").replace("TOKEN", token.trim());
    third.run("ip address add 10.1.1.3/8 dev host0");
    third.refuse(&join, "--address");
    third.run(&format!("{join} --address {}", third.address));
    wait_until_up(first);

    // A repetition changes nothing, and does not activate an unfinished edit.
    first.run(&format!(
        "echo '# mine' >> {SETTINGS}; echo {OUTSIDE} >> /etc/ppswd/policy/tables/inside"
    ));
    let state = "find /etc/ppswd .config -type f -exec sha256sum {} + | sort; ppswctl dkim list; ppswctl tables versions";
    let before = first.run(state);
    first.run(&init);
    first.refuse(&format!("{init} --name other.example.edu"), "not overwritten");
    first.refuse(&init.replace("domain example", "domain other"), "not overwritten");
    first.run("mv /etc/ppswd/policy /root/policy");
    first.refuse(&init.replace("domain example", "domain other"), "the cluster runs a policy for");
    first.run("rm -r /etc/ppswd/policy; mv /root/policy /etc/ppswd");
    assert_eq!(first.run(state), before);
    assert!(second.run(&join).contains("already joined as node 2"));
    second.refuse(&init, "already a node");
}

fn wait_until_up(first: &Machine) {
    first.until(r#"test "$(ppswctl --json status | grep -o '"state":"up"' | wc -l)" = 3"#);
    for number in 1..=3 {
        let get = format!("fetch('http://192.0.2.{number}:2580/readyz')");
        first.until(&format!("node -e \"{get}.then(reply => process.exit(reply.ok ? 0 : 1))\""));
    }
}

fn swaks(server: &Machine, to: &str, subject: &str) -> String {
    let server = &server.address;
    format!(
        "swaks --server {server} --from postmaster@example.edu --to {to} --h-Subject {subject} \
         --body end-of-{subject}"
    )
}

fn allow_relaying(first: &Machine) {
    first.run(
        "cd /etc/ppswd/policy; echo 192.0.2.0/28 >> tables/inside
         echo 'postmaster: admin@example.net' >> domains/example.edu/aliases",
    );
}

fn relay_signed_mail(first: &Machine, network: &mut Network) {
    // The example network of the starter must not be active.
    first.run("ip address add 10.1.1.1/8 dev host0");
    let relay = swaks(first, "you@example.net", "signed");
    first.refuse(&format!("{relay} --local-interface 10.1.1.1"), "Relaying is not permitted");
    first.run("ip address delete 10.1.1.1/8 dev host0");

    allow_relaying(first);
    first.follow(&recipe("install", "policy push"));
    let records = first.follow(&recipe("install", "dns records"));
    assert!(records.contains("192.0.2.3"), "{records}");
    network.publish(&records);
    first.until("ppswctl dkim list | grep signing");
    first.run(&relay);
    let message = network.receive("end-of-signed");
    let keys: serde_json::Value =
        serde_json::from_str(&first.run("ppswctl --json dkim list")).unwrap();
    let verify = "import dkim, sys; key = sys.argv[1].encode(); \
                  message = sys.stdin.buffer.read(); print(dkim.verify(message, dnsfunc=lambda *_, **__: key))";
    let command = ["/usr/bin/python3", "-c", verify, keys[0]["value"].as_str().unwrap()];
    assert_eq!(dkim::pass_through(Path::new("/"), &command, &message), "True\n", "{message}");
}

/// Starts Debian's Dovecot with further settings and one account, which only it can see.
const DOVECOT: &str = r#"
mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs -o mode=755 tmpfs /var/lib/dovecot
cp -a /etc /run/etc
mount --bind /run/etc /etc
printf '%s\nlog_path = /dev/stderr\n' "$0" > /etc/dovecot/local.conf
useradd --no-log-init --create-home --base-dir /run --password "$(openssl passwd -6 secret)" anna
exec dovecot -F
"#;

fn deliver_to_dovecot(machines: &[Machine; 3], network: &Network, dir: &Path) {
    let first = &machines[0];
    let mut command = network.command("unshare");
    command.args(["--mount", "sh", "-ec", DOVECOT, &recipe("dovecot", "service lmtp")]);
    let mut dovecot = Guard::spawn(&mut command, &dir.join("dovecot.log"));
    first.until(&format!("swaks --server {OUTSIDE}:24 --quit-after connect"));
    for machine in machines {
        machine.run(&format!("echo {OUTSIDE} store.example.edu >> /etc/hosts"));
    }
    first.run(
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=mx.example.edu -days 90 \
             -addext subjectAltName=DNS:mx.example.edu -out fullchain.pem -keyout privkey.pem",
    );
    first.follow(&recipe("tls", "/etc/ppswd/certs/mx"));
    first.follow(&recipe("dovecot", "policy push"));

    let proof = recipe("dovecot", "ppswctl log");
    let (send, look_up) = proof.trim().split_once('\n').unwrap();
    first.until(send);
    first.until(&format!("{look_up} | grep Saved"));

    // The swaks of the machines lacks the library for TLS.
    let login = format!("{} --auth-password secret", recipe("dovecot", "--auth-user").trim());
    wait_for("a login", PATIENCE, || {
        let output = network.command("sh").args(["-c", &login]).output().unwrap();
        output.status.success().then_some(())
    });
    dovecot.stop();
}

/// Puts routers and transports before those of the policy, and pushes it.
fn add_to_policy(first: &Machine, blocks: &str, domains: &str) {
    let mut policy = first.read("/etc/ppswd/policy/policy.kdl");
    for block in ["routers {\n", "transports {\n"] {
        let content = blocks.split_once(block).unwrap().1.split_once("\n}").unwrap().0;
        policy = policy.replace(block, &format!("{block}{content}\n"));
    }
    first.write("/etc/ppswd/policy/policy.kdl", policy);
    first.run(&format!("printf '%s\\n' {domains} >> /etc/ppswd/policy/tables/domainlist; {PUSH}"));
}

fn set(machine: &Machine, line: &str) {
    let name = line.split(' ').next().unwrap();
    let old = machine.read(SETTINGS);
    let others = old.split_inclusive('\n').filter(|old| !old.starts_with(name));
    machine.write(SETTINGS, format!("{line}\n{}", String::from_iter(others)));
}

/// Any node may have delivered it.
fn owner_of_ticket(machines: &[Machine; 3], text: &str) -> String {
    let script = format!("grep -rl {text} /var/spool/tickets | xargs -r stat -c %U");
    wait_for(text, PATIENCE, || {
        machines.iter().map(|machine| machine.run(&script)).find(|owner| !owner.is_empty())
    })
}

fn pipes_run_as_permitted_users(machines: &[Machine; 3]) {
    let [first, second, _] = machines;
    for machine in machines {
        machine.follow(&recipe("programs", "useradd"));
    }
    add_to_policy(first, &recipe("programs", "routers {"), "tickets.example.edu");
    let enable = recipe("programs", "systemctl enable");
    for machine in machines {
        machine.run(HAS_NO_RUNNER);
        assert!(machine.run(CHECK).contains(enable.trim()));
        machine.run(&enable);
        assert!(!machine.run(CHECK).contains(enable.trim()));
    }
    assert!(first.run(CHECK).contains("add that user to `pipe_users`"));
    first.run(&swaks(first, "help@tickets.example.edu", "ticket"));
    first.until("ppswctl --json queue summary | grep 'may not run as'");
    for machine in machines {
        set(machine, recipe("programs", "pipe_users").trim());
    }
    assert!(!first.run(CHECK).contains("pipe_users"));
    first.run("ppswctl queue retry --all");
    assert_eq!(owner_of_ticket(machines, "end-of-ticket"), "tickets\n");

    // Sympa's own program, with settings that only its user can read. Another node accepts the mail.
    first.run(
        "useradd --system sympa; mkdir -p /usr/lib/sympa/bin /etc/sympa/sympa
         install -d -m 700 -o sympa /var/spool/sympa
         echo 'queue /var/spool/sympa' > /etc/sympa/sympa/sympa.conf
         chown sympa /etc/sympa/sympa/sympa.conf; chmod 600 /etc/sympa/sympa/sympa.conf",
    );
    fs::copy("/usr/lib/sympa/bin/queue", first.path("/usr/lib/sympa/bin/queue")).unwrap();
    set(first, r#"pipe_users = ["tickets", "sympa"]"#);
    let lists =
        recipe("mailing-lists", "pipe \"sympa\"").replace("\"first\"", "\"ppsw-1.example.edu\"");
    add_to_policy(first, &lists, "sympa.example.edu");
    first.run(&swaks(second, "chess@sympa.example.edu", "post"));
    first.until("grep end-of-post /var/spool/sympa/chess@*");
}

/// Reports what it can read, in a language that compiles at run time.
const SPY: &str = r#"#!/usr/bin/node
const fs = require("fs");
const can = (act) => { try { act(); return "yes"; } catch { return "no"; } };
const node = fs.readFileSync("/var/spool/spy/pid", "utf8").trim();
const found = ["", `/proc/${node}/root`].flatMap((root) => [
    can(() => fs.readFileSync(`${root}/var/lib/ppswd/identity/ca-key.pem`)),
    can(() => fs.readdirSync(`${root}/var/lib/ppswd/log`)),
    can(() => fs.readFileSync(`${root}/var/lib/ppswd/joining-key.pem`)[0].toString()),
    can(() => fs.statSync(`${root}/run/ppswd-runner/socket`)),
]);
fs.writeFileSync(`/var/spool/spy/${process.argv[2]}`, `${require("os").userInfo().username} ${found}`);
fs.writeFileSync("/dev/stdout", "anna store.example.edu\n");
"#;

fn programs_of_the_node_are_kept_from_its_secrets(machines: &[Machine; 3]) {
    let first = &machines[0];
    let source = "[[table_source]]\ntable = \"users/stores\"\nevery = \"2s\"\n\
                  command = [\"/usr/local/bin/spy\", \"table\"]\n";
    for machine in machines {
        machine.write("/usr/local/bin/spy", SPY);
        machine.write(SETTINGS, machine.read(SETTINGS) + source);
        machine.run(
            "chmod 755 /usr/local/bin/spy; install -d -o ppswd /var/spool/spy; systemctl restart ppswd
             systemctl show --value --property MainPID ppswd > /var/spool/spy/pid",
        );
        wait_until_up(first);
    }
    first.until("ppswctl tables get users/stores anna");
    // A join that has failed leaves this file behind.
    first.run("install -o ppswd -m 600 /etc/hosts /var/lib/ppswd/joining-key.pem");
    let blocks = r#"routers {
    accept "spy" domains="spy.example.edu" transport="spy"
    accept "slow" domains="slow.example.edu" transport="slow"
}
transports {
    pipe "spy" command="/usr/local/bin/spy pipe" via="ppsw-1.example.edu"
    pipe "slow" command="/bin/sh -c 'sleep 1234; true'" user="tickets" timeout="1s" via="ppsw-1.example.edu"
}"#;
    add_to_policy(first, blocks, "spy.example.edu slow.example.edu");
    first.run(&swaks(first, "a@spy.example.edu,a@slow.example.edu", "spy"));
    assert_eq!(first.until("grep . /var/spool/spy/pipe"), "ppswd no,no,no,no,no,no,no,no\n");
    first.until("ppswctl --json queue summary | grep 'slow transport timed out'");
    first.until("! grep -sx sleep /proc/*/comm");
    first.run("ppswctl queue drop --all --reason test --yes");

    // A member of the group may read the logs, but may not start programs.
    let ask = r#"const socket = require("net").connect("/run/ppswd-runner/socket");
        socket.write(`{"words":["/bin/true"],"environment":{},"purpose":"Command"}\n`);
        socket.once("data", (reply) => { console.log(`${reply}`); process.exit(); });"#;
    let reply =
        first.run(&format!("setpriv --reuid nobody --regid ppswd --clear-groups node -e '{ask}'"));
    assert!(reply.contains("Refused"), "{reply}");
}

fn move_the_queue(machine: &Machine) {
    machine.run("mkdir -m 700 /srv/spool");
    machine.follow(&recipe("install", "/srv/spool"));
    machine.run("find /var/lib/ppswd -mindepth 1 -delete");

    // The drop-in that the check prints is all that a forbidden directory needs.
    machine.run("systemctl stop ppswd; mv /srv/spool /home/spool");
    set(machine, r#"data = "/home/spool/ppswd""#);
    let told = machine.run(CHECK);
    assert!(!told.contains(": good"), "{told}");
    let drop_in = told.lines().filter_map(|line| line.strip_prefix("    "));
    machine.run("mkdir /etc/systemd/system/ppswd.service.d");
    machine
        .write("/etc/systemd/system/ppswd.service.d/data.conf", Vec::from_iter(drop_in).join("\n"));
    machine.run("systemctl daemon-reload; systemctl start ppswd");
    assert!(machine.run(CHECK).contains(": good"), "{told}");
}

fn boot_with_a_late_network(machines: &mut [Machine; 3], network: &Network) {
    wait_until_up(&machines[0]);
    machines.iter_mut().for_each(Machine::cut_power);
    machines.iter_mut().for_each(|machine| machine.boot(network));
    let [first, second, third] = &*machines;
    for machine in [first, second] {
        machine
            .until("journalctl --boot --unit ppswd --priority warning | grep 'no interface has'");
        machine.connect();
    }
    first.until(&swaks(second, "you@example.net", "late"));
    network.receive("end-of-late");
    third.until("systemctl show --property NRestarts ppswd | grep -v =0");
    assert_eq!(third.run("systemctl show --value --property StartLimitIntervalUSec ppswd"), "0\n");
    third.connect();
    wait_until_up(first);
}

fn upgrade_command() -> String {
    let command = recipe("upgrades", "apt-get install").replace("NEW_amd64", "*");
    // The machines have no SSH, and the package may have the version that is installed.
    command.split('"').nth(1).unwrap().replace("install", "install --reinstall")
}

fn upgrade(machines: &[Machine; 3], network: &Network) {
    let first = &machines[0];
    for machine in machines {
        let settings = machine.read(SETTINGS);
        machine.run(&upgrade_command());
        assert_eq!(machine.read(SETTINGS), settings);
        wait_until_up(first);
    }
    first.run(&swaks(first, "you@example.net,help@tickets.example.edu", "upgraded"));
    network.receive("end-of-upgraded");
    owner_of_ticket(machines, "end-of-upgraded");
    for machine in machines {
        machine.run("! grep ' \\*\\* .*child process' /var/log/ppswd/mainlog");
    }
}

fn remove(machines: &[Machine; 3]) {
    let [first, second, _] = machines;
    // The removal of the package drains the node, and a clean stop reports no error.
    let invocation = second.run("systemctl show --value --property InvocationID ppswd");
    second.run("apt remove -y ppswitch; journalctl --sync");
    let journal = format!("journalctl --quiet _SYSTEMD_INVOCATION_ID={}", invocation.trim());
    assert!(second.run(&journal).contains("safe to stop"), "{}", second.run(&journal));
    assert_eq!(second.run(&format!("{journal} --priority err")), "");
    second.run("! systemctl is-active ppswd ppswd-runner.socket");

    // A node that has left the cluster needs a person, so it is not started again.
    second.run("apt install -y ./ppswitch_*.deb; systemctl start ppswd");
    wait_until_up(first);
    first.run("ppswctl node remove 2 --reason test");
    second.until("systemctl is-failed ppswd");
    second.run("apt purge -y ppswitch; test -d /var/lib/ppswd/log");
    assert_eq!(second.run("find /etc/systemd /run/ppswd-runner -mindepth 1 -path '*ppsw*'"), "");
}
