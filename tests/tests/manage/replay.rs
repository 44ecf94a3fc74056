//! Replays the log of a real Exim. `delivery::from_postfix` does the same for Postfix.

use std::{fs, path::Path, process::Command};

use ppsw_tests::{
    client::Client,
    cluster::PATIENCE,
    hops::{Exim, address},
    process::program,
    wait_for,
};

const EXIM: &str = r"acl_smtp_rcpt = rcpt
acl_smtp_data = data
log_selector = +outgoing_port
begin acl
rcpt:
  accept hosts = 127.40.0.0/16
  deny senders = *@spam.example
       message = No mail from this domain
  discard senders = pest@home.example
  require message = relay not permitted
          domains = x.example
  require verify = recipient
  accept
data:
  deny condition = ${if match{$h_subject:}{lottery}}
  accept
begin routers
aliases:
  driver = redirect
  domains = x.example
  data = ${if eq{$local_part}{team}{a@store.example, b@store.example}{${if eq{$local_part}{anna}{a@store.example}}}}
hub:
  driver = manualroute
  domains = ! x.example
  route_list = * 127.30.9.2::2525
  self = send
  transport = smtp
begin transports
smtp:
  driver = smtp
";

const POLICY: &str = r#"personality "mx" name="mx.x.example"
acl "mx" {
    rcpt {
        accept hosts="127.40.0.0/16"
        deny senders="*@spam.example"
        discard senders="pest@home.example"
        require domains="x.example" verify="recipient"
        accept
    }
    data { deny { header "Subject" "lottery" }; accept }
}
routers {
    redirect "team" domains="x.example" local-parts="team" to="a@store.example, b@store.example"
    redirect "anna" domains="x.example" local-parts="anna" to="a@store.example"
    manualroute "hub" domains="!x.example" route="127.30.9.2:2525" transport="smtp"
}
transports { smtp "smtp" }
"#;

pub(crate) fn ctl(arguments: &[&str], dir: &Path, more: &[&Path]) -> (i32, String) {
    let output =
        Command::new(program("ppswctl")).args(arguments).arg(dir).args(more).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code().unwrap(), text)
}

#[test]
#[ignore = "needs root and Exim"]
fn log_of_exim_shows_mistakes_and_nothing_else() {
    let server = address(9, 1, 2525);
    let store = Exim::start(address(9, 2, 2525), "store.example");
    let exim = Exim::start_configured(server, "x.example", |_| EXIM.to_owned());
    for (network, sender, recipients, subject, code) in [
        (50, "eve@home.example", &["team@x.example", "anna@x.example"][..], "x", 250),
        (50, "", &["anna@x.example"], "x", 250),
        (40, "", &["b@store.example", "unknown@store.example"], "x", 250),
        (50, "pest@home.example", &["anna@x.example"], "x", 250),
        (50, "eve@home.example", &["nobody@x.example"], "x", 550),
        (50, "eve@home.example", &["b@store.example"], "x", 550),
        (50, "a@spam.example", &["anna@x.example"], "x", 550),
        (50, "eve@home.example", &["anna@x.example"], "lottery", 550),
    ] {
        let mut client = Client::connect_from([127, network, 0, 1].into(), server).unwrap();
        client.ehlo().unwrap();
        let content = format!("Subject: {subject}\r\n\r\nx\r\n");
        let reply = client.send(sender, recipients, content.as_bytes()).unwrap();
        assert_eq!(reply.code, code, "{sender} {recipients:?}: {reply:?}");
        client.quit();
    }
    let log = wait_for("all deliveries", PATIENCE, || {
        let log = fs::read_to_string(exim.mainlog()).ok()?;
        let is_done = log.matches(" C=\"250").count() == 4 && log.contains(" ** unknown@");
        (is_done && log.matches(" Completed").count() >= 3).then_some(log)
    });
    assert_eq!(store.mail("a").len(), 2);
    println!("{log}");
    let dir = tempfile::tempdir().unwrap();
    let replay = |policy: &str| {
        fs::write(dir.path().join("policy.kdl"), policy).unwrap();
        ctl(&["policy", "replay"], dir.path(), &[&exim.mainlog()])
    };
    let (code, text) = replay(POLICY);
    assert!(
        code == 0 && text.starts_with("No change for ") && text.contains(" 0 not understood"),
        "{text}"
    );
    for (old, new, expected) in [
        ("127.40.", "127.41.", "2 recipients would be refused instead of accepted"),
        ("*@spam.", "*@spa.", "any more: No mail from this domain"),
        (
            ", b@store.example",
            "",
            "would lead to other addresses\n  cause: policy.kdl:13: router team",
        ),
        (":2525", ":25", "would go to another host"),
        ("discard senders", "warn senders", "would no longer be discarded"),
        ("local-parts=\"anna\"", "", "any more: Unrouteable address"),
    ] {
        let (code, text) = replay(&POLICY.replace(old, new));
        assert!(code == 1 && text.contains(expected), "{old}: {text}");
    }
}

#[test]
fn cases_in_the_guide_pass_with_the_starter_policy() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let guide = fs::read_to_string(root.join("docs/guides/testing-a-policy.md")).unwrap();
    let cases = guide.split_once("```kdl tests\n").unwrap().1.split_once("```").unwrap().0;
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, cases).unwrap();
    let (code, text) =
        ctl(&["policy", "test"], &root.join("deploy/starter"), &[Path::new("--file"), file.path()]);
    assert!(code == 0 && guide.contains(&text), "{text}");
}
