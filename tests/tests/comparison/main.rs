//! Gives the same work to the programs of the last release and to the new ones, and compares all that
//! can be seen from outside. docs/internals/testing.md describes the variables and `intended.toml`.

#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod compare;
mod differences;
mod edits;
mod intended;
mod masks;
mod node;
mod offline;
mod outages;
mod pages;
mod policy;
mod reading;
mod release;
mod report;
mod run;
mod session;
mod sites;
mod transcript;
mod work;
mod world;

use compare::compare;
use outages::{Path, Size};

#[test]
#[ignore = "needs the programs of a release"]
fn starter() {
    compare(&sites::starter());
}

#[test]
#[ignore = "needs the programs of a release"]
fn recipes() {
    compare(&sites::recipes());
}

#[test]
#[ignore = "needs the programs of a release"]
fn cambridge() {
    compare(&sites::cambridge());
}

#[test]
#[ignore = "needs the programs of a release"]
fn lists() {
    compare(&sites::lists());
}

#[test]
#[ignore = "needs the programs of a release"]
fn operators_day() {
    compare(&sites::operators_day());
}

#[test]
#[ignore = "needs the programs of a release"]
fn flawed_mime() {
    compare(&sites::flawed_mime());
}

#[test]
#[ignore = "needs the programs of a release"]
fn retry_times() {
    compare(&sites::retry_times());
}

#[test]
#[ignore = "needs the programs of a release"]
fn standing_rules() {
    compare(&sites::standing_rules());
}

#[test]
#[ignore = "needs the programs of a release"]
fn users_choices() {
    compare(&sites::users_choices());
}

#[test]
#[ignore = "needs the programs of a release"]
fn nat_and_ipv6() {
    compare(&sites::nat_and_ipv6());
}

#[test]
#[ignore = "needs the programs of a release"]
fn microsoft365() {
    compare(&sites::microsoft365());
}

#[test]
#[ignore = "needs the programs of a release"]
fn policies_for_exim() {
    compare(&sites::exim());
}

/// All imports together would take too long for one job.
#[test]
#[ignore = "needs the programs of a release"]
fn first_imports_from_postfix() {
    compare(&sites::imports()[..3]);
}

#[test]
#[ignore = "needs the programs of a release"]
fn other_imports_from_postfix() {
    compare(&sites::imports()[3..]);
}

#[test]
#[ignore = "needs the programs of a release"]
fn generated_policies() {
    offline::compare(offline::POLICIES);
}

#[test]
#[ignore = "needs the programs of a release"]
fn many_generated_policies() {
    offline::compare(8 * offline::POLICIES);
}

#[test]
#[ignore = "needs the programs of a release, and promtool"]
fn outages_of_the_store_with_one_sender_and_few_mailboxes() {
    outages::compare(Path::Store, Size { senders: 1, mailboxes: 4 });
}

#[test]
#[ignore = "needs the programs of a release, and promtool"]
fn outages_of_the_store_with_two_senders_and_many_mailboxes() {
    outages::compare(Path::Store, Size { senders: 2, mailboxes: 12 });
}

#[test]
#[ignore = "needs the programs of a release, and promtool"]
fn outages_of_the_store_with_many_senders_and_few_mailboxes() {
    outages::compare(Path::Store, Size { senders: 8, mailboxes: 4 });
}

#[test]
#[ignore = "needs the programs of a release, and promtool"]
fn outages_of_the_store_with_many_senders_and_many_mailboxes() {
    outages::compare(Path::Store, Size { senders: 8, mailboxes: 12 });
}

#[test]
#[ignore = "needs the programs of a release, and promtool"]
fn outages_of_foreign_domains_with_one_sender() {
    outages::compare(Path::ForeignDomains, Size { senders: 1, mailboxes: 4 });
}

#[test]
#[ignore = "needs the programs of a release, and promtool"]
fn outages_of_foreign_domains_with_two_senders() {
    outages::compare(Path::ForeignDomains, Size { senders: 2, mailboxes: 12 });
}

#[test]
#[ignore = "needs the programs of a release, and promtool"]
fn outages_of_foreign_domains_with_many_senders() {
    outages::compare(Path::ForeignDomains, Size { senders: 8, mailboxes: 12 });
}
