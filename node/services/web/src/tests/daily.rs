//! Imports, warnings, long tables, moderation and subscriptions, as managers and visitors meet them.

use super::*;

const DOMAIN: &str = "/manage/domains/a.example";
const LIST: &str = "/manage/lists/punting";
const MEMBERS: &str = "lists/punting/members";
const SETTINGS: &str = "lists/punting/settings";

type Fields<'a> = &'a [(&'a str, &'a str)];

/// A held message with an attachment.
pub(super) fn post(author: &str) -> String {
    format!(
        "From: {author}\r\nSubject: <b>Minutes</b>\r\nX-Mailer: Quill\r\nContent-Type: multipart/mixed; boundary=b\r\n\r\n\
         --b\r\n\r\nhello\r\n--b\r\nContent-Type: application/zip; name=invoice.zip\r\n\r\nx\r\n--b--\r\n"
    )
}

impl World {
    /// Holds a message from each sender. Their ids count from 1.
    pub(super) fn hold(&self, senders: &[&str]) {
        let held = |(sender, number): (&&str, u64)| Held {
            id: number.to_string(),
            received_ms: number,
            sender: (*sender).to_owned(),
            ..Held::default()
        };
        let messages = senders.iter().zip(1..).map(held).collect();
        *self.memory.waiting.lock().unwrap() =
            Waiting { messages, is_complete: true, has_more: false };
    }
}

/// A manager who is signed in.
struct Anna {
    world: World,
    cookie: String,
    key: String,
}

impl Anna {
    async fn new() -> Self {
        let world = World::new();
        let cookie = world.sign_in("anna").await;
        let key = world.get(&cookie, "/manage").await.field("key");
        Self { world, cookie, key }
    }

    async fn get(&self, path: &str) -> Answer {
        self.world.get(&self.cookie, path).await
    }

    async fn post(&self, path: &str, fields: &[(&str, &str)]) -> Answer {
        self.world.post(&self.cookie, path, &[fields, &[("key", &self.key)]].concat()).await
    }

    /// Previews a form and saves it. Returns the preview.
    async fn save(&self, path: &str, fields: &[(&str, &str)]) -> String {
        let preview = self.post(path, fields).await;
        let saved = self
            .post(path, &[fields, &[("action", "save"), ("seen", &preview.field("seen"))]].concat())
            .await;
        assert_eq!(saved.status, StatusCode::SEE_OTHER, "{}", saved.text);
        preview.text
    }

    async fn upload(&self, path: &str, text: &str, file: &[u8]) -> Answer {
        let head =
            |name: &str| format!("--b\r\nContent-Disposition: form-data; name={name}\r\n\r\n");
        let fields = format!(
            "{}{}\r\n{}{text}\r\n{}",
            head("\"key\""),
            self.key,
            head("\"text\""),
            head("\"text\"; filename=\"f\"")
        );
        let request = Request::post(path).header(header::COOKIE, &self.cookie);
        let request = request.header(header::CONTENT_TYPE, "multipart/form-data; boundary=b");
        self.world
            .ask(
                request
                    .body(Body::from([fields.as_bytes(), file, b"\r\n--b--\r\n"].concat()))
                    .unwrap(),
            )
            .await
    }

    fn table(&self, path: &str) -> String {
        self.world.memory.text(path)
    }
}

/// Checks the part of a page between its header and its script.
#[track_caller]
fn has(page: &str, texts: &[&str]) {
    let main = page.split_once("<main").unwrap().1;
    for text in texts {
        assert!(main.contains(text), "{text:?} is not in {main}");
    }
}

#[tokio::test]
async fn box_and_file_are_both_used_and_each_row_is_accounted_for() {
    let (anna, path) = (Anna::new().await, format!("{LIST}/members"));
    let file = b"Name,Email\r\nZo\xeb,zoe@x.example\r\nPlumber,\r\nJo,jo.x.example\r\n";
    let text = "Ida <ida@x.example>; carl@x.example";
    let preview = anna.upload(&path, text, file).await;
    has(
        &preview.text,
        &["2 added, 0 changed, 0 removed, 2 skipped", "row 3: ", "row 4: ", "Windows-1252"],
    );
    let carried = preview
        .text
        .split_once("name=\"converted\" hidden>\n")
        .unwrap()
        .1
        .split_once('<')
        .unwrap()
        .0;
    let back =
        anna.post(&path, &[("text", text), ("converted", carried), ("action", "edit")]).await;
    has(&back.text, &["carl@x.example\nzoe@x.example  # Zoë\n</textarea>"]);
    let seen = preview.field("seen");
    anna.post(
        &path,
        &[("text", text), ("converted", carried), ("action", "save"), ("seen", &seen)],
    )
    .await;
    assert_eq!(anna.table(MEMBERS), "carl@x.example\nida@x.example  # Ida\nzoe@x.example  # Zoë\n");

    let preview =
        anna.save(&path, &[("text", "ida@x.example, al@x.example"), ("mode", "remove")]).await;
    has(&preview, &["1 removed, 1 skipped", "al@x.example is not among the members"]);
    has(&anna.post(&path, &[("text", "zoe@x.example")]).await.text, &["Nothing would change"]);
    let refused = anna.post(&path, &[("text", "Email\n"), ("mode", "replace")]).await;
    has(
        &refused.text,
        &["Found no addresses", "aria-invalid=\"true\" autofocus", "role=\"alert\""],
    );
    has(&anna.upload(&path, "", b"%PDF-1.7").await.text, &["not a PDF document"]);
}

#[tokio::test]
async fn exports_can_be_imported_but_only_operators_add_special_targets() {
    let (anna, path) = (Anna::new().await, format!("{DOMAIN}/import"));
    anna.world.memory.set(ALIASES, "guest: A Guest <g@x.example>\nroot: ida\ngone: :fail: moved\n");
    let export = anna.get(&format!("{DOMAIN}/aliases.txt")).await.text;
    has(
        &anna.post(&path, &[("text", &export), ("mode", "replace")]).await.text,
        &["Nothing would change", "0 skipped"],
    );
    let text = "a: ida\nb: :fail: no\nc: |mail\n*: z@x.example\nd: Z <z@x.example>";
    has(
        &anna.post(&path, &[("text", text)]).await.text,
        &["1 added, 0 changed, 0 removed, 4 skipped"],
    );
    assert!(anna.get(&format!("{DOMAIN}/aliases.csv")).await.text.starts_with('\u{feff}'));
}

#[tokio::test]
async fn warnings_are_about_the_tables_as_they_will_be() {
    let anna = Anna::new().await;
    anna.world.memory.set(ALIASES, "all: fellows@a.example\nfellows: f@x.example\n");
    let (import, managers) = (format!("{DOMAIN}/import"), format!("{DOMAIN}/managers"));
    let cases: [(&str, Fields<'_>, &str); 7] = [
        (DOMAIN, &[("alias", "fellows"), ("targets", "n@x.example")], "fellows already exists"),
        (DOMAIN, &[("was", "fellows"), ("delete", "yes")], "all forwards to fellows@a.example"),
        (
            DOMAIN,
            &[("alias", "g"), ("targets", "n@x.example"), ("until", "2027-01-14")],
            "in the past",
        ),
        (
            DOMAIN,
            &[
                ("was", "fellows"),
                ("opened", "0"),
                ("alias", "fellows"),
                ("targets", "n@x.example"),
            ],
            "Somebody else has changed fellows",
        ),
        (&import, &[("text", "a: b@a.example\nb: a@a.example")], "round in a loop"),
        (&managers, &[("text", "ben@other.example")], "their address at u.example"),
        (
            &managers,
            &[("text", "ben@u.example"), ("remove", "anna@u.example")],
            "removing yourself",
        ),
    ];
    for (path, fields, warning) in cases {
        has(&anna.post(path, fields).await.text, &[warning]);
    }
    let opened = anna.get(&format!("{DOMAIN}?edit=fellows")).await.field("opened");
    let cases: [(&str, Fields<'_>); 3] = [
        (&import, &[("text", "team: nobody@a.example\nnobody: n@x.example")]),
        (
            DOMAIN,
            &[
                ("was", "fellows"),
                ("opened", &opened),
                ("alias", "fellows"),
                ("targets", "n@x.example"),
            ],
        ),
        (&managers, &[("text", "ben@u.example")]),
    ];
    for (path, fields) in cases {
        let preview = anna.post(path, fields).await.text;
        assert!(preview.contains("name=\"seen\"") && !preview.contains("notice warn"), "{preview}");
    }
}

#[tokio::test]
async fn open_settings_form_takes_back_nothing_and_keeps_text_as_typed() {
    let anna = Anna::new().await;
    let was = anna.get(LIST).await.field("was");
    anna.world.memory.set(SETTINGS, "posting: moderated\nprefix: theirs\n");
    let footer = "Room # 5, \\\\server\\notes";
    let form = |prefix| {
        [
            ("was", was.as_str()),
            ("posting", "everybody"),
            ("prefix", prefix),
            ("footer", footer),
            ("action", "save"),
        ]
    };
    has(
        &anna.post(LIST, &form("mine")).await.text,
        &["Somebody else has changed this to &quot;theirs&quot;", "value=\"mine\""],
    );
    assert_eq!(anna.table(SETTINGS), "posting: moderated\nprefix: theirs\n");
    assert_eq!(anna.post(LIST, &form("")).await.status, StatusCode::SEE_OTHER);
    has(&anna.get(LIST).await.text, &["value=\"moderated\" selected", "value=\"theirs\"", footer]);

    anna.world.memory.set(SETTINGS, "postng: members\n");
    has(&anna.get(LIST).await.text, &["cannot be read", "postng"]);
    anna.post(LIST, &[("posting", "members"), ("action", "save")]).await;
    assert_eq!(anna.table(SETTINGS), "posting: members\n");
}

#[tokio::test]
async fn long_tables_have_pages_and_a_search() {
    let anna = Anna::new().await;
    let lines = |line: fn(usize) -> String| (0..450).map(line).collect::<String>();
    anna.world.memory.set(ALIASES, &lines(|n| format!("a{n:03}: t@x.example\n")));
    anna.world.memory.set(MEMBERS, &lines(|n| format!("m{n:03}@x.example  # Name {n}\n")));
    has(
        &anna.get(&format!("{DOMAIN}?q=x.example")).await.text,
        &["1 to 200 of 450 addresses", "?q=x.example&amp;page=2"],
    );
    has(&anna.get(&format!("{DOMAIN}?page=99")).await.text, &["401 to 450 of", "a449"]);
    let found = anna.get(&format!("{DOMAIN}?q=A321%40a.example")).await.text;
    has(&found, &["1 address<", "a321"]);
    assert!(found.find("<table").unwrap() < found.find("name=\"targets\"").unwrap());
    has(&anna.get(&format!("{LIST}/members?page=2")).await.text, &["m200@", "m399@", "Name 399"]);
    has(&anna.get(&format!("{LIST}/members?q=name+449")).await.text, &["1 address.", "m449@"]);
}

#[tokio::test]
async fn suspended_members_are_shown_and_can_be_resumed() {
    let (anna, path) = (Anna::new().await, format!("{LIST}/members"));
    anna.world
        .memory
        .set(MEMBERS, "# no mail since 2027-01-02, because it bounces: jo@x.example\n");
    has(
        &anna.get(&path).await.text,
        &["1 suspended member gets", "since 2027-01-02", "0 addresses"],
    );
    assert_eq!(
        anna.post(&path, &[("resume", "al@x.example")]).await.status,
        StatusCode::BAD_REQUEST
    );
    assert_eq!(anna.post(&path, &[("resume", "jo@x.example")]).await.status, StatusCode::SEE_OTHER);
    assert_eq!(anna.table(MEMBERS), "jo@x.example\n");
}

#[tokio::test]
async fn moderators_decide_about_many_messages_and_ban_senders() {
    let (anna, path) = (Anna::new().await, format!("{LIST}/held"));
    anna.world.hold(&[&["spam@x.example"; 60][..], &["guest@x.example"; 3]].concat());
    has(&anna.get("/manage").await.text, &["63 messages wait"]);
    has(
        &anna.get(&path).await.text,
        &["1 to 50 of 63 messages", "guest@x.example", "invoice.zip", "X-Mailer: Quill"],
    );
    let answer = anna
        .post(
            &path,
            &[("id", "61 62"), ("id", "99"), ("decision", "reject"), ("reason", "Off topic")],
        )
        .await;
    has(
        &anna.get(&answer.location).await.text,
        &["You have rejected 2 messages. 1 message had already"],
    );
    assert!(
        anna.world
            .memory
            .reasons
            .lock()
            .unwrap()
            .contains(&"anna: Reject 62 punting@own.example Off topic".to_owned())
    );
    let answer = anna.post(&path, &[("id", "1"), ("decision", "ban")]).await;
    has(
        &anna.get(&answer.location).await.text,
        &["discarded 60 messages and banned 1 sender.", "1 message, the newest"],
    );
    let preview =
        anna.save(&format!("{LIST}/bans"), &[("text", "spam.example\nnot a domain")]).await;
    has(&preview, &["1 added, 0 changed, 0 removed, 1 skipped"]);
    assert_eq!(anna.table("lists/punting/bans"), "spam@x.example\nspam.example\n");

    *anna.world.memory.waiting.lock().unwrap() =
        Waiting { is_complete: false, ..Waiting::default() };
    let page = anna.get(&path).await.text;
    assert!(
        page.contains("messages may be missing") && !page.contains("No messages are waiting"),
        "{page}"
    );
}

#[tokio::test]
async fn link_to_join_obeys_the_present_settings() {
    let world = World::new();
    let join = MembershipRequest {
        joins: true,
        list: "punting".to_owned(),
        address: "jo@x.example".to_owned(),
    };
    let link = join.url("", &join.sign(&world.site.keys, 1_800_000_000_000).unwrap());
    for (subscription, bans, status) in [
        ("approved", "", 403),
        ("closed", "", 403),
        ("open", "x.example\n", 403),
        ("open", "", 200),
    ] {
        world.memory.set(SETTINGS, &format!("subscription: {subscription}\n"));
        world.memory.set("lists/punting/bans", bans);
        assert_eq!(
            world.post("", &link, &[]).await.status.as_u16(),
            status,
            "{subscription} {bans}"
        );
        assert_eq!(world.memory.text(MEMBERS).contains("jo@"), status == 200);
    }
}

#[tokio::test]
async fn only_open_lists_have_a_public_page() {
    let (world, path) = (World::new(), "/lists/punting");
    for answer in [
        world.get("", path).await,
        world.post("", path, &[("address", "jo@x.example")]).await,
        world.get("", "/nowhere").await,
    ] {
        assert!(answer.status == StatusCode::NOT_FOUND && answer.text.contains("Page not found"));
    }
    world.memory.set(SETTINGS, "subscription: open\ndescription: Punts & poles\n");
    has(&world.get("", path).await.text, &["Punts &amp; poles"]);
    has(
        &world.post("", path, &[("address", "a@x.example, b@x.example")]).await.text,
        &["Enter only one address."],
    );
    has(&world.post("", path, &[("address", "jo@x.example")]).await.text, &["Check your mail"]);
    assert_eq!(*world.memory.reasons.lock().unwrap(), ["asked jo@x.example about punting"]);
    assert_eq!(
        world.memory.text(MEMBERS),
        "carl@x.example\n",
        "not before the address has confirmed"
    );
}
