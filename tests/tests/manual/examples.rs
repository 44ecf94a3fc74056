//! Compiles every `kdl` block of the manual with `ppswctl policy check`.
//!
//! A block may be a fragment of a policy. Its first statement tells where it belongs:
//!
//! | The block begins with | It is compiled |
//! | --- | --- |
//! | a verb, such as `deny` | in the stage `rcpt` of an ACL, or else in the stage `data` |
//! | a stage, such as `data` | in an ACL |
//! | a router, transport or filter | in `routers`, `transports` or `filters` |
//! | a rewriting rule, or `rule` | in `rewrite` or `retry` |
//! | anything else | as it is |
//!
//! Examples may use [`LISTS`] and [`MEMBERS`] without defining them. Every table that an example
//! names exists, and is empty. Complete ACLs called `mx`, `smart` or `submit` get an address unless
//! they have a personality, so that an open relay is noticed.

use std::fs;

use regex::Regex;

use crate::{assert_none, pages, run};

/// Named lists and settings: the beginning of the statement, and the rest.
const STATEMENTS: [(&str, &str); 3] = [
    (r#"domains "local""#, r#""example.edu""#),
    (r#"hosts "inside""#, r#""10.0.0.0/8""#),
    ("recipient_delimiter", r#""+""#),
];

/// Transports and filters: the block, the kind and name, and the options.
const MEMBERS: [(&str, &str, &str); 6] = [
    ("transports", r#"smtp "smtp""#, ""),
    ("transports", r#"lmtp "store""#, ""),
    ("transports", r#"smtp "lab""#, ""),
    ("transports", r#"lmtp "unmarked""#, ""),
    ("filters", r#"clamd "virus""#, r#"server="/run/clamav/clamd.ctl""#),
    ("filters", r#"rspamd "spam""#, r#"server="127.0.0.1:11333""#),
];

/// Returns the policies that a block may stand for.
fn wrapped(block: &str) -> Vec<String> {
    let mut lines = block.lines().map(str::trim);
    let first = lines.find(|line| !line.is_empty() && !line.starts_with("//")).unwrap_or_default();
    let (word, rest) = first.split_once(' ').unwrap_or((first, ""));
    let within = |outer: &str, inner: &str| format!("{outer} {{\n{inner}\n}}\n");
    let acl = |stages: &str| within(r#"acl "example""#, stages);
    let outer = match word {
        // Unlike the verb, the router has a name.
        "accept" | "discard" if rest.starts_with('"') => "routers",
        "accept" | "deny" | "defer" | "discard" | "drop" | "require" | "warn" | "check" => {
            return ["rcpt", "data"].map(|stage| acl(&within(stage, block))).to_vec();
        }
        "connect" | "helo" | "starttls" | "auth" | "mail" | "rcpt" | "predata" | "data"
        | "quit" | "notquit" => return vec![acl(block)],
        "redirect" | "manualroute" | "dnslookup" | "lists" | "fail" => "routers",
        "aliases" | "relocated" | "bcc" | "nexthop" => "routers",
        "smtp" | "lmtp" | "pipe" => "transports",
        "clamd" | "rspamd" | "spamd" | "milter" => "filters",
        "address" | "map" | "masquerade" => "rewrite",
        "rule" => "retry",
        _ => return vec![block.to_owned()],
    };
    vec![within(outer, block)]
}

/// Adds the definitions that examples may take for granted.
fn completed(mut policy: String) -> String {
    for (beginning, rest) in STATEMENTS {
        if !policy.contains(beginning) {
            policy += &format!("{beginning} {rest}\n");
        }
    }
    for (block, member, options) in MEMBERS {
        let opening = format!("{block} {{");
        if !policy.contains(&opening) {
            policy += &format!("{opening}\n}}\n");
        }
        // The example may use the name for another kind of transport or filter.
        let name = member.trim_start_matches(char::is_alphabetic);
        if !policy.split_once(&opening).is_some_and(|(_, members)| members.contains(name)) {
            policy = policy.replacen(&opening, &format!("{opening} {member} {options};"), 1);
        }
    }
    policy
}

fn compile(policy: &str, table: &Regex, searched: &Regex) -> Result<String, String> {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    };
    write("policy.kdl", policy);
    let found = table.captures_iter(policy).chain(searched.captures_iter(policy));
    for name in found.flat_map(|found| found.get(1).unwrap().as_str().split(' ')) {
        write(&if name.contains('/') { name.to_owned() } else { format!("tables/{name}") }, "");
    }
    let is_complete = |acl: &&str| {
        let rules = policy.split("acl \"").find(|rest| rest.starts_with(&format!("{acl}\"")));
        rules.is_some_and(|rules| rules.contains("rcpt {"))
            && !policy.contains(&format!("personality \"{acl}\""))
    };
    let acls = ["mx", "smart", "submit"].into_iter().filter(is_complete).zip(10..);
    let lines = acls.map(|(acl, host)| format!("192.0.2.{host} name=mail.example.edu acl={acl}\n"));
    write("tables/addrparams", &lines.collect::<Vec<_>>().concat());
    run("ppswctl", &["policy", "check", dir.path().to_str().unwrap()])
}

/// Returns a function that checks a block. Its error is the output of the compiler.
fn checker() -> impl Fn(&str) -> Result<(), String> {
    let table = Regex::new(r#"(?:\btable "|\{table:)([\w./-]+)[":]"#).unwrap();
    let searched = r#"(?:(?:tables|disclaimer|-access|-logins|-checks)="|people_tables "|await_users "|table-set "\w+" "|sender-(?:relayhosts|transports)="|\bmap "|\{search:[\w-]+:)([\w./ -]+)"#;
    let searched = Regex::new(searched).unwrap();
    move |block| {
        let mut errors = String::new();
        for policy in wrapped(block) {
            match compile(&completed(policy), &table, &searched) {
                Ok(_) => return Ok(()),
                Err(text) => errors += &text,
            }
        }
        Err(errors)
    }
}

#[test]
fn policy_examples_compile() {
    let (check, mut faults, mut count) = (checker(), Vec::new(), 0);
    for page in pages() {
        for block in page.split().0.iter().filter(|block| block.language == "kdl") {
            count += 1;
            if let Err(errors) = check(&block.text) {
                faults.push(format!("{}:{}:\n{errors}", page.name, block.line));
            }
        }
    }
    assert_none(&faults);
    println!("{count} examples");
    assert!(count > 150, "{count} examples");
}

#[test]
fn wrong_examples_are_noticed() {
    let check = checker();
    for wrong in [
        r#"deny host="+inside""#,
        r#"deny hosts="+outside""#,
        r#"data { defer greylist="5m"; }"#,
        r#"dnslookup "internet" transport="nowhere""#,
        r#"acl "mx" { rcpt { accept; }; }"#,
    ] {
        assert!(check(wrong).is_err(), "{wrong}");
    }
}
