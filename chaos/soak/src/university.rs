//! The policy, tables and DNS of the organisation, in place of those of `ppswd dev`.

use std::{fmt::Write as _, fs, ops::Range, path::Path};

use ppsw_tests::cluster::Cluster;

pub(crate) const DOMAIN: &str = "cam.ac.uk";
pub(crate) const LISTS: u32 = 20;
/// Nobody moderates this list, so its posts expire.
pub(crate) const NEGLECTED: &str = "neglected";
const USERS: u32 = 5_000;
/// This many people arrive each day, and as many leave.
const TURNOVER: u32 = 10;

/// The numbers of the users who have an account on that day.
pub(crate) fn users(day: u32) -> Range<u32> {
    day * TURNOVER..day * TURNOVER + USERS
}

/// Replaces the configuration. Only the addresses of the nodes and the passwords stay.
pub(crate) fn set_up(cluster: &Cluster) {
    let config = cluster.dir().join("config");
    let preserved = ["tables/addrparams", "users/passwd"]
        .map(|name| (name, fs::read_to_string(config.join(name)).unwrap()));
    fs::remove_dir_all(&config).unwrap();
    for (name, text) in preserved {
        write(&config.join(name), &text);
    }

    let policy = include_str!("policy.kdl")
        .replace("port=25", &format!("port={}", cluster.file.sink.smtp.port()))
        .replace("port=24", &format!("port={}", cluster.file.sink.lmtp.port()));
    write(&config.join("policy.kdl"), &policy);
    write_lists(&config);
    write_users(cluster, 0);
    write_outside_zone(cluster);
}

fn write_lists(config: &Path) {
    let lists = (0..LISTS).map(|list| (format!("list{list}"), "everybody"));
    for (name, posting) in lists.chain([(NEGLECTED.to_owned(), "moderated")]) {
        let list = config.join("lists").join(&name);
        let mut members: String = (0..10).map(|n| format!("{name}.{n}@example.org\n")).collect();
        // The sink refuses this member, whom the list then suspends.
        writeln!(members, "fail.{name}@example.org").unwrap();
        write(&list.join("members"), &members);
        write(&list.join("managers"), "manager@example.org\n");
        let settings = format!("posting: {posting}\nsubscription: open\nfooter: This is {name}.\n");
        write(&list.join("settings"), &settings);
    }
}

/// Makes every name below `example.net` a mail domain, so that new ones can appear for ever.
fn write_outside_zone(cluster: &Cluster) {
    let world = "$TTL 3600\n@ SOA ns.example.org. postmaster.example.org. 1 60 60 60 3600\n\
                 @ NS ns.example.org.\n_dmarc TXT \"v=DMARC1; p=none\"\n\
                 * MX 10 sink.example.org.\n* TXT \"v=spf1 ip4:127.128.0.0/9 -all\"\n";
    write(&cluster.dir().join("dns/example.net.zone"), world);
}

/// Writes the tables of the day. Every tenth user forwards mail to another provider.
pub(crate) fn write_users(cluster: &Cluster, day: u32) {
    let mut stores = String::new();
    let mut forwards = String::new();
    for user in users(day) {
        writeln!(stores, "u{user} {}", cluster.file.sink.lmtp.ip()).unwrap();
        if user.is_multiple_of(10) {
            writeln!(forwards, "u{user} home{user}@example.org").unwrap();
        }
    }
    write(&cluster.dir().join("config/users/stores"), &stores);
    write(&cluster.dir().join("config/users/forwards"), &forwards);
}

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}
