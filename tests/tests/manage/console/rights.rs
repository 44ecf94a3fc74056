//! Tries every page and every action of the console as every kind of visitor.

use std::fs;

use ppsw_tests::{cluster::PATIENCE, wait_for};

use super::office::{CONSOLE, DESTINATIONS, Office, QUEUE};
use crate::{quarantine::hidden, user_scale::curl};

const PAGES: [&str; 6] = [
    "",
    "/queue",
    "/queue/confirm?verb=drop&all=yes",
    "/destinations",
    "/traffic",
    "/applications",
];

/// Returns each action, with what the operator sees after it.
fn actions(office: &Office) -> Vec<(String, String, String)> {
    let olga = office.sign_in("olga");
    let counted = hidden(&olga.get(&format!("{CONSOLE}{}", PAGES[2])), "counted").unwrap();
    let mut all = Vec::new();
    for (verb, past, reader) in [
        ("retry", "retried", 0),
        ("hold", "held", 0),
        ("release", "released", 0),
        ("bounce", "bounced", 1),
        ("drop", "dropped", 2),
    ] {
        let lock = if verb == "drop" { "&lock=yes" } else { "" };
        let form = format!(
            "verb={verb}&all=yes&user=anna&recipient=reader{reader}@example.org&counted={counted}&count=1&reason=test{lock}"
        );
        all.push((QUEUE.to_owned(), form, format!("1 message was {past}")));
    }
    let rule = hidden(&olga.get(DESTINATIONS), "resume").unwrap();
    let since = hidden(&olga.get(CONSOLE), "since").unwrap();
    for (path, form, expected) in [
        (
            "destinations",
            "destination=example.net&for=1h&reason=test".to_owned(),
            "Deliveries are suspended",
        ),
        ("destinations", format!("resume={rule}"), "The suspension has ended"),
        ("unlock", format!("user=thief&since={since}"), "no longer locked"),
    ] {
        all.push((format!("{CONSOLE}/{path}"), form, expected.to_owned()));
    }
    all
}

#[test]
#[ignore = "needs curl"]
fn only_listed_operators_see_or_change_anything() {
    let office = Office::start(1);
    let cluster = &office.cluster;
    office.ctl("suspend example.org --reason test");
    office.ctl("user lock thief --reason test");
    office.submit(1, "anna", "example.org", 3);
    let actions = actions(&office);
    let state = || {
        (
            office.queued(),
            cluster.ctl_json(&["queue", "summary"])["held"].take(),
            cluster.ctl_json(&["queue", "rules"]),
            cluster.ctl_json(&["user", "list"]),
        )
    };
    let before = state();
    let status = |name: &str, path: &str, more: &[&str]| {
        curl(cluster, name, path, &[&["-o", "/dev/null", "-w", "%{http_code}"], more].concat())
    };
    let key_of = |name| hidden(&office.sign_in(name).get("/manage"), "key").unwrap();
    let is_refused = |name: &str, key: &str, header: &str, expected: &str| {
        for page in PAGES {
            assert_eq!(
                status(name, &format!("{CONSOLE}{page}"), &["-H", header]),
                expected,
                "{name}: {page}"
            );
        }
        for (path, form, _) in &actions {
            assert_eq!(
                status(name, path, &["-H", header, "-d", &format!("key={key}&{form}")]),
                expected,
                "{name}: {form}"
            );
        }
    };

    let key = key_of("olga");
    let new_token = format!("key={}&name=script", key_of("mia"));
    let page = curl(cluster, "mia", "/manage/domains/example.edu/scripts", &["-d", &new_token]);
    let token = page
        .split("<p><code>")
        .nth(1)
        .unwrap_or_else(|| panic!("{page}"))
        .split('<')
        .next()
        .unwrap();
    for header in ["Accept: */*", "Remote-User: olga", &format!("Authorization: Bearer {token}")] {
        is_refused("stranger", &key, header, "303");
    }
    for name in ["anna", "hal", "mia"] {
        is_refused(name, &key_of(name), "Accept: */*", "403");
    }
    for (path, form, _) in &actions {
        assert_eq!(status("olga", path, &["-d", form]), "400", "another site posts {form}");
    }
    let olga = office.sign_in("olga");
    let drop = &actions[4].1;
    olga.post(
        QUEUE,
        &drop.replace("verb=drop", "verb=redirect&to=olga@example.edu"),
        "Choose retry",
    );
    olga.post(QUEUE, &drop.replace("&all=yes", ""), "has not been confirmed");
    olga.post(QUEUE, &drop.replace("reader2", "*"), "more messages match now");
    olga.post(QUEUE, &drop.replace("reason=test", "reason="), "for the audit trail");
    assert_eq!(status("olga", "/manage/helpdesk", &[]), "200");
    for page in ["spam", "users", "create"] {
        assert_eq!(status("olga", &format!("/manage/helpdesk/{page}"), &[]), "403");
    }
    for page in PAGES.map(|page| olga.get(&format!("{CONSOLE}{page}"))) {
        assert!(page.contains("<code>ppswctl") && !page.contains("Private matter"), "{page}");
    }
    assert_eq!(state(), before);

    for (path, form, expected) in &actions {
        olga.post(path, form, expected);
    }
    wait_for("each action in the audit trail", PATIENCE, || {
        let trail = fs::read_to_string(cluster.node_dir(1).join("log/audit.jsonl")).ok()?;
        let own =
            trail.lines().filter(|line| line.contains("\"by\":\"olga\"") && line.contains(" done"));
        // One action has also locked a user.
        (own.count() == actions.len() + 1).then_some(())
    });

    let key = key_of("olga");
    office.ctl("user lock olga --reason test");
    is_refused("olga", &key, "Accept: */*", "303");
    office.ctl("user unlock olga");
    let key = key_of("olga");
    office.write("users/console", "");
    office.ctl(&format!("tables push {} --force --reason test", office.config.display()));
    is_refused("olga", &key, "Accept: */*", "403");
}
