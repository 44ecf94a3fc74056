//! Mail leaves a sick node by itself. The faults are divided between two tests, which mostly wait
//! and can do so side by side.

#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::process::Command;

fn heals(faults: &str) {
    // Other tests share the processor, so the cluster gets more than the minute that it promises.
    let output = Command::new(env!("CARGO_BIN_EXE_ppsw-chaos"))
        .args(["real", "--sick", "one", "--within", "150", "--fault", faults])
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    println!("{text}");
    assert!(output.status.success(), "{text}");
}

#[test]
fn mail_leaves_a_node_with_a_broken_network() {
    heals("blocked-port,blocklisted,mtu-black-hole");
}

#[test]
fn mail_leaves_a_node_with_a_broken_resolver_scanner_or_disk() {
    heals("dead-resolver,lying-resolver,dead-scanner,hanging-disk");
}
