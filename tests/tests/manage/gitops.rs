//! Carries out `docs/guides/gitops.md`, and finds the limits of the role `pusher`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    manual::Procedure,
    process::program,
    wait_for,
};

const GUIDE: &str = "guides/gitops.md";
const TEST: &str = "Test each change";
const PUSH: &str = "Push what is merged";
const DRIFT: &str = "Check for drift each night";

const CASES: &str = r#"
test "Ben has a mailbox" client="203.0.113.5" from="carol@example.net" to="ben@example.edu" {
    deliver "ben@example.edu" transport="store"
}"#;

/// A person or a job, with a home directory that has the settings of `ppswctl`.
struct Account {
    home: PathBuf,
    checkout: PathBuf,
}

impl Account {
    fn new(cluster: &Cluster, credentials: &str) -> Self {
        let home = cluster.dir().join(format!("home-{credentials}"));
        let settings = Procedure::of(GUIDE, "Create a credential for the jobs");
        let addresses =
            settings.clone().only("address").with("192.0.2.1:2590", cluster.node(1).control);
        // The other nodes of the example do not exist.
        let addresses = addresses.with(r#", "192.0.2.2:2590", "192.0.2.3:2590""#, "");
        let folder = cluster.dir().join(credentials);
        let credentials = settings.only("credentials =").with("/run/secrets/ci", folder.display());
        fs::create_dir_all(home.join(".config")).unwrap();
        let text = format!("{}\n{}\n", addresses.text(), credentials.text());
        fs::write(home.join(".config/ppswctl.toml"), text).unwrap();
        fs::write(home.join(".gitconfig"), "[user]\nname = Anna\nemail = anna@example.edu\n")
            .unwrap();
        Self { home, checkout: cluster.dir().join("site") }
    }

    /// Runs a script that stops at its first failure. Checks its exit code, and returns its output.
    #[track_caller]
    fn run_in(&self, dir: &Path, code: i32, script: &str) -> String {
        let programs = program("ppswctl").parent().unwrap().display().to_string();
        let mut shell = Command::new("bash");
        shell.args([
            "-eo",
            "pipefail",
            "-c",
            &format!("exec 2>&1\nPATH={programs}:$PATH\n{script}"),
        ]);
        let output = shell.env("HOME", &self.home).current_dir(dir).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert_eq!(output.status.code(), Some(code), "{script}\n{text}");
        text
    }

    #[track_caller]
    fn run(&self, code: i32, script: &str) -> String {
        self.run_in(&self.checkout, code, script)
    }

    #[track_caller]
    fn follow(&self, code: i32, heading: &str) -> String {
        self.run(code, &Procedure::of(GUIDE, heading).text())
    }
}

#[test]
#[ignore = "needs git"]
fn site_is_run_from_a_repository() {
    let starter = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/starter");
    let mut cluster = Cluster::start_with(&["--nodes", "1", "--policy", starter]);
    let (admin, job) = (Account::new(&cluster, "admin"), Account::new(&cluster, "ci"));
    admin.run_in(&cluster.dir(), 0, &Procedure::of(GUIDE, "Put the policy into git").text());
    let create = Procedure::of(GUIDE, "Create a credential for the jobs").only("--role");
    admin.run(0, &create.text());
    fs::write(admin.checkout.join("tests.kdl"), CASES).unwrap();
    assert_eq!(job.follow(0, DRIFT), "");

    commit_is_tested_and_pushed(&admin, &job);
    drift_is_found_and_repaired(&admin, &job);
    job_reads_nothing(&cluster, &admin, &job);
    cluster.terminate(1);
    job.follow(3, DRIFT);
}

fn commit_is_tested_and_pushed(admin: &Account, job: &Account) {
    admin.run(
        0,
        "echo 'cleo store.example.edu' >> users/stores; git add .; git commit -m 'Add Cleo'",
    );
    assert!(job.follow(0, TEST).contains("1 test passed"));
    let drift = job.follow(6, DRIFT);
    assert!(drift.contains("users/stores: 1 added") && !drift.contains("cleo"), "{drift}");
    assert!(admin.follow(6, DRIFT).contains("+ cleo"));
    job.run(0, "ppswctl policy diff .");
    job.run(6, "ppswctl policy diff . --exit-code | true");

    assert!(job.follow(0, PUSH).contains("runs on nodes 1"));
    assert!(job.follow(0, PUSH).contains("nothing to do"));
    job.follow(0, DRIFT);
    let versions = job.run(0, "ppswctl tables versions");
    assert!(
        versions.contains("anna@example.edu (ci)") && versions.contains("Add-Cleo"),
        "{versions}"
    );
}

fn drift_is_found_and_repaired(admin: &Account, job: &Account) {
    admin.run(0, "ppswctl tables rollback 1 --reason emergency");
    job.follow(6, DRIFT);
    job.follow(0, PUSH);
    job.follow(0, DRIFT);

    // The work of a domain's managers is no drift, unless the job asks for that table.
    admin.run(0, "(cat domains/example.edu/aliases; echo 'new: anna') > ../aliases");
    admin.run(0, "ppswctl domains set example.edu --aliases ../aliases");
    job.follow(0, DRIFT);
    job.run(6, "ppswctl policy diff active . --table domains/example.edu --exit-code");

    admin.run(
        0,
        "(cat tables/inside; echo 10.99.0.0/24) > ../inside; ppswctl tables set inside ../inside",
    );
    assert!(job.follow(6, DRIFT).contains("tables/inside"));
    job.run(6, "ppswctl policy diff . active --exit-code");
    let typo = job.run(1, "ppswctl policy diff active . --table insde --exit-code");
    assert!(typo.contains("neither side has"), "{typo}");
    job.run(0, "ppswctl policy diff active . --table insde");
    admin.run(0, "ppswctl tables reset inside");
    job.follow(0, DRIFT);

    job.run(0, r"cp -r . ../windows; sed -i 's/$/\r/' ../windows/policy.kdl");
    let drift = job.run(6, "ppswctl policy diff ../windows --exit-code");
    assert!(drift.contains("Only line endings"), "{drift}");
}

fn job_reads_nothing(cluster: &Cluster, admin: &Account, job: &Account) {
    for command in [
        "status",
        "queue list",
        "log --recipient ben@example.edu",
        "tables export users/passwd",
        "tables get users/passwd anna",
        "tables set inside ../inside",
        "tables rollback 1 --reason x",
        "policy pull ../pulled",
        "route --dir . ben@example.edu",
        "token create",
        "credentials create x --role admin --out ../x",
        "placement set --voters 5",
    ] {
        let refusal = job.run(1, &format!("ppswctl {command}"));
        assert!(refusal.contains("needs") && refusal.contains("admin credentials"), "{refusal}");
    }

    // A push that affects queued mail does not name its recipients.
    cluster.ctl_json(&["suspend", "example.edu", "--reason", "test"]);
    let content = b"From: carol@example.net\r\n\r\nHello\r\n";
    send_message(cluster.node(1).mx, "carol@example.net", &["cleo@example.edu"], content).unwrap();
    wait_for("the message to wait", PATIENCE, || {
        cluster.ctl(&["queue", "list"]).1.contains("cleo@").then_some(())
    });
    admin.run(0, "sed -i /cleo/d users/stores; git commit -am 'Remove a user'");
    let pushed = job.follow(0, PUSH);
    assert!(
        pushed.contains("newly refuses 1 of 1 queued") && !pushed.contains("cleo@"),
        "{pushed}"
    );
    admin.run(0, "git revert --no-edit HEAD");
    job.follow(0, PUSH);
    admin.run(0, "git revert --no-edit HEAD");
    assert!(admin.follow(0, PUSH).contains("cleo@"));
}

#[test]
fn all_files_differ_before_the_first_push() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    cluster.terminate(1);
    let home = cluster.node_dir(1);
    fs::remove_dir_all(home.join("data")).unwrap();
    let mut init = Command::new(program("ppswd"));
    init.args(["init", "--config", "ppswd.toml"]).current_dir(&home);
    assert!(init.status().unwrap().success());
    cluster.restart(1);
    cluster.wait_ready(1);

    let [credentials, config] =
        [home.join("admin"), cluster.dir().join("config")].map(|it| it.display().to_string());
    let diff = ["--credentials", &credentials, "policy", "diff", "--exit-code", &config];
    let (code, text) = cluster.ctl(&diff);
    assert!(code == 6 && text.contains("added policy.kdl"), "{code}: {text}");
    // Without a directory, there is nothing to compare.
    let (code, text) = cluster.ctl(&diff[..5]);
    assert!(![0, 6].contains(&code) && text.contains("push"), "{code}: {text}");
}

#[test]
fn node_without_a_majority_does_not_claim_that_nothing_differs() {
    let mut cluster = Cluster::start();
    let config = cluster.dir().join("config").display().to_string();
    let push = ["policy", "push", &config, "--reason", "a subject\n\nand a body"];
    let drift = ["policy", "diff", &config, "--exit-code"];
    assert!(cluster.ctl(&push).1.contains("nothing to do"));
    assert_eq!(cluster.ctl(&drift).0, 0);

    // Node 1 cannot tell this from a partition, behind which others have pushed.
    cluster.kill(2);
    cluster.kill(3);
    wait_for("the end of the lease", PATIENCE, || (cluster.ctl(&drift).0 == 3).then_some(()));
    let (code, text) = cluster.ctl(&push);
    assert!(code == 3 && text.contains("may not know the latest changes"), "{code}: {text}");
    let (code, text) = cluster.ctl(&["tables", "rollback", "1", "--reason", "again"]);
    assert!(code == 3 && text.contains("may not know the latest changes"), "{code}: {text}");
    assert_eq!(cluster.ctl(&drift[..3]).0, 0);
}
