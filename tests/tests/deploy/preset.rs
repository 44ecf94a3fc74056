//! The preset, which decides which units the first boot of an image enables.

use std::collections::BTreeSet;

use crate::{good, text};

#[test]
fn preset_decides_on_every_unit_that_can_be_enabled() {
    let paths = good("grep", &["-rlxF", "[Install]", "deploy"]);
    let units: BTreeSet<&str> = paths.lines().filter_map(|path| path.rsplit('/').next()).collect();
    let preset = text("deploy/systemd/50-ppswitch.preset");
    let rules = preset.lines().filter(|line| !line.starts_with('#'));
    let named: BTreeSet<&str> = rules.filter_map(|rule| Some(rule.split_once(' ')?.1)).collect();
    assert_eq!(named, units);
}
