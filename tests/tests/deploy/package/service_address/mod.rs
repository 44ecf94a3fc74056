//! Follows the guide to the service address with HAProxy, keepalived and BIRD. Then each node is
//! drained, restarted and killed under steady mail, while Prometheus watches.

mod clients;
#[cfg(target_arch = "x86_64")]
mod director;
mod prometheus;
mod router;
mod site;

use std::fs;

use self::site::{Site, add_default_route, commands, install};
use super::machine::Machine;

/// The name of the balancer in the guide.
const BALANCER: &str = "lb.example.edu";

#[test]
#[ignore = "needs root, cargo-deb, systemd-nspawn, HAProxy and Prometheus"]
fn haproxy_hides_drains_and_prometheus_notices_faults() {
    let mut site = Site::create("proxy");
    let balancer = Machine::new(&site.network, site.dir.path(), 25);
    add_default_route(&balancer);
    install(&balancer, "haproxy");
    let remote = configure_remotely(&mut site, "haproxy.cfg");
    balancer.write(&remote.path, &remote.content);
    balancer.run(&remote.command);
    let prometheus = site.exercise();

    site.nodes[2].cut_power();
    let set = commands("ppswctl balancer set").concat();
    site.nodes[0].until(&set.replace("192.0.2.25/32", "192.0.2.26/32"));
    prometheus.wait_until_firing("PpswBalancerRefused", &site.nodes[0]);
    prometheus.wait_until_firing("PpswNodeDown", &site.nodes[2]);
    site.nodes[0].run(&set);
    site.session_at(0).quit();
}

#[test]
#[cfg(target_arch = "x86_64")]
#[ignore = "needs root, cargo-deb, systemd-nspawn, keepalived, QEMU and Prometheus"]
fn keepalived_hides_drains() {
    let mut site = Site::create("ipvs");
    let remote = configure_remotely(&mut site, "keepalived.conf");
    // The director has no systemd, and starts keepalived when it boots.
    assert_eq!(remote.command, "systemctl reload-or-restart keepalived");
    let _director =
        director::Director::boot(&site.network, site.dir.path(), &remote.path, &remote.content);
    (0..3).for_each(|index| site.session_at(index).quit());
    site.return_from_the_same_port_after_a_drain();
    site.exercise();

    let neighbour = router::run(&site.network, "ip neighbour show 192.0.2.25");
    assert!(neighbour.contains(director::MAC_ADDRESS), "a node answers ARP: {neighbour}");
    site.nodes[0].run("ppswctl balancer unset");
    site.nodes[1].until("! ip address | grep 192.0.2.25/");
}

#[test]
#[ignore = "needs root, cargo-deb, systemd-nspawn, BIRD and Prometheus"]
fn bird_hides_drains() {
    let mut site = Site::create("anycast");
    let _bgp = router::speak_bgp(&site.network, site.dir.path(), site.address.ip());
    let configure = commands("--install").concat();
    for index in 0..3 {
        install(&site.nodes[index], "bird2");
        site.follow(index, &configure);
    }
    site.exercise();

    // A listener on all addresses holds back all its clients, but only until the withdrawal.
    let node = &site.nodes[1];
    node.run(r#"sed -i 's/"192.0.2.2:25"/"0.0.0.0:25"/' /etc/ppswd/ppswd.toml"#);
    node.run("systemctl restart ppswd");
    node.until("ss -ltn | grep ' 0.0.0.0:25 ' && ip address | grep 203.0.113.25/");
    node.run("ppswctl drain 2");
    node.until("swaks --server 192.0.2.2 --timeout 3 --quit-after banner | grep ' 421 '");
    node.run("ppswctl undrain 2");

    // A further address reaches the machine by itself, but never replaces an administrator's file.
    let node = &site.nodes[0];
    node.run("ppswctl balancer set --balancer anycast --service-address 203.0.113.25,2001:db8::25");
    node.until("ip address show dev ppsw0 | grep 2001:db8::25/128");
    let configure = configure.replace("192.0.2.254", "192.0.2.254,2001:db8:1::fe");
    node.run(&format!("umask 077; {configure}"));
    node.until("birdc show protocols | grep router2");
    node.run("sed -i 1d /etc/bird/bird.conf");
    node.refuse(&configure, "settings of your own");

    // A file with settings names the addresses itself. Nothing listens on the first one.
    let settings = "READYZ=http://192.0.2.1:2580/readyz\nADDRESSES='203.0.113.26 203.0.113.25'\n";
    node.write("/etc/ppswd/anycast", settings);
    node.run("systemctl restart ppsw-anycast");
    node.until("journalctl --unit ppsw-anycast | grep '203.0.113.26 is not announced'");
    let addresses = node.until("ip address show dev ppsw0 | grep global");
    assert!(addresses.contains("203.0.113.25/") && addresses.lines().count() == 1, "{addresses}");
}

/// A file for the balancer, and the command that loads it there.
struct Remote {
    path: String,
    content: Vec<u8>,
    command: String,
}

/// Runs the first command of the block about a file, and interprets the others, because the
/// machines have no SSH.
fn configure_remotely(site: &mut Site, file: &str) -> Remote {
    let [print, copy, load] = commands(&format!("> {file}")).try_into().unwrap();
    site.follow(0, &print);
    let folder = copy.strip_prefix(&format!("scp {file} {BALANCER}:")).unwrap();
    let command = load.strip_prefix(&format!("ssh {BALANCER} ")).unwrap();
    site.commands += 2;
    Remote {
        path: format!("{folder}{file}"),
        content: fs::read(site.nodes[0].path(&format!("/root/{file}"))).unwrap(),
        command: command.to_owned(),
    }
}
