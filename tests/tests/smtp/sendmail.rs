//! The sendmail program, as other programs call it.

use std::{
    fs,
    io::Write as _,
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Command, Output, Stdio},
    time::{Duration, Instant},
};

use ppsw_tests::{
    cluster::{Cluster, PATIENCE},
    process::program,
    sink::field,
    wait_for,
};

/// Runs sendmail as this user.
fn sendmail(config: &Path, user: u32, arguments: &[&str], input: &str) -> Output {
    let mut command = Command::new(config.with_file_name("sendmail"));
    command.args(arguments).env("PPSW_SENDMAIL", config).uid(user).gid(user);
    let pipes = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut running = pipes.spawn().unwrap();
    running.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    running.wait_with_output().unwrap()
}

#[test]
#[ignore = "needs root, to send as several users"]
fn mail_of_programs_survives_a_cluster_that_is_down() {
    const NOBODY: u32 = 65_534;
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let (config, spool) = (dir.path().join("sendmail.toml"), dir.path().join("spool"));
    let aliases = dir.path().join("aliases");
    let text = format!(
        "address = [\"127.10.9.9:1\", \"{}\"]\nspool = {spool:?}\ndomain = \"example.org\"\naliases = {aliases:?}\n",
        cluster.node(1).smart
    );
    fs::write(&config, text).unwrap();

    // Other users cannot run the program where it was built.
    fs::copy(program("ppswd"), dir.path().join("sendmail")).unwrap();

    // Cron, and a program that names the recipients in the header.
    let cron = ["-FCronDaemon", "-i", "-B8BITMIME", "-oem", "x@example.org"];
    let sent = sendmail(&config, 0, &cron, "Subject: cron\n\nit works\n.\nand more\n");
    assert!(sent.status.success(), "{sent:?}");
    let php = "To: a@example.org\nBcc: b@example.org\nSubject: php\n\nx\n";
    assert!(sendmail(&config, NOBODY, &["-t", "-i"], php).status.success());
    let mut maildir = cluster.maildir();
    let mut arrived = |subject: &str| {
        let is_it = |content: &[u8]| field(content, "Subject").as_deref() == Some(subject);
        maildir.messages().find(|message| is_it(&message.content)).map(|message| {
            (message.recipients.len(), String::from_utf8_lossy(&message.content).into_owned())
        })
    };
    let (_, text) = wait_for("mail of cron", PATIENCE, || arrived("cron"));
    assert!(
        text.contains("From: CronDaemon <root@example.org>") && text.contains("\r\n.\r\nand more")
    );
    let (recipients, text) = wait_for("mail of PHP", PATIENCE, || arrived("php"));
    assert!(recipients == 2 && !text.contains("b@example.org\r\nSubject"), "{text}");

    refused_mail_is_returned_or_held(&cluster, &config, &aliases);

    cluster.kill(1);
    for (user, subject) in [(0, "of root"), (NOBODY, "of nobody")] {
        let text = format!("Subject: {subject}\n\nx\n");
        let sent = sendmail(&config, user, &["x@example.org"], &text);
        assert!(sent.status.success(), "{sent:?}");
    }
    let listed = sendmail(&config, 0, &["-bp"], "");
    assert!(String::from_utf8_lossy(&listed.stdout).contains("x@example.org"), "{listed:?}");
    assert_eq!(sendmail(&config, NOBODY, &["-bp"], "").status.code(), Some(77));
    cluster.restart(1);
    cluster.wait_ready(1);
    let begun = Instant::now();
    for subject in ["of root", "of nobody"] {
        wait_for(subject, Duration::from_secs(25), || arrived(subject));
    }
    println!("waiting mail arrived {:?} after the node returned", begun.elapsed());
    wait_for("an empty directory", PATIENCE, || {
        let listed = sendmail(&config, 0, &["-bp"], "");
        String::from_utf8_lossy(&listed.stdout).contains("no mail waits").then_some(())
    });
}

fn refused_mail_is_returned_or_held(cluster: &Cluster, config: &Path, aliases: &Path) {
    let mut maildir = cluster.maildir();
    let mut arrives = |sender: &str, to: &str, text: &str| {
        wait_for(text, PATIENCE, || {
            let mut all = maildir.messages().filter(|m| m.sender == sender && m.recipients == [to]);
            all.any(|m| String::from_utf8_lossy(&m.content).contains(text)).then_some(())
        });
    };
    // The caller hears of no failure if somebody gets the message.
    fs::write(aliases, "root: admin@example.org\nrobot: |/bin/true\n").unwrap();
    assert_eq!(sendmail(config, 0, &["-bi"], "").status.code(), Some(65));
    assert!(sendmail(config, 0, &["robot,x@example.org"], "partly\n").status.success());
    arrives("root@example.org", "x@example.org", "partly");
    arrives("", "admin@example.org", "partly");

    // The node refuses this sender, and the bounce has nowhere to go until the aliases are corrected.
    fs::write(aliases, "job: /var/log/job\n").unwrap();
    let unknown = with_domain(config, "nosuchdomain.invalid");
    let refused = sendmail(&unknown, 0, &["-f", "job", "x@example.org"], "precious\n");
    assert_eq!(refused.status.code(), Some(69), "{refused:?}");
    let listed = sendmail(config, 0, &["-bp"], "");
    assert!(String::from_utf8_lossy(&listed.stdout).contains("held in"), "{listed:?}");
    fs::write(aliases, "job: owner@example.org\n").unwrap();
    assert!(sendmail(&unknown, 0, &["-q"], "").status.success());
    arrives("", "owner@example.org", "precious");
}

/// Writes a copy of the settings with another domain.
fn with_domain(config: &Path, domain: &str) -> std::path::PathBuf {
    let other = config.with_file_name("other.toml");
    fs::write(&other, fs::read_to_string(config).unwrap().replace("example.org", domain)).unwrap();
    other
}
