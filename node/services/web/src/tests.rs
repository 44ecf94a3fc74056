//! Uses the pages as browsers do, with a cluster in memory.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use axum::{
    Router,
    body::{Body, to_bytes},
    http::{Method, Request, StatusCode, header},
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use ppsw_base::people::{Cause, Entry, Moment};
use ppsw_control::versions::{NewLines, Stamp, apply_edits};
use ppsw_list_rules::{List, MembershipRequest};
use ppsw_policy::{Configuration, tokens::TokenKeys};
use sha2::{Digest as _, Sha256};
use tower::ServiceExt as _;
use url::form_urlencoded::Serializer;
use zeroize::Zeroizing;

use super::*;

mod access;
mod daily;
mod services;
mod users;

const ALIASES: &str = "domains/a.example/aliases";

/// Every user's password is their name.
#[derive(Default)]
struct Memory {
    files: Mutex<BTreeMap<String, Vec<u8>>>,
    reasons: Mutex<Vec<String>>,
    ended_logins: Mutex<Vec<String>>,
    waiting: Mutex<Waiting>,
    services: Mutex<services::State>,
}

impl Memory {
    fn text(&self, path: &str) -> String {
        let files = self.files.lock().unwrap();
        files.get(path).map(|text| String::from_utf8(text.clone()).unwrap()).unwrap_or_default()
    }

    fn set(&self, path: &str, text: &str) {
        self.files.lock().unwrap().insert(path.to_owned(), text.as_bytes().to_vec());
    }
}

#[async_trait]
impl Cluster for Memory {
    fn configuration(&self) -> Arc<Configuration> {
        Configuration::from_files(&self.files.lock().unwrap()).unwrap()
    }

    fn user_domains(&self) -> Vec<String> {
        vec!["u.example".to_owned()]
    }

    async fn read(&self, path: &str) -> Result<Option<Bytes>, String> {
        Ok(self.files.lock().unwrap().get(path).map(|text| Bytes::copy_from_slice(text)))
    }

    fn stamp(&self) -> Stamp {
        Stamp::default()
    }

    async fn write(&self, new: NewLines) -> Result<(), WriteError> {
        for table in &new.tables {
            self.set(&table.path, &apply_edits(&self.text(&table.path), &[table]));
        }
        self.reasons.lock().unwrap().push(format!("{}: {}", new.by, new.reason));
        Ok(())
    }

    async fn change_people(
        &self,
        _: &str,
        _: &str,
        operation: Operation,
    ) -> Result<(), WriteError> {
        let moment = Moment { now_ms: self.now_ms(), cause: Cause::Change };
        for Entry { table, key, value } in operation(&self.configuration(), moment).unwrap() {
            let mut document =
                document::Document::parse(ppsw_policy::tables::line::Kind::Map, &self.text(&table));
            document.set(&key, value.map(|value| format!("{key}: {value}")).as_deref());
            self.set(&table, &document.to_text());
        }
        Ok(())
    }

    fn has_login_ended(&self, _: &str, login: &str, _: u64) -> bool {
        self.ended_logins.lock().unwrap().iter().any(|ended| ended == login)
    }

    async fn end_login(&self, _: &str, login: &str) -> Result<(), WriteError> {
        self.ended_logins.lock().unwrap().push(login.to_owned());
        Ok(())
    }

    async fn check_password(
        &self,
        _: IpAddr,
        user: &str,
        password: Zeroizing<String>,
    ) -> Result<(), SignInError> {
        if user == *password { Ok(()) } else { Err(SignInError::Wrong) }
    }

    async fn check_dns(&self, _: &str) -> Option<Vec<ppsw_proto::control::DnsFinding>> {
        None
    }

    fn reports(&self, _: &str) -> Vec<ppsw_proto::control::ReportedSource> {
        Vec::new()
    }

    fn is_locked(&self, user: &str) -> bool {
        user == "locked" || self.locks().iter().any(|lock| lock.user == user)
    }

    async fn fault(&self, address: &str) -> Option<String> {
        address.starts_with("nobody@").then(|| "no such user".to_owned())
    }

    fn fetched_from(&self, _: &str) -> Option<String> {
        None
    }

    async fn held(&self, _: &List<'_>) -> Waiting {
        self.waiting.lock().unwrap().clone()
    }

    async fn held_counts(&self, _: &str) -> BTreeMap<String, usize> {
        [("punting".to_owned(), self.waiting.lock().unwrap().messages.len())].into()
    }

    async fn held_content(&self, id: &str, _: usize) -> Option<Vec<u8>> {
        let waiting = self.waiting.lock().unwrap();
        Some(daily::post(&waiting.messages.iter().find(|held| held.id == id)?.sender).into_bytes())
    }

    async fn decide(
        &self,
        list: &List<'_>,
        id: &str,
        decision: Decision,
        by: &str,
        reason: &str,
    ) -> Result<bool, String> {
        let text = format!("{by}: {decision:?} {id} {} {reason}", list.address());
        self.reasons.lock().unwrap().push(text.trim_end().to_owned());
        let messages = &mut self.waiting.lock().unwrap().messages;
        let place = messages.iter().position(|held| held.id == id);
        Ok(place.map(|place| messages.remove(place)).is_some())
    }

    async fn ask_to_subscribe(&self, list: &List<'_>, address: &str) -> Result<(), String> {
        self.reasons.lock().unwrap().push(format!("asked {address} about {}", list.name));
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        1_800_000_000_000 + self.services.lock().unwrap().days_passed * 86_400_000
    }
}

struct World {
    memory: Arc<Memory>,
    site: Site,
    router: Router,
}

/// An answer: status, `Location`, `Set-Cookie`, and the text.
struct Answer {
    status: StatusCode,
    location: String,
    cookie: String,
    text: String,
}

impl Answer {
    /// Returns the number of the change that was saved, after checking that the browser is sent to `path`.
    #[track_caller]
    fn saved(&self, path: &str) -> &str {
        let number = self.location.strip_prefix(&format!("{path}?saved="));
        assert!(number.is_some(), "{} {}", self.location, self.text);
        number.unwrap()
    }

    /// Returns the value of a hidden field.
    fn field(&self, name: &str) -> String {
        let (_, rest) = self.text.split_once(&format!("name=\"{name}\" value=\"")).unwrap();
        rest.split_once('"').unwrap().0.to_owned()
    }
}

impl World {
    fn new() -> Self {
        let memory = Arc::new(Memory::default());
        memory.set("policy.kdl", "qualify_domain \"own.example\"");
        memory.set("domains/a.example/managers", "anna@u.example\n");
        memory.set("domains/b.example/managers", "ben@u.example\n");
        memory.set("domains/b.example/aliases", "x: y@x.example\n");
        memory.set("lists/punting/managers", "anna@u.example\n");
        memory.set("lists/punting/members", "carl@x.example\n");
        let rest = "postmaster: p@x.example\nfellows: f@x.example # all\nporters: g@x.example\n";
        memory.set(ALIASES, &format!("# Ours\n{rest}"));
        let keys = TokenKeys::default();
        keys.set([&b"secret"[..]].into_iter());
        let reverse_proxy =
            ReverseProxy { user_field: "remote-user".to_owned(), key: "front".to_owned() };
        let settings = Settings {
            url: "https://mail.example".to_owned(),
            reverse_proxy: Some(reverse_proxy),
            ports: vec![(2465, ppsw_policy::Service::Submissions)],
        };
        let site = Site::new(SiteDeps { cluster: memory.clone(), keys, settings, provider: None });
        Self { memory, router: router(site.clone()), site }
    }

    async fn ask(&self, request: Request<Body>) -> Answer {
        let answer = self.router.clone().oneshot(request).await.unwrap();
        let field = |name| {
            let value =
                answer.headers().get(name).map(|value: &header::HeaderValue| value.to_str());
            value.map(|value| value.unwrap().to_owned()).unwrap_or_default()
        };
        let (status, location, cookie) =
            (answer.status(), field(header::LOCATION), field(header::SET_COOKIE));
        let cookie = cookie.split(';').next().unwrap().to_owned();
        let text = to_bytes(answer.into_body(), 1 << 20).await.unwrap();
        let text = String::from_utf8(text.to_vec()).unwrap();
        Answer { status, location, cookie, text }
    }

    async fn get(&self, cookie: &str, path: &str) -> Answer {
        let request = Request::get(path).header(header::COOKIE, cookie).body(Body::empty());
        self.ask(request.unwrap()).await
    }

    async fn post(&self, cookie: &str, path: &str, fields: &[(&str, &str)]) -> Answer {
        let form = Serializer::new(String::new()).extend_pairs(fields).finish();
        let request = Request::post(path).header(header::COOKIE, cookie).body(Body::from(form));
        self.ask(request.unwrap()).await
    }

    async fn sign_in(&self, user: &str) -> String {
        self.sign_in_to(user, "/manage/lists/punting").await
    }

    async fn sign_in_to(&self, user: &str, path: &str) -> String {
        let password = user.to_lowercase();
        let fields = [("user", user), ("password", &password), ("to", path)];
        let answer = self.post("", "/manage/sign-in", &fields).await;
        assert_eq!((answer.status, answer.location.as_str()), (StatusCode::SEE_OTHER, path));
        answer.cookie
    }
}

#[tokio::test]
async fn manager_previews_saves_and_undoes() {
    let world = World::new();
    let answer = world.get("", "/manage/domains/a.example?q=b").await;
    assert_eq!(answer.location, "/manage/sign-in?to=%2Fmanage%2Fdomains%2Fa.example%3Fq%3Db");
    let anna = world.sign_in("Anna").await;
    let home = world.get(&anna, "/manage").await.text;
    assert!(home.contains("/manage/domains/a.example") && home.contains("/manage/lists/punting"));
    assert!(!home.contains("b.example"), "{home}");
    let path = "/manage/domains/a.example";
    let page = world.get(&anna, &format!("{path}?edit=fellows")).await;
    assert_eq!((page.field("was"), page.field("note")), ("fellows".to_owned(), "all".to_owned()));
    let key = page.field("key");
    let note = "<script>alert(1)</script>";
    let typed = [
        ("key", key.as_str()),
        ("was", "fellows"),
        ("alias", "fellows"),
        ("targets", "f@x.example\r\nnobody@x.example"),
        ("note", note),
    ];
    let before = world.memory.text(ALIASES);
    let preview = world.post(&anna, path, &typed).await;
    assert!(preview.text.contains("Mail to nobody@x.example would fail: no such user"));
    assert!(!preview.text.contains(note) && preview.text.contains("&lt;script&gt;"));
    assert_eq!(world.memory.text(ALIASES), before, "a preview changes nothing");
    let seen = preview.field("seen");
    let save = [&typed[..], &[("action", "save"), ("seen", &seen)]].concat();
    let saved = world.post(&anna, path, &save).await;
    let number = saved.saved(path);
    let line = format!("fellows: f@x.example, nobody@x.example  # {note}\n");
    assert_eq!(world.memory.text(ALIASES), before.replace("fellows: f@x.example # all\n", &line));
    assert_eq!(*world.memory.reasons.lock().unwrap(), ["anna: changed fellows"]);
    let page = world.get(&anna, &saved.location).await;
    assert!(page.text.contains("Undo") && !page.text.contains(note));
    let undone =
        world.post(&anna, &format!("{path}/undo"), &[("key", &key), ("number", number)]).await;
    assert_ne!(undone.saved(path), number);
    assert_eq!(world.memory.text(ALIASES), before);
    // A second undo would take back what is no longer there.
    let again =
        world.post(&anna, &format!("{path}/undo"), &[("key", &key), ("number", number)]).await;
    assert!(again.status == StatusCode::BAD_REQUEST && again.text.contains("changed again since"));
    let history = world.get(&anna, &format!("{path}/history")).await.text;
    assert!(history.contains("undoing an earlier change"), "{history}");
}

#[tokio::test]
async fn only_what_a_preview_has_shown_is_saved() {
    let world = World::new();
    let anna = world.sign_in("anna").await;
    let path = "/manage/domains/a.example/import";
    let key = world.get(&anna, path).await.field("key");
    let mut many = "postmaster: p@x.example\n".to_owned();
    (0..20).for_each(|n| many.push_str(&format!("a{n}: b@x.example\n")));
    world.memory.set(ALIASES, &many);
    let typed = [("key", key.as_str()), ("mode", "replace"), ("text", "x: y@x.example")];
    let preview = world.post(&anna, path, &typed).await;
    assert!(preview.text.contains("Yes, remove 21 entries"), "{}", preview.text);
    let seen = preview.field("seen");
    let save = [&typed[..], &[("action", "save"), ("seen", &seen)]].concat();
    let answer = world.post(&anna, path, &save).await;
    assert!(answer.text.contains("Confirm that you want to remove"), "{}", answer.text);
    let confirmed = [&save[..], &[("confirm", "yes")]].concat();
    world.memory.set(ALIASES, &format!("{many}new: z@x.example\n"));
    let answer = world.post(&anna, path, &confirmed).await;
    assert!(answer.text.contains("Somebody else has changed this"), "{}", answer.text);
    world.memory.set(ALIASES, &many);
    assert_eq!(world.post(&anna, path, &confirmed).await.status, StatusCode::SEE_OTHER);
    assert_eq!(world.memory.text(ALIASES), "x: y@x.example\n");
}

#[tokio::test]
async fn others_reach_nothing() {
    let world = World::new();
    let (anna, ben) = (world.sign_in("anna").await, world.sign_in("ben").await);
    let key_of_anna = world.get(&anna, "/manage").await.field("key");
    let key = world.get(&ben, "/manage").await.field("key");
    let before = world.memory.files.lock().unwrap().clone();
    for path in
        ["", "/import", "/managers", "/history", "/scripts", "/aliases.txt", "/managers.csv"]
    {
        let path = format!("/manage/domains/a.example{path}");
        assert_eq!(world.get(&ben, &path).await.status, StatusCode::NOT_FOUND, "{path}");
    }
    let fields = |key| {
        let typed =
            [("key", key), ("alias", "x"), ("targets", "y@x.example"), ("text", "evil@x.example")];
        [&typed[..], &[("action", "save"), ("number", "1"), ("name", "x"), ("seen", "x")]].concat()
    };
    for path in ["", "/check", "/import", "/managers", "/undo", "/scripts"] {
        let path = format!("/manage/domains/a.example{path}");
        let answer = world.post(&ben, &path, &fields(&key)).await;
        assert_eq!(answer.status, StatusCode::NOT_FOUND, "{path}");
        // A form of another session, as other websites could send it.
        let answer = world.post(&anna, &path, &fields(&key)).await;
        assert_eq!(answer.status, StatusCode::BAD_REQUEST, "{path}");
        let answer = world.post("", &path, &fields(&key_of_anna)).await;
        assert!(answer.location.starts_with("/manage/sign-in"), "{path}");
    }
    for path in
        ["/manage/domains/..%2Fa.example", "/manage/users/passwd/x", "/manage/domains/a.example/x"]
    {
        assert_eq!(world.get(&anna, path).await.status, StatusCode::NOT_FOUND, "{path}");
    }
    assert_eq!(*world.memory.files.lock().unwrap(), before);
    let wrong = [("user", "anna"), ("password", "ben")];
    assert_eq!(world.post("", "/manage/sign-in", &wrong).await.status, StatusCode::FORBIDDEN);
    let locked = [("user", "locked"), ("password", "locked")];
    assert!(world.post("", "/manage/sign-in", &locked).await.text.contains("locked this account"));
}

#[tokio::test]
async fn reverse_proxy_names_the_user() {
    let world = World::new();
    let home = |key: &'static str| {
        let request =
            Request::get("/manage").header("remote-user", "anna").header("x-ppsw-key", key);
        world.ask(request.body(Body::empty()).unwrap())
    };
    assert!(home("front").await.text.contains("a.example"));
    assert!(home("other").await.location.starts_with("/manage/sign-in"));
}

#[tokio::test]
async fn members_change_and_managers_stay() {
    let world = World::new();
    let anna = world.sign_in("anna").await;
    let path = "/manage/lists/punting/members";
    let key = world.get(&anna, path).await.field("key");
    let typed =
        [("key", key.as_str()), ("remove", "carl@x.example"), ("text", "Dora <dora@x.example>")];
    let seen = world.post(&anna, path, &typed).await.field("seen");
    let save = [&typed[..], &[("action", "save"), ("seen", &seen)]].concat();
    world.post(&anna, path, &save).await.saved(path);
    assert_eq!(world.memory.text("lists/punting/members"), "dora@x.example  # Dora\n");
    let fields = [("key", key.as_str()), ("remove", "anna@u.example")];
    let answer = world.post(&anna, "/manage/lists/punting/managers", &fields).await;
    assert!(answer.text.contains("The last manager cannot be removed"), "{}", answer.text);
}

#[tokio::test]
async fn programs_use_tokens() {
    let world = World::new();
    let anna = world.sign_in("anna").await;
    let path = "/manage/domains/a.example/scripts";
    let key = world.get(&anna, path).await.field("key");
    let page = world.post(&anna, path, &[("key", &key), ("name", "directory")]).await;
    let (_, rest) = page.text.split_once("<code>").unwrap();
    let token = rest.split_once('<').unwrap().0.to_owned();
    let ask = async |method: Method, path: &str, token: &str, body: &str| {
        let request = Request::builder().method(method).uri(path);
        let request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        world.ask(request.body(Body::from(body.to_owned())).unwrap()).await
    };
    let file = "/manage/domains/a.example/aliases.txt";
    let answer = ask(Method::GET, file, &token, "").await;
    assert_eq!(answer.text, world.memory.text(ALIASES));
    let new = answer.text.replace("g@x.example", "h@x.example") + "=1+1: i@x.example\n";
    let answer = ask(Method::PUT, file, &token, &new).await;
    assert_eq!((answer.status, answer.text.as_str()), (StatusCode::OK, "2 changed\n"));
    assert_eq!(world.memory.text(ALIASES), new);
    assert!(world.memory.reasons.lock().unwrap()[1].starts_with("token: directory (anna, 2027-"));
    let csv = ask(Method::GET, &file.replace("txt", "csv"), &token, "").await.text;
    assert!(csv.contains("\r\n'=1+1,i@x.example,"), "{csv}");
    let answer = ask(Method::PUT, file, &token, "nonsense").await;
    assert_eq!(answer.status, StatusCode::UNPROCESSABLE_ENTITY);
    for (path, token) in [
        (file, "ppsw_wrong"),
        ("/manage/domains/b.example/aliases.txt", token.as_str()),
        ("/manage/lists/punting/members.txt", token.as_str()),
    ] {
        for method in [Method::GET, Method::PUT] {
            let answer = ask(method, path, token, "x: y@x.example").await;
            assert_eq!(answer.status, StatusCode::UNAUTHORIZED, "{path}");
        }
    }
    let id = page.field("revoke");
    world.post(&anna, path, &[("key", &key), ("revoke", &id)]).await;
    assert_eq!(ask(Method::GET, file, &token, "").await.status, StatusCode::UNAUTHORIZED);
}

#[tokio::test]
async fn addresses_end_after_their_last_day() {
    let world = World::new();
    // The clock of the tests says 2027-01-15.
    let text = "a: b@x.example # until=2027-01-14 guest\nc: d@x.example # until=2027-01-15\ne: f@x.example\n";
    world.memory.set(ALIASES, text);
    remove_expired(&world.site).await;
    remove_expired(&world.site).await;
    let (_, rest) = text.split_once('\n').unwrap();
    assert_eq!(world.memory.text(ALIASES), rest);
    assert_eq!(*world.memory.reasons.lock().unwrap(), ["last day: removed a"]);
}

#[tokio::test]
async fn list_has_settings_and_held_messages() {
    let world = World::new();
    let anna = world.sign_in("anna").await;
    let path = "/manage/lists/punting";
    let key = world.get(&anna, path).await.field("key");
    let typed = [
        ("key", key.as_str()),
        ("posting", "moderated"),
        ("footer", "bye\r\nlist"),
        ("action", "save"),
    ];
    world.post(&anna, path, &typed).await.saved(path);
    assert_eq!(
        world.memory.text("lists/punting/settings"),
        "posting: moderated\nfooter: bye\\nlist\n"
    );
    let wrong = [("key", key.as_str()), ("size", "huge"), ("action", "save")];
    assert!(world.post(&anna, path, &wrong).await.text.contains("Enter 1 to"));

    // Moderators see held messages, and nothing else.
    world.hold(&["a@x.example"]);
    world.memory.set("lists/punting/moderators", "ben@u.example\n");
    let ben = world.sign_in_to("ben", "/manage").await;
    assert_eq!(world.get(&ben, path).await.status, StatusCode::NOT_FOUND);
    let link = format!("href=\"{path}/held\"");
    assert!(world.get(&ben, "/manage").await.text.contains(&link));
    let page = world.get(&ben, &format!("{path}/held")).await;
    assert!(!page.text.contains("/history"), "a link that leads nowhere: {}", page.text);
    assert!(page.text.contains("&lt;b&gt;Minutes&lt;/b&gt;"), "{}", page.text);
    let decision =
        [("key", page.field("key")), ("id", "1".to_owned()), ("decision", "approve".to_owned())];
    let decision: Vec<_> = decision.iter().map(|(name, value)| (*name, value.as_str())).collect();
    world.post(&ben, &format!("{path}/held"), &decision).await;
    let last = world.memory.reasons.lock().unwrap().last().cloned();
    assert_eq!(last.as_deref(), Some("ben: Approve 1 punting@own.example"));
}

#[tokio::test]
async fn members_leave_by_a_signed_link() {
    let world = World::new();
    let mut join = MembershipRequest {
        joins: false,
        list: "punting".to_owned(),
        address: "carl@x.example".to_owned(),
    };
    let key = join.sign(&world.site.keys, 1_800_000_000_000).unwrap();
    let path = join.url("", &key);
    assert!(world.get("", &path).await.text.contains("Unsubscribe"));
    assert_eq!(world.memory.text("lists/punting/members"), "carl@x.example\n", "nothing yet");
    let one_click = [("List-Unsubscribe", "One-Click")];
    assert!(world.post("", &path, &one_click).await.text.contains("has been unsubscribed"));
    assert_eq!(world.memory.text("lists/punting/members"), "");
    let forged = world.post("", &path.replace("carl", "dora"), &one_click).await;
    assert_eq!(forged.status, StatusCode::BAD_REQUEST);
    join.joins = true;
    world.memory.set("lists/punting/settings", "subscription: open\n");
    let key = join.sign(&world.site.keys, 1_800_000_000_000).unwrap();
    world.post("", &join.url("", &key), &[]).await;
    assert_eq!(world.memory.text("lists/punting/members"), "carl@x.example\n");
}

#[tokio::test]
async fn members_whose_mail_bounces_are_suspended() {
    let world = World::new();
    let carl = ["carl@x.example".to_owned(), "stranger@x.example".to_owned()];
    world.memory.set("lists/punting/bounces", "carl@x.example: 4 20832\n");
    assert_eq!(count_bounces(&world.site, "punting", &carl).await.unwrap(), carl[..1]);
    let members = world.memory.text("lists/punting/members");
    assert_eq!(members, "# no mail since 2027-01-15, because it bounces: carl@x.example\n");
    assert_eq!(world.memory.text("lists/punting/bounces"), "");
    assert_eq!(count_bounces(&world.site, "punting", &carl).await.unwrap(), [""; 0]);
}

/// A request whose body begins, but never ends.
fn endless(method: Method, path: &str, field: (header::HeaderName, &str)) -> Request<Body> {
    let first = stream::iter([Ok::<_, std::io::Error>(Bytes::from_static(b"a"))]);
    let body = Body::from_stream(first.chain(stream::pending()));
    Request::builder().method(method).uri(path).header(field.0, field.1).body(body).unwrap()
}

#[tokio::test(start_paused = true)]
async fn bodies_are_read_only_with_rights_and_until_a_deadline() {
    let world = World::new();
    let id: String =
        Sha256::digest("secret")[..16].iter().map(|byte| format!("{byte:02x}")).collect();
    world.memory.set("domains/a.example/tokens", &format!("{id}: sync\n"));
    let (anna, ben) = (world.sign_in("anna").await, world.sign_in("ben").await);
    let (file, import) =
        ("/manage/domains/a.example/aliases.txt", "/manage/domains/a.example/import");
    for (method, path, field, status, seconds) in [
        (Method::PUT, file, (header::AUTHORIZATION, "Bearer wrong"), 401, 0),
        (Method::PUT, file, (header::COOKIE, &anna), 401, 0),
        (Method::PUT, file, (header::AUTHORIZATION, "Bearer secret"), 408, 120),
        (Method::POST, import, (header::COOKIE, ""), 303, 0),
        (Method::POST, import, (header::COOKIE, &ben), 404, 0),
        (Method::POST, "/manage/lists/punting/members", (header::COOKIE, &ben), 404, 0),
        (Method::POST, import, (header::COOKIE, &anna), 408, 120),
        (Method::POST, "/manage/sign-in", (header::COOKIE, ""), 408, 20),
        (Method::POST, "/manage/sign-out", (header::COOKIE, &ben), 408, 20),
        (Method::POST, "/lists/punting/leave", (header::COOKIE, ""), 408, 20),
    ] {
        let begun = tokio::time::Instant::now();
        let asked = world.ask(endless(method, path, field));
        let answer = tokio::time::timeout(Duration::from_secs(1_000), asked).await.unwrap();
        assert_eq!(
            (answer.status.as_u16(), begun.elapsed().as_secs()),
            (status, seconds),
            "{path}"
        );
    }
    let long = "x".repeat(20_000);
    for path in ["/manage/sign-in", "/lists/punting/leave"] {
        let answer = world.post("", path, &[("user", &long)]).await;
        assert_eq!(answer.status, StatusCode::PAYLOAD_TOO_LARGE, "{path}");
    }
}

#[tokio::test]
async fn forms_have_a_limit_on_fields() {
    let world = World::new();
    let anna = world.sign_in("anna").await;
    let answer =
        world.post(&anna, "/manage/lists/punting/members", &[("remove", "x"); 10_001]).await;
    assert!(answer.text.contains("more than 10000 fields"), "{}", answer.text);
}
