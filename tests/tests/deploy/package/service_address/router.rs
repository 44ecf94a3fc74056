//! Turns the namespace of the machines' bridge into a router between them and a client.

use std::{
    fs::{self, File},
    net::{IpAddr, Ipv4Addr},
    os::fd::AsFd,
    path::Path,
    process::Command,
};

use ppsw_tests::{
    cluster::PATIENCE,
    process::{GroupGuard, Guard},
    wait_for,
};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::{good, package::machine::Network, said};

pub(super) const ROUTER: &str = "192.0.2.254";
pub(super) const CLIENT: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 7);

/// BIRD writes the routes into a table that no packet uses.
const BIRD: &str = r#"
router id 192.0.2.254;
protocol device {}
protocol kernel { kernel table 100; merge paths on; ipv4 { export all; }; }
protocol bfd { interface "br0" { interval 1 s; multiplier 5; }; }
template bgp node { local as 65000; passive; bfd on; error wait time 1, 5; ipv4 { import all; export none; }; }
protocol bgp from node { neighbor 192.0.2.1 as 65010; }
protocol bgp from node { neighbor 192.0.2.2 as 65010; }
protocol bgp from node { neighbor 192.0.2.3 as 65010; }
"#;

/// Copies BIRD's paths into a resilient group. With BIRD's own route, Linux would move the
/// connections of all nodes whenever one path changes. A path that is withdrawn gets no more packets.
///
/// The hash has addresses, protocol and ports. The usual policy for that would reuse the hash of
/// the client's socket, which changes with each retransmission.
const FOLLOW_BIRD: &str = r#"
echo 3 > /proc/sys/net/ipv4/fib_multipath_hash_policy
echo $((0x37)) > /proc/sys/net/ipv4/fib_multipath_hash_fields
for node in 1 2 3; do ip nexthop add id $node via 192.0.2.$node dev br0; done
ip -4 -oneline monitor route | while read -r change; do
    case $change in *"table 100"*) ;; *) continue ;; esac
    paths=$(ip route show table 100 $0 | sed -n 's/.*via 192\.0\.2\.\([0-9]\).*/\1/p' | paste -s -d /)
    if [ -n "$paths" ]; then
        ip nexthop replace id 100 group $paths type resilient buckets 4096 idle_timer 60
        ip route replace $0 nhid 100
    else
        ip nexthop delete id 100 || true
    fi
done
"#;

/// Runs commands on the router.
pub(super) fn run(network: &Network, script: &str) -> String {
    let output = network.command("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {}", said(&output));
    said(&output)
}

/// Moves this thread, with its future threads and processes, into a network behind the router.
pub(super) fn attach_this_thread(network: &Network, dir: &Path) -> Guard {
    let mut unshare = Command::new("unshare");
    unshare.args(["--net", "sh", "-ec", "touch client; exec sleep infinity"]).current_dir(dir);
    let holder = Guard::spawn(&mut unshare, &dir.join("client.log"));
    wait_for("the client's network", PATIENCE, || dir.join("client").exists().then_some(()));
    // Without an address of its own, the bridge takes that of a port, and changes it when a machine dies.
    let router = format!(
        "ip link set br0 address 02:00:00:00:00:fe; ip address add {ROUTER}/24 dev br0
         ip link add clients up type veth peer name eth0 netns {}
         ip address add 198.51.100.254/24 dev clients; echo 1 > /proc/sys/net/ipv4/ip_forward",
        holder.pid()
    );
    run(network, &router);

    let namespace = File::open(format!("/proc/{}/ns/net", holder.pid())).unwrap();
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
    let client = format!(
        "ip link set lo up; ip link set eth0 up; ip address add {CLIENT}/24 dev eth0
         ip route add default via 198.51.100.254"
    );
    good("sh", &["-ec", &client]);
    holder
}

/// Routes an address to the nodes that announce it, until the result is dropped.
pub(super) fn speak_bgp(network: &Network, dir: &Path, address: IpAddr) -> (GroupGuard, Guard) {
    let mut follow = network.command("sh");
    follow.args(["-ec", FOLLOW_BIRD, &address.to_string()]);
    let follower = GroupGuard::spawn(&mut follow, &dir.join("router.log"));
    fs::write(dir.join("router.conf"), BIRD).unwrap();
    let mut bird = network.command("bird");
    bird.args(["-f", "-c", "router.conf", "-s", "router.socket"]).current_dir(dir);
    (follower, Guard::spawn(&mut bird, &dir.join("router.log")))
}
