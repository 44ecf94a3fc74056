//! The pages of users and of the help desk show and change only what is the visitor's.

use std::sync::MutexGuard;

use ppsw_proto::control::HeldSpam;
use serde_json::json;

use super::{services::State, *};

mod descriptions;
mod lifecycle;

const POLICY: &str = r#"
    qualify_domain "u.example"
    lists_domain "own.example"
    user_pages "spam mail lists passwords"
    domains "local" "u.example" { helpdesk "*.u.example" }
    routers {
        forwarding "forwarding"
        manualroute "mailboxes" domains="u.example" route="{table:users/stores:{local_part}}" transport="smtp"
        fail "unknown" domains="+local" message="No such user"
        manualroute "outside" route="203.0.113.25" transport="smtp"
    }
    transports { smtp "smtp" }
"#;

const ID: &str = "1xobI0-000001-01";

const USER_PAGES: [&str; 5] = [
    "/manage/me",
    "/manage/me/forwarding/confirm",
    "/manage/me/mail",
    "/manage/me/lists",
    "/manage/me/passwords",
];

const USER_FORMS: [&str; 6] = [
    "/manage/me/forwarding",
    "/manage/me/forwarding/confirm",
    "/manage/me/spam",
    "/manage/me/mail",
    "/manage/me/lists",
    "/manage/me/passwords",
];

/// Returns a line of the mail log about the message [`ID`].
fn logged(kind: &str, mut fields: serde_json::Value) -> String {
    fields["time"] = json!("2027-01-15T07:00:00.000Z");
    fields["event"] = json!(kind);
    fields["id"] = json!(ID);
    format!("{fields}\n")
}

/// Somebody who is signed in.
struct Visit<'a> {
    world: &'a World,
    cookie: String,
    key: String,
}

impl Visit<'_> {
    async fn get(&self, path: &str) -> Answer {
        self.world.get(&self.cookie, path).await
    }

    async fn post(&self, path: &str, fields: &[(&str, &str)]) -> Answer {
        self.world.post(&self.cookie, path, &[&[("key", &*self.key)], fields].concat()).await
    }
}

impl World {
    /// Anna manages a domain and a list, Hal works at the help desk, and Uma and Vic are ordinary users.
    fn with_users() -> Self {
        let world = Self::new();
        world.memory.set("policy.kdl", POLICY);
        let stores = ["anna", "hal", "uma", "vic"].map(|user| format!("{user} 203.0.113.24\n"));
        world.memory.set("users/stores", &stores.concat());
        world.memory.set("users/helpdesk", "hal\n");
        world.memory.set("lists/punting/members", "uma@u.example\n");
        world
    }

    async fn visit(&self, user: &str) -> Visit<'_> {
        let cookie = self.sign_in_to(user, "/manage").await;
        let key = self.get(&cookie, "/manage").await.field("key");
        Visit { world: self, cookie, key }
    }

    fn services(&self) -> MutexGuard<'_, State> {
        self.memory.services.lock().unwrap()
    }

    fn last_link(&self) -> String {
        let text = self.services().notices.last().unwrap().text.clone();
        text.split_once("?link=").unwrap().1.lines().next().unwrap().to_owned()
    }

    /// Logs a message for Uma and Vic, of which Vic's copy has bounced.
    fn log_message(&self) {
        let recipients = ["uma@u.example", "vic@u.example"];
        let lines = [
            logged("arrival", json!({ "sender": "writer@x.example", "recipients": recipients })),
            logged("delivery", json!({ "address": recipients[0] })),
            logged("failure", json!({ "address": recipients[1], "text": "552 Mailbox full" })),
        ];
        self.services().mail_log = lines.concat();
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn every_route_admits_only_those_it_is_for() {
    let world = World::with_users();
    world.log_message();
    let (uma, vic) = (world.visit("uma").await, world.visit("vic").await);
    let (anna, hal) = (world.visit("anna").await, world.visit("hal").await);
    uma.post("/manage/me/forwarding", &[("address", "uma@secret.example")]).await;
    let link = world.last_link();
    let page = uma.post("/manage/me/passwords", &[("name", "Secret printer")]).await;
    let password = page.field("revoke");
    // Each form names Uma and her things in every field that it may have.
    let fields = [
        ("user", "uma"),
        ("id", ID),
        ("address", "uma@u.example"),
        ("link", &link),
        ("list", "punting"),
        ("list_manager", "vic"),
        ("revoke", &password),
        ("action", "reset"),
    ];
    let query = Serializer::new(String::new()).extend_pairs(fields).finish();
    let message = format!("/manage/helpdesk/messages/{ID}");
    let desk_forms =
        [&message, "/manage/helpdesk/spam", "/manage/helpdesk/users", "/manage/helpdesk/create"];
    let desk_pages = [&desk_forms[..], &["/manage/helpdesk"]].concat();
    for path in &desk_pages {
        assert_eq!(hal.get(&format!("{path}?{query}")).await.status, StatusCode::OK, "{path}");
    }
    let record = world.memory.configuration().account("uma").unwrap().table();
    let state = || (world.memory.text(&record), world.memory.text("lists/punting/members"));
    let before = state();

    for (name, visit) in [("vic", &vic), ("anna", &anna)] {
        for path in USER_PAGES {
            let text = visit.get(&format!("{path}?{query}")).await.text.to_lowercase();
            assert!(!text.contains("secret.") && !text.contains("secret p"), "{name}: {text}");
            assert!(!text.contains("uma@") && !text.contains("punting"), "{name}: {text}");
        }
        for path in USER_FORMS {
            visit.post(path, &fields).await;
        }
        for path in &desk_pages {
            let status = visit.get(&format!("{path}?{query}")).await.status;
            assert_eq!(status, StatusCode::FORBIDDEN, "{name}: {path}");
        }
        for path in desk_forms {
            assert_eq!(visit.post(path, &fields).await.status, StatusCode::FORBIDDEN, "{path}");
        }
    }
    for user in ["uma", "hal"] {
        world.memory.lock(user, "a test", "stolen").await.unwrap();
    }
    let stranger = Visit { world: &world, cookie: String::new(), key: uma.key.clone() };
    for visit in [&stranger, &uma, &hal] {
        let is_refused = |answer: Answer| {
            answer.location.starts_with("/manage/sign-in") || answer.status == StatusCode::FORBIDDEN
        };
        for path in USER_PAGES.iter().chain(&desk_pages) {
            assert!(is_refused(visit.get(&format!("{path}?{query}")).await), "{path}");
        }
        for path in USER_FORMS.iter().chain(&desk_forms) {
            assert!(is_refused(visit.post(path, &fields).await), "{path}");
        }
    }
    assert_eq!(state(), before);
    assert_eq!(world.services().operations, [""; 0]);
}

#[tokio::test]
async fn recipients_do_not_see_each_other() {
    let world = World::with_users();
    world.log_message();
    let page = async |user| world.visit(user).await.get("/manage/me/mail").await.text;
    let (uma, vic, anna) = (page("uma").await, page("vic").await, page("anna").await);
    assert!(uma.contains("writer@x.example") && uma.contains("Delivered"), "{uma}");
    assert!(!uma.contains("vic@") && !uma.contains("Mailbox full"), "{uma}");
    assert!(vic.contains("Not delivered") && vic.contains("Mailbox full"), "{vic}");
    assert!(!vic.contains("uma@") && !anna.contains("writer@"), "{vic} {anna}");
    let both = world.visit("hal").await.get("/manage/helpdesk?sender=writer@x.example").await.text;
    assert!(both.contains("uma@") && both.contains("vic@"), "{both}");
    assert_eq!(world.services().audit, ["hal searched all mail sender=\"writer@x.example\""]);
}

#[tokio::test]
#[ignore = "slow"]
async fn forwarding_needs_confirmation_and_is_never_silent() {
    let world = World::with_users();
    let (uma, vic) = (world.visit("uma").await, world.visit("vic").await);
    let (form, confirm) = (USER_FORMS[0], USER_FORMS[1]);
    let is_forwarded = async || uma.get("/manage/me").await.text.contains("Mail is forwarded");
    uma.post(form, &[("address", "uma@x.example")]).await;
    let link = world.last_link();
    assert!(uma.get(&format!("{confirm}?link={link}")).await.text.contains("Confirm"));
    assert!(!is_forwarded().await);
    world.services().cannot_send = true;
    assert!(uma.post(confirm, &[("link", &link)]).await.text.contains("The queue is full"));
    assert!(!is_forwarded().await);
    world.services().cannot_send = false;
    uma.post(confirm, &[("link", &link)]).await;
    assert!(is_forwarded().await);
    assert_eq!(uma.post(confirm, &[("link", &link)]).await.status, StatusCode::BAD_REQUEST);

    // An address of the site needs no confirmation. The old address is told, but not the new one's name.
    uma.post(form, &[("address", "vic@u.example")]).await;
    let notices = world.services().notices.clone();
    let told: Vec<_> = notices.iter().map(|notice| notice.to.as_str()).collect();
    assert_eq!(told, ["uma@x.example", "uma@u.example", "uma@u.example", "uma@x.example"]);
    assert!(!notices[3].text.contains("vic@"));
    for address in ["uma@u.example", "Vic@U.example"] {
        assert!(vic.post(form, &[("address", address)]).await.text.contains("would be a loop"));
    }

    let fields = [("user", "Uma+shop@u.example"), ("action", "reset")];
    world.visit("hal").await.post("/manage/helpdesk/users", &fields).await;
    assert!(!is_forwarded().await);
    let told: Vec<_> = world.services().notices[4..].iter().map(|it| it.to.clone()).collect();
    assert_eq!(told, ["uma@u.example", "vic@u.example"]);
}

#[tokio::test]
async fn pages_exist_only_if_they_are_offered() {
    let world = World::with_users();
    let policy = POLICY.replace("forwarding \"forwarding\"", "");
    world.memory.set("policy.kdl", &policy.replace("spam mail lists passwords", "lists"));
    let uma = world.visit("uma").await;
    for path in USER_FORMS {
        let answer = uma.post(path, &[("list", "punting"), ("address", "uma@u.example")]).await;
        let is_refused = answer.status == StatusCode::FORBIDDEN;
        assert_eq!(is_refused, path != "/manage/me/lists", "{path}");
    }
    assert_eq!(world.memory.text("lists/punting/members"), "");
    let guest = world.visit("guest").await.get("/manage/me").await;
    assert!(guest.text.contains("but guest has none"), "{}", guest.text);
}

impl World {
    fn hold_spam(&self, id: &str, recipient: &str, hours_ago: u64) {
        let message = HeldSpam {
            id: id.to_owned(),
            recipient: recipient.to_owned(),
            received_ms: self.memory.now_ms() - hours_ago * 3_600_000,
            author: format!("{id}@shop.example"),
            ..HeldSpam::default()
        };
        self.services().quarantine.push(message);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn held_spam_stays_in_reach_of_its_owner_only() {
    const PAGE: &str = "/manage/me/quarantine";
    let world = World::with_users();
    world.hold_spam("old", "uma@u.example", 29 * 24);
    for name in ["vic", "uma"] {
        let visit = world.visit(name).await;
        for path in [&format!("{PAGE}?id=old&action=release"), "/manage/me/mail"] {
            assert_eq!(visit.get(path).await.text.contains("old@shop"), name == "uma", "{path}");
        }
        assert!(!visit.get(&format!("{PAGE}?q=bank.example")).await.text.contains("old@shop"));
        visit.post(PAGE, &[("id", "old"), ("action", "delete")]).await;
    }
    assert_eq!(world.services().operations, ["uma: DropQuarantined old uma@u.example"]);
    world.services().lacks_leader = true;
    let page = world.visit("vic").await.get(PAGE).await.text;
    assert!(page.contains("may be missing") && !page.contains("No mail is held"), "{page}");
}

#[tokio::test]
async fn digest_names_each_message_once_to_those_who_want_it() {
    let world = World::with_users();
    world.visit("uma").await.post("/manage/me/digest", &[("digest", "yes")]).await;
    world.hold_spam("night", "uma@u.example", 5);
    world.hold_spam("morning", "uma@u.example", 0);
    world.hold_spam("other", "vic@u.example", 5);
    world.services().cannot_send = true;
    send_digests(&world.site).await;
    world.services().cannot_send = false;
    for day in [0, 0, 1, 1, 2] {
        world.services().days_passed = day;
        send_digests(&world.site).await;
    }
    let notices = world.services().notices.clone();
    assert_eq!(notices.len(), 2, "{notices:?}");
    for (notice, author) in notices.iter().zip(["night@", "morning@"]) {
        assert_eq!(notice.to, "uma@u.example");
        assert_eq!(notice.subject, "1 new message in your quarantine");
        assert!(notice.text.contains(author) && notice.text.contains("/manage/me/quarantine\n"));
    }
}

#[tokio::test]
async fn site_can_send_digests_to_everybody_who_does_not_refuse_them() {
    let world = World::with_users();
    let router = "routers {\nredirect \"agent\" local-parts=\"sales\" to=\"agent@x.example\"";
    let policy = POLICY.replace("routers {", router);
    world.memory.set("policy.kdl", &format!("{policy}\nquarantine_digest #true"));
    world.visit("vic").await.post("/manage/me/digest", &[]).await;
    for name in ["sales", "uma", "vic"] {
        world.hold_spam(name, &format!("{name}@u.example"), 5);
    }
    send_digests(&world.site).await;
    let told: Vec<_> = world.services().notices.iter().map(|it| it.to.clone()).collect();
    assert_eq!(told, ["uma@u.example"]);
    let page = world.visit("hal").await.get("/manage/helpdesk/spam").await.text;
    assert!(page.contains("sales@u.example") && !page.contains("uma@u.example"), "{page}");
}

#[tokio::test]
async fn list_that_was_joined_with_a_personal_alias_is_shown() {
    let world = World::with_users();
    let router = "routers {\nredirect \"aliases\" to=\"{table:users/aliases:{local_part}}\"";
    world.memory.set("users/aliases", "ms.lee uma@u.example\n");
    world.memory.set("policy.kdl", &POLICY.replace("routers {", router));
    world.memory.set("lists/punting/members", "ms.lee@u.example\n");
    assert!(world.visit("uma").await.get("/manage/me/lists").await.text.contains("punting"));
}

#[tokio::test]
async fn only_mail_that_has_reached_a_person_is_called_delivered() {
    let world = World::with_users();
    let uma = world.visit("uma").await;
    for (delivery, status) in [
        (json!({ "address": "uma@store.example", "parents": ["uma@u.example"] }), "Delivered"),
        (json!({ "address": "vic@u.example", "parents": ["uma@u.example"] }), "Sent to another"),
        (json!({ "address": "uma@u.example", "discarded": true }), "Not delivered"),
    ] {
        let arrival = json!({ "recipients": ["uma@u.example"], "accounts": ["uma@u.example"] });
        world.services().mail_log = logged("arrival", arrival) + &logged("delivery", delivery);
        let page = uma.get("/manage/me/mail").await.text;
        assert!(page.contains(&format!("\">{status}")), "{page}");
    }
}
