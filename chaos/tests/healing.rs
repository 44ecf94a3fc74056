//! Mail leaves a sick node by itself. The faults are divided between two tests, which mostly wait
//! and can do so side by side.

#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::process::Command;

use ppsw_smtp_kit::program;

fn heals(faults: &str) {
    let output = Command::new(program("ppsw-chaos"))
        .args(["real", "--sick", "one", "--fault", faults])
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    println!("{text}");
    assert!(output.status.success(), "{text}");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn mail_leaves_a_node_with_a_broken_network() {
    heals("blocked-port,blocklisted,mtu-black-hole");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn mail_leaves_a_node_with_a_broken_resolver_scanner_or_disk() {
    heals("dead-resolver,lying-resolver,dead-scanner,hanging-disk");
}
