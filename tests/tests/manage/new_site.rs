//! The policy that `ppswd init` writes, before and after its first user.

use std::{fs, path::Path};

use crate::replay::ctl;

const WITHOUT_USERS: &str = r#"
dns { missing "nowhere.invalid"; }
defaults from="carol@elsewhere.example"
test "user" to="anna+shop@college.test" { defer text="no users yet"; }
test "postmaster" to="postmaster@college.test" { defer text="no users yet"; }
test "second domain" to="anna@second.test" { defer text="no users yet"; }
test "relaying" to="dora@elsewhere.example" { reject text="Relaying"; }
test "mistyped domain" client="10.1.2.3" to="dora@nowhere.invalid" { reject; }
"#;

const WITH_USERS: &str = r#"
test "unknown" from="carol@elsewhere.example" to="nobody@college.test" { reject "550 5.1.1"; }
"#;

#[track_caller]
fn passes(dir: &Path, cases: &str) {
    fs::write(dir.join("tests.kdl"), cases).unwrap();
    let (code, text) = ctl(&["policy", "test"], dir, &[]);
    assert_eq!(code, 0, "{text}");
}

#[test]
fn mail_is_deferred_until_there_is_a_user_or_an_alias() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let new = "policy new --no-examples --network 10.0.0.0/8 --domain college.test --hostname in.college.test";
    assert_eq!(ctl(&Vec::from_iter(new.split(' ')), dir, &[]).0, 0);
    let (code, text) = ctl(&["policy", "check"], dir, &[]);
    assert!(code == 0 && !text.contains("warning"), "{text}");
    fs::write(dir.join("tables/domainlist"), "college.test\nsecond.test\n").unwrap();
    passes(dir, WITHOUT_USERS);

    for (table, entry) in [
        ("users/stores", "anna store.college.test\n"),
        ("domains/college.test/aliases", "postmaster: anna@elsewhere.example\n"),
    ] {
        fs::write(dir.join(table), entry).unwrap();
        passes(dir, WITH_USERS);
        fs::write(dir.join(table), "").unwrap();
    }

    // Without the option, as in the policies of earlier releases, empty tables refuse everybody.
    let policy = fs::read_to_string(dir.join("policy.kdl")).unwrap();
    fs::write(dir.join("policy.kdl"), policy.replace("await_users", "// await_users")).unwrap();
    passes(dir, WITH_USERS);
}
