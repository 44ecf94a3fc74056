//! The baselines of many changes to a large table need little memory.

use std::{fmt::Write as _, fs};

use ppsw_tests::{
    cluster::{Cluster, PATIENCE},
    wait_for,
};

use super::site::{Mail, Servers, Site};

const ENTRIES: u32 = 300_000;
const CHANGES: u32 = 100;

fn resident_kilobytes(cluster: &Cluster) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.node(1).pid)).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

#[test]
fn hundred_changes_of_a_large_table_at_most_double_the_memory() {
    let servers = Servers::start();
    let site = Site::new(Cluster::start_with(&["--nodes", "1"]), &servers);
    let store = servers.store.address;
    // Each change removes the first user, and adds one at the end.
    let set_users = |first: u32, count: u32| {
        let mut table = String::new();
        (first..first + count).for_each(|number| writeln!(table, "u{number} {store}").unwrap());
        site.write("tables/stores", &table);
        site.set("stores");
    };
    set_users(0, ENTRIES);
    site.confirm();
    let before = resident_kilobytes(&site.cluster);

    for change in 1..=CHANGES {
        // One change in the middle also loses the users who have been added since the beginning.
        let count = if change < CHANGES / 2 { ENTRIES } else { ENTRIES - change };
        set_users(change, count);
    }
    let code_for = |number: u32| site.offer(&Mail::from_outside(&format!("u{number}"))).code;
    let users = [0, CHANGES - 1, CHANGES, ENTRIES + CHANGES / 4, 2 * ENTRIES];
    assert_eq!(users.map(code_for), [450, 450, 250, 450, 550]);
    wait_for("at most twice the memory", PATIENCE, || {
        let after = resident_kilobytes(&site.cluster);
        println!("{before} kB before, {after} kB after");
        (after <= 2 * before).then_some(())
    });
}
