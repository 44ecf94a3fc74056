//! Secrets expire, the help desk cleans up after a thief, and administrators move and erase people.

use ppsw_proto::control::{ChangeUserRequest, RenameUser, change_user_request::Change};

use super::*;

const DESK: &str = "/manage/helpdesk/users";
const PASSWORDS: &str = "/manage/me/passwords";
const TOKENS: &str = "/manage/lists/punting/scripts";
const MEMBERS: &str = "lists/punting/members";
const MANAGERS: &str = "lists/punting/managers";

async fn new_token(visit: &Visit<'_>, days: &str) -> String {
    let fields = [("name", "Sync"), ("days", days), ("networks", "192.0.2.0/25")];
    let page = visit.post(TOKENS, &fields).await.text;
    page[page.find("ppsw_").unwrap()..][..37].to_owned()
}

/// Uses a token from the address `192.0.2.HOST`, and claims to be at another.
async fn works(world: &World, token: &str, host: u8) -> bool {
    let request = Request::get("/manage/lists/punting/members.txt")
        .header(header::AUTHORIZATION, format!("Bearer {token}"))
        .header("x-forwarded-for", "192.0.2.1")
        .extension(Client([192, 0, 2, host].into()));
    world.ask(request.body(Body::empty()).unwrap()).await.status == StatusCode::OK
}

async fn apply(world: &World, change: Change, dry_run: bool) -> Result<String, String> {
    let request = ChangeUserRequest { change: Some(change), dry_run, ..<_>::default() };
    let reply = change_user(&world.site, "admin", request).await.map_err(|it| it.to_string())?;
    Ok(reply.remaining.join("\n"))
}

#[tokio::test]
#[ignore = "slow"]
async fn secrets_expire_after_one_reminder_and_can_be_renewed() {
    let world = World::with_users();
    world.memory.set(MANAGERS, "anna@u.example\nvic@u.example\n");
    let anna = world.visit("anna").await;
    let token = new_token(&anna, "30").await;
    assert!(works(&world, &token, 1).await && !works(&world, &token, 200).await);
    let page = anna.post(PASSWORDS, &[("name", "Printer")]).await;
    assert!(page.text.contains("<code>2465</code>, with TLS"), "{}", page.text);
    world.memory.set("policy.kdl", &format!("{POLICY}\napplication_password_expiry \"30d\""));
    for (day, cannot_send, sent) in
        [(0, false, 0), (15, false, 0), (16, true, 0), (17, false, 2), (30, false, 2)]
    {
        world.services().days_passed = day;
        world.services().cannot_send = cannot_send;
        remove_expired(&world.site).await;
        assert_eq!(world.services().notices.len(), sent, "day {day}");
        assert_eq!(works(&world, &token, 1).await, day < 30);
    }
    assert!(world.services().notices.iter().all(|notice| notice.to == "anna@u.example"));
    let anna = world.visit("anna").await;
    for path in [PASSWORDS, TOKENS] {
        let id = anna.get(path).await.field("renew");
        world.visit("vic").await.post(path, &[("renew", &id)]).await;
        assert!(anna.get(path).await.text.contains("Expired 2027-02-14"), "{path}");
        anna.post(path, &[("renew", &id)]).await;
        assert!(anna.get(path).await.text.contains("Expires 2027-03-16"), "{path}");
    }
    assert!(works(&world, &token, 1).await);
    world.services().has_old_member = true;
    for (field, problem) in [
        (("days", "31"), "from 1 to 30"),
        (("networks", "10.0.0/8"), "not 10.0.0/8"),
        (("days", "9"), "have been updated"),
    ] {
        let page = anna.post(PASSWORDS, &[("name", "Scanner"), field]).await.text;
        assert!(page.contains(problem) && !page.contains("Copy your"), "{page}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn help_desk_sees_and_undoes_the_work_of_a_thief() {
    let world = World::with_users();
    world.memory.set(MEMBERS, "anna@u.example\n");
    let thief = world.visit("anna").await;
    let token = new_token(&thief, "").await;
    thief.post(PASSWORDS, &[("name", "Back door")]).await;
    thief.post("/manage/me/spam", &[("refuse", "payroll.example")]).await;
    thief.post("/manage/me/lists", &[("list", "punting"), ("address", "anna@u.example")]).await;
    let hal = world.visit("hal").await;
    let look = async || hal.get(&format!("{DESK}?user=mailto:Anna@u.example")).await;
    let traces = ["payroll.example", "Back door", "Sync (anna", "removed anna@u.example"];
    let page = look().await;
    assert_eq!(traces.map(|trace| page.text.contains(trace)), [true; 4], "{}", page.text);
    let number = page.field("number");
    for (user, members) in [("vic", ""), ("anna", "anna@u.example\n")] {
        let list = "/manage/lists/punting";
        hal.post(DESK, &[("user", user), ("action", "undo"), ("page", list), ("number", &number)])
            .await;
        assert_eq!(world.memory.text(MEMBERS), members);
    }
    for (action, left) in [("reset-secrets", [true, false, false, false]), ("reset", [false; 4])] {
        hal.post(DESK, &[("user", "anna"), ("action", action)]).await;
        let page = look().await.text;
        assert_eq!(traces.map(|trace| page.contains(trace)), left, "{page}");
    }
    assert!(!works(&world, &token, 1).await);
}

#[tokio::test]
async fn help_desk_can_neither_lift_nor_replace_the_lock_of_an_administrator() {
    let world = World::with_users();
    world.memory.lock("uma@u.example", "admin", "dismissed").await.unwrap();
    let locks = world.memory.locks();
    let hal = world.visit("hal").await;
    for (user, status) in [("uma", StatusCode::FORBIDDEN), ("vic", StatusCode::SEE_OTHER)] {
        for action in ["lock", "unlock"] {
            let fields = [("user", user), ("action", action), ("reason", "a call")];
            assert_eq!(hal.post(DESK, &fields).await.status, status, "{action} {user}");
        }
        assert_eq!(world.memory.locks(), locks);
    }
}

#[tokio::test]
async fn rename_and_removal_change_only_the_entries_of_one_person() {
    let world = World::with_users();
    let others = "joanna@u.example\nanna@x.example\n";
    world.memory.set(MEMBERS, &format!("{others}uma@u.example, Anna+x@u.example # both\n"));
    let anna = world.visit("anna").await;
    let token = new_token(&anna, "").await;
    anna.post("/manage/me/spam", &[("refuse", "private.example")]).await;
    let rename = Change::Rename(RenameUser {
        old_name: "anna".to_owned(),
        new_name: "vic".to_owned(),
        force: false,
    });
    let files = || world.memory.files.lock().unwrap().clone();
    let before = files();
    apply(&world, rename.clone(), true).await.unwrap();
    assert_eq!(files(), before);

    apply(&world, rename, false).await.unwrap();
    assert_eq!(
        world.memory.text(MEMBERS),
        format!("{others}uma@u.example, vic@u.example # both\n")
    );
    assert!(works(&world, &token, 1).await && !works(&world, &token, 200).await);
    for (user, is_owner) in [("anna", false), ("vic", true)] {
        let report = show_user(&world.site, user).await.unwrap();
        assert_eq!(
            ["private.example", MANAGERS].map(|it| report.contains(it)),
            [is_owner; 2],
            "{report}"
        );
    }

    let left = apply(&world, Change::Remove("vic".to_owned()), false).await.unwrap();
    assert!(
        left.contains("manager for the list punting") && left.contains("users/stores"),
        "{left}"
    );
    assert_eq!(world.memory.text(MEMBERS), format!("{others}uma@u.example # both\n"));
    assert!(!works(&world, &token, 1).await);
    assert!(files().values().all(|it| !String::from_utf8_lossy(it).contains("private.example")));
}

#[tokio::test]
async fn nobody_is_removed_by_an_alias() {
    let world = World::with_users();
    let router = "routers {\nredirect \"roles\" local-parts=\"bursar\" to=\"uma@u.example\"";
    world.memory.set("policy.kdl", &POLICY.replace("routers {", router));
    let refusal = apply(&world, Change::Remove("bursar".to_owned()), false).await.unwrap_err();
    assert!(refusal.contains("another name of uma@u.example"), "{refusal}");
}
