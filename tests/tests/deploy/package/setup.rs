//! `init` on a machine and a domain that already have mail, and `join` with the mistakes that people make.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::{
    machine::{Machine, Network, OUTSIDE},
    machines::{block_of, recipe},
};
use crate::good;

const INIT: &str = "ppswd init --domain example.edu --hostname mx.example.edu";

/// A mail server that wins the race for port 25 at every boot.
const FORMER_SERVER: &str = r#"[Unit]
Before=ppswd.service
[Service]
ExecStart=/usr/bin/node -e "require('net').createServer(client => client.end()).listen(25, '0.0.0.0')"
ExecStartPost=/bin/sh -c 'until ss -ltn | grep -q :25; do sleep 0.2; done'
[Install]
WantedBy=multi-user.target
"#;

/// The unit of Debian's Postfix, which has no process, and stays active after `postfix stop`.
const UNIT_WITHOUT_PROCESS: &str = "[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/true
[Install]
WantedBy=multi-user.target
";

fn installed(network: &Network, dir: &Path, number: u8, packages: &[PathBuf]) -> Machine {
    let machine = Machine::new(network, dir, number);
    for (index, package) in packages.iter().enumerate() {
        fs::copy(package, machine.path(&format!("/root/{index}.deb"))).unwrap();
    }
    machine.run("dpkg --install /root/*.deb");
    machine
}

#[test]
#[ignore = "needs root, cargo-deb and systemd-nspawn"]
fn machine_with_a_mail_server_becomes_a_relay() {
    let dir = tempfile::tempdir().unwrap();
    let packages = super::build(dir.path());
    let mut network = Network::new(dir.path());
    network.publish("example.edu. MX 10 example.net.\nexample.edu. TXT \"v=spf1 mx -all\"\n");
    let mut machine = installed(&network, dir.path(), 1, &packages);
    let more_addresses = format!(
        "ip address add 192.0.2.11/24 dev host0; ip address add 10.1.1.1/8 dev host0
         ip route add default via {OUTSIDE}"
    );
    machine.run(&more_addresses);
    machine.write("/etc/systemd/system/postfix.service", FORMER_SERVER);
    machine.run("mkdir /etc/postfix; touch /etc/postfix/main.cf; systemctl enable --now postfix");

    let init = recipe("relay", "ppswd init");
    machine.refuse(&format!("{} --address 198.51.100.7", init.trim()), "--public-address");
    let init = format!("{} --address 192.0.2.11 --cluster-address 10.1.1.1", init.trim());
    machine.refuse(&init, "systemctl stop postfix");
    let told = machine.run(&format!("systemctl stop postfix; {init}"));
    for text in [
        "import postfix",
        "now goes to example.net",
        "192.0.2.11 has no reverse name",
        "Port 25 is open",
        "Disabled postfix",
        "v=spf1 ip4:192.0.2.11 mx -all",
    ] {
        assert!(told.contains(text), "{text}: {told}");
    }
    assert!(!told.contains(" IN MX ") && !told.contains("cannot be routed"), "{told}");
    machine.run("ppswctl policy test /etc/ppswd/policy; ss -ltn | grep 10.1.1.1:2580");
    machine.follow(&recipe("relay", "/etc/aliases"));
    machine.until(r#"ppswctl --json status | grep '"level":"healthy"'"#);

    let restart = recipe("upgrades", "systemctl restart ppswd'").replace("ssh root@{host} ", "");
    let told = machine.run(&restart);
    assert!(told.contains("mail stops while") && told.contains("1 node restarted"), "{told}");

    machine.cut_power();
    machine.boot(&network);
    machine.connect();
    machine.run(&more_addresses);
    let scan =
        "swaks --server 192.0.2.11 --from printer@example.edu --to anna@example.edu --body a-scan";
    machine.until(&format!("{scan} --local-interface 10.1.1.1"));
    let message = network.receive("a-scan");
    assert!(message.contains("X-Client-Addr: 192.0.2.11"), "{message}");
    machine.refuse(&format!("{scan} --local-interface 192.0.2.1"), "Relaying is not permitted");
    machine.run("echo from-cron | runuser -u nobody -- /usr/sbin/sendmail -f root root");
    let message = network.receive("from-cron");
    assert!(message.contains("<root@example.edu>"), "{message}");
    assert!(message.contains("<admins@example.edu>"), "{message}");
}

#[test]
#[ignore = "needs root, cargo-deb and systemd-nspawn"]
fn tarball_takes_over_a_live_mx_without_a_bounce() {
    let dir = tempfile::tempdir().unwrap();
    super::build(dir.path());
    let mut network = Network::new(dir.path());
    network.publish("example.edu. MX 10 mx.example.edu.\nmx.example.edu. A 192.0.2.1\n");
    let machine = Machine::new(&network, dir.path(), 1);
    let (dist, home) = (dir.path().join("dist"), machine.path("/root"));
    good("sh", &["-c", &format!("cp {}/*.tar.gz {}", dist.display(), home.display())]);
    machine.follow(&block_of("reference/deployment", "tar -xf"));
    machine.follow(INIT);
    assert_eq!(machine.run("find /usr /etc/logrotate.d -path '*ppsw*' ! -perm -o=r"), "");

    // The listener on 127.0.0.1:25 stays, and is the one for programs.
    machine.run(
        r#"sed -i -E -e 's/"192.0.2.1:(25|465|587)"/"0.0.0.0:\1"/' \
               -e '1a local_smtp = "127.0.0.1:25"' /etc/ppswd/ppswd.toml
           systemctl restart ppswd"#,
    );
    let send = "swaks --server 192.0.2.1 --from you@example.net --to";
    for user in ["anna", "postmaster"] {
        machine.until(&format!("{send} {user}@example.edu | grep '451 .*no users yet'"));
    }
    let status =
        machine.until("ppswctl status | grep -A 1 '^Mail for your own domains .* no users yet'");
    assert!(status.contains("ppswctl policy push"), "{status}");
    let cron = "swaks --server 127.0.0.1 --from root@example.edu --to postmaster@example.edu";
    machine.refuse(cron, "no users yet");
    // Mail in the queue is routed in the same way.
    machine.run("ppswctl route anna@example.edu | grep '^== .*no users yet'");

    machine.run(
        r#"cd /etc/ppswd/policy; echo 'postmaster: admin@example.net' >> domains/example.edu/aliases
           sed -i '/^personality "local"/d' policy.kdl"#,
    );
    machine.follow(&recipe("install", "policy push"));
    machine.until(&format!("{cron} --body from-cron"));
    network.receive("from-cron");
    machine.refuse(&format!("{send} nobody@example.edu"), "550 5.1.1");
    machine.run(&format!("{send} postmaster@example.edu"));
    machine.until(r#"ppswctl --json status | grep '"level":"healthy"'"#);

    // No statement gives programs the ACL `local` any more, so only `local_smtp` lets them relay.
    machine.run("swaks --server 127.0.0.1 --from root@example.edu --to you@example.net");
    machine.refuse(&format!("{send} you@example.net"), "Relaying is not permitted");
}

#[test]
#[ignore = "needs root, cargo-deb and systemd-nspawn"]
fn first_machine_is_replaced_with_the_help_of_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let packages = &super::build(dir.path())[..1];
    let network = Network::new(dir.path());
    let [first, second, third] =
        [1, 2, 3].map(|number| installed(&network, dir.path(), number, packages));
    for machine in [&first, &second, &third] {
        machine.write("/etc/systemd/system/postfix.service", UNIT_WITHOUT_PROCESS);
        machine.run("systemctl enable --now postfix");
    }
    // This stands for a daemon from `postfix start`, which uses none of the node's ports.
    third.run(
        "install -D /bin/sleep /usr/lib/postfix/sbin/master
         systemd-run /usr/lib/postfix/sbin/master infinity",
    );
    first.run(INIT);
    first.refuse("systemctl is-enabled postfix", "disabled");
    let policy = first.read("/etc/ppswd/policy/policy.kdl");
    let join = join_command(&first);

    second.run("ip address add 10.1.1.2/8 dev host0");
    let unreachable = format!("{join} --address 192.0.2.2 --cluster-address 10.1.1.2");
    second.refuse(&unreachable, "cannot connect to port 2590 of 10.1.1.2");
    second.run("ip address delete 10.1.1.2/8 dev host0");
    second.refuse(&format!("{join} --name ppsw-1.example.edu"), "same name");
    // A refused machine would have used up this number.
    assert!(second.run(&join).contains("The cluster has reached node 2."));
    third.refuse(&format!("{join} --name PPSW-2.example.edu --replace"), "is running");
    third.run("mkdir /etc/ppswd/admin; echo stale > /etc/ppswd/admin/key.pem");
    second.refuse("systemctl is-enabled postfix", "disabled");
    assert!(third.run(&join).contains("both servers start at boot"));
    third.run("systemctl is-enabled postfix");
    third.until("ppswctl status | grep -i 'survives the loss of any'");

    drop(first);
    let elsewhere = dir.path().join("reinstalled");
    fs::create_dir(&elsewhere).unwrap();
    let first = installed(&network, &elsewhere, 1, packages);
    let join = join_command(&second);
    first.refuse(&join, "--replace");
    first.run(&format!("{join} --replace"));
    first.until("ppswctl status | grep -i 'survives the loss of any'");

    third.follow(&recipe("backup", "policy pull /etc"));
    assert_eq!(third.read("/etc/ppswd/policy/policy.kdl"), policy);
    third.write("/etc/ppswd/policy/policy.kdl", policy.replace("No such user", "Nobody here"));
    third.run("echo 'anna store.example.edu' >> /etc/ppswd/policy/users/stores");
    third.run("ppswctl policy push /etc/ppswd/policy --reason test");
    first.until("ppswctl route nobody@example.edu | grep 'Nobody here'");
}

fn join_command(member: &Machine) -> String {
    format!("ppswd join --token {}", member.until("ppswctl token create | grep :2590").trim())
}
