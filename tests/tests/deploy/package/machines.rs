//! Follows the guides on three machines under systemd. The commands and settings come from the pages.

use std::{fs, path::Path, time::Instant};

use ppsw_tests::{cluster::PATIENCE, dkim, wait_for};

use super::machine::{Machine, Network, OUTSIDE};
use crate::text;

const SETTINGS: &str = "/etc/ppswd/ppswd.toml";
const CHECK: &str = "ppswd check --config /etc/ppswd/ppswd.toml";
const PUSH: &str = "ppswctl policy push /etc/ppswd/policy --reason test";

/// Returns the first block of a guide that contains a text.
fn recipe(guide: &str, containing: &str) -> String {
    let page = text(&format!("docs/guides/{guide}.md"));
    let block = page.split("```").skip(1).step_by(2).find(|block| block.contains(containing));
    let block = block.unwrap_or_else(|| panic!("{guide}.md has no block with {containing}"));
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
    first.run(&recipe("backup", "backup.passphrase"));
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

fn install(machines: &[Machine; 3], package: &Path) {
    let [first, second, third] = machines;
    let name = package.file_name().unwrap().display();
    for machine in machines {
        fs::copy(package, machine.path(&format!("/root/{name}"))).unwrap();
        let sums = package.with_file_name("SHA256SUMS");
        fs::copy(sums, machine.path("/root/SHA256SUMS")).unwrap();
        machine.run(&recipe("install", "apt install"));
    }
    let init = recipe("install", "ppswd init --domain");
    let told = first.run(&format!("umask 077; {init}"));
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

fn relay_signed_mail(first: &Machine, network: &mut Network) {
    // The example network of the starter must not be active.
    first.run("ip address add 10.1.1.1/8 dev host0");
    let relay = swaks(first, "you@example.net", "signed");
    first.refuse(&format!("{relay} --local-interface 10.1.1.1"), "Relaying is not permitted");
    first.run("ip address delete 10.1.1.1/8 dev host0");

    first.run(
        "cd /etc/ppswd/policy; echo 192.0.2.0/28 >> tables/inside
         echo 'postmaster: admin@example.net' >> domains/example.edu/aliases",
    );
    first.run(&recipe("install", "policy push"));
    let records = first.run(&recipe("install", "dns records"));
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
        machine.run(&recipe("programs", "useradd"));
    }
    add_to_policy(first, &recipe("programs", "routers {"), "tickets.example.edu");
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
    machine.run("mkdir /srv/spool");
    machine.run(&recipe("install", "/srv/spool"));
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

fn upgrade(machines: &[Machine; 3], network: &Network) {
    let first = &machines[0];
    let command = recipe("upgrades", "apt-get install").replace("NEW_amd64", "*");
    // The machines have no SSH, and the package has the version that is installed.
    let remote = command.split('"').nth(1).unwrap().replace("install", "install --reinstall");
    for machine in machines {
        let settings = machine.read(SETTINGS);
        machine.run(&remote);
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
