//! Fills every placeholder and capture, in every place that takes a template, with random values.
//!
//! A session with a random value must end like one with a plain word, except that the value stands where
//! the word did. Otherwise its address must fail, its message be held, or a rewriting rule not apply.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use ppsw_base::SenderKind;
use ppsw_mail::{
    AddrSpec,
    local_part::{quoted, unquoted},
    smtp::{mailbox_fault, reply::Reply},
};
use proptest::{
    prelude::Rng as _,
    test_runner::{RngAlgorithm, TestRng},
};

use super::{Content, Session};
use crate::{
    Configuration, Connection, Edit, Service,
    configuration::simulated::{Permissive, permissive_context},
    files::POLICY,
    language::template::{self, Scope, Template},
    route::{self, MessageContext, RouteResult, Target},
};

/// The values with which a session shows where its slots are.
const WORD: &str = "zqz";
const LABEL: &str = "yqy";

/// Texts that mean something in one of the syntaxes, and the private-use characters that 0.5.0 took
/// for `@` and `,`.
const FRAGMENTS: [&str; 30] = [
    "@far.example",
    ",ben@far.example,",
    " <ben@far.example>",
    ":fail: no",
    ":blackhole:",
    "../",
    "..",
    "/mx",
    "/bin/sh",
    "--config=",
    "-",
    ":2525",
    "]:2525,[",
    " bydns ",
    " strict=no ",
    "5.2.2",
    "451 4.2.2",
    " permit",
    "passwd",
    "other",
    "{domain}",
    "$1",
    "\\",
    "\"",
    "\u{f0040}",
    "\u{f002c}",
    "\u{ff20}",
    "\u{3000}",
    "anna",
    "shop",
];

/// The statements that take a template. `SLOT` stands for a placeholder, and `$1` for a capture.
/// Those with `=` must work for every value, because they put it into a local part or a text.
const IN_ROUTERS: &str = r#"
    = redirect "r" to="a+SLOT@new.example, b@new.example"
    = redirect "r" to="SLOT@new.example"
    = redirect "r" to="Name <\"SLOT\"@new.example>"
    ? redirect "r" to="a@SLOT.new.example, b@new.example"
    ? redirect "r" to="SLOT"
    ? redirect "r" allow-fail=#true to=":fail: SLOT is unknown"
    ? redirect "r" to-lines="lists/SLOT/members"
    ? redirect "r" to="{table:users/SLOT:anna}"
    ? redirect "r" to="a@new.example" has-table="lists/SLOT"
    = bcc "r" to="archive+SLOT@new.example"
    = redirect "r" to="a@new.example" errors-to="owner+SLOT@new.example"
    ? manualroute "r" route="SLOT.apps.example backup.example:26" transport="smtp"
    ? manualroute "r" route="SLOT/mx" transport="smtp"
    ? fail "r" message="SLOT is unknown"
    ? manualroute "r" route="" transport="smtp" no-more=#true cannot-route-message="SLOT is unknown"
    ? accept "r" transport="program"
    ? accept "r" transport="argument"
    ? accept "r" transport="path"
    = accept "r" transport="option"
"#;

const IN_REWRITING: &str = r#"
    = to="test+SLOT@new.example"
    = to="SLOT@new.example"
    ? to="test@SLOT.new.example"
"#;

const IN_RULES: &str = r#"
    ? data { accept redirect="review+SLOT@new.example" }
    ? data { accept redirect="review@SLOT.new.example" }
    ? data { warn { set "v" "SLOT+" }; accept redirect="review+{var:v}@new.example" }
    ? data { deny message="SLOT is unknown" }
    ? data { deny has-lines="lists/SLOT/members"; accept }
    ? data { accept add-header="X-Entry: {table:users/SLOT:anna}" }
    = warn settings="strict=yes mailbox=SLOT last=1"
    = warn { set "v" "SLOT+"; settings "strict=yes mailbox={var:v} last=1" }
    ? deny senders="*" message="SLOT is unknown"
"#;

/// The statements that use the pattern table, with its value. `KEY` stands for each kind of key.
const WITH_CAPTURES: &str = r#"
    = redirect "r" to="{table:patterns/p:{address}}" => $1@new.example, b@new.example
    = redirect "r" to="{search:address:patterns/p:{address}}" => $1@new.example, b@new.example
    = redirect "r" to="{search:address:patterns/p:{sender}}" => $1
    = aliases "r" tables="patterns/p" => $1@new.example b@new.example
    = aliases "r" tables="patterns/p" => $1
    ? aliases "r" tables="patterns/p" => a@$1.new.example
    ? aliases "r" tables="patterns/p" => :fail: $1 is unknown
    ? relocated "r" tables="patterns/p" => $1@new.example
    ? manualroute "r" route="{table:patterns/p:{address}}" transport="smtp" => $1.apps.example
    ? nexthop "r" tables="patterns/p" transport="smtp" => smtp:[$1.apps.example], b.example:26
    ? nexthop "r" sender-relayhosts="patterns/p" transport="smtp" => [$1.apps.example]:26
    ? nexthop "r" sender-transports="patterns/p" transport="smtp" => smtp:[$1.apps.example]
    ? nexthop "r" tables="patterns/p" transport="smtp" => error:$1 is unknown
    = map "patterns/p" flags="T" => test+$1@new.example
    ? check sender-access="patterns/p" => REDIRECT review+$1@new.example
    ? check recipient-access="patterns/p" => BCC archive+$1@new.example
    ? check sender-access="patterns/p" => REJECT $1 is unknown
    ? check sender-access="patterns/p" => class_$1, reject
    ? data { check header-checks="patterns/p"; accept } => REDIRECT review+$1@new.example
    ? data { check header-checks="patterns/p"; accept } => BCC archive@$1.new.example
"#;

const PIPES: &str = r#"
    pipe "program" command="/opt/queues/SLOT last"
    pipe "argument" command="/opt/ticket SLOT last"
    pipe "path" command="/opt/append /var/mail/SLOT/new last"
    pipe "option" command="/opt/ticket --queue=SLOT -- SLOT last"
"#;

/// One place with one placeholder or capture.
struct Case {
    text: String,
    configuration: Arc<Configuration>,
    /// The local part of the envelope, in which `V` stands for the value.
    layout: &'static str,
    always_fits: bool,
}

fn lines(text: &str) -> impl Iterator<Item = (bool, &str)> {
    text.trim().lines().map(|line| (line.trim().starts_with('='), &line.trim()[2..]))
}

fn case(statement: &str, slot: &str, pattern: &str, layout: &'static str, fits: bool) -> Case {
    let statement = statement.replace("SLOT", slot);
    let kind = statement.split(' ').next().unwrap();
    let only = |kinds: &[&str]| if kinds.contains(&kind) { &*statement } else { "" };
    let rewrite = match only(&["map", "address"]) {
        "" => String::new(),
        rule => format!("rewrite {{ {rule} }}"),
    };
    let rule = only(&["warn", "deny", "check"]);
    let data = match only(&["data"]) {
        "" if rule.contains("settings") => {
            r#"data { accept add-header="X-Set: {setting:strict}|{setting:last}|{setting:mailbox}" }"#
        }
        data => data,
    };
    let mut router = String::new();
    if rewrite.is_empty() && rule.is_empty() && data.is_empty() {
        let has_affixes = layout.contains("=p=");
        let affixes = r#"local-part-prefix="*=p=" local-part-suffix="=s=*""#;
        router = format!(
            "{statement} domains=\"*.old.example\" {}",
            if has_affixes { affixes } else { "" }
        );
    }
    let pipes = PIPES.replace("SLOT", if statement.starts_with("accept") { slot } else { "x" });
    let policy = format!(
        "qualify_domain \"new.example\"\npersonality \"mx\" name=\"mx.new.example\"\n{rewrite}\n\
         acl \"mx\" {{\nrcpt {{\n{rule}\naccept\n}}\n{data}\n}}\nacl \"class_{WORD}\" {{ deny }}\n\
         routers {{\n{router}\nmanualroute \"m\" route=\"store.example\" transport=\"smtp\"\n}}\n\
         transports {{\nsmtp \"smtp\"\n{pipes}\n}}"
    );
    let files = [
        (POLICY, policy.as_str()),
        ("patterns/p", pattern),
        ("users/passwd", "anna secret\n"),
        ("lists/staff/members", "secret@new.example\n"),
    ];
    let files = BTreeMap::from(files.map(|(name, text)| (name.to_owned(), text.into())));
    let configuration =
        Configuration::from_files(&files).unwrap_or_else(|errors| panic!("{policy}\n{errors:?}"));
    Case { text: format!("{statement} {pattern}"), configuration, layout, always_fits: fits }
}

fn placeholders(scope: Scope) -> Vec<String> {
    let all = template::placeholders().map(|name| format!("{{{name}}}"));
    all.filter(|text| Template::parse(text, scope).is_ok()).collect()
}

fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for slot in placeholders(Scope::Router) {
        let layout = if slot.contains("fix") { "V=p=m=s=V" } else { "V" };
        cases.extend(lines(IN_ROUTERS).map(|(fits, text)| case(text, &slot, "", layout, fits)));
    }
    for slot in placeholders(Scope::Rule) {
        cases.extend(lines(IN_RULES).map(|(fits, text)| case(text, &slot, "", "V", fits)));
    }
    for (fits, to) in lines(IN_REWRITING) {
        for (pattern, slot, layout) in [
            ("*@*.old.example", "{local_part}", "V"),
            ("*@*.old.example", "{1}", "V"),
            ("*@*.old.example", "{2}", "V"),
            ("x*y@*.old.example", "{1}", "xVy"),
            ("^(.*)@[^@]*[.]old[.]example$", "{1}", "V"),
            ("^\\\"?x(.*)y\\\"?@[^@]*[.]old[.]example$", "{1}", "xVy"),
        ] {
            let rule = format!("address \"{pattern}\" {to} flags=\"T\"");
            cases.push(case(&rule, slot, "", layout, fits));
        }
    }
    for (fits, text) in lines(WITH_CAPTURES) {
        let (statement, value) = text.split_once(" => ").unwrap();
        for (expression, layout) in
            [(r"^(.*)@[^@]*\.old\.", "V"), (r#"^"?x(.*)y"?@[^@]*\.old\."#, "xVy")]
        {
            let is_header = statement.contains("header-checks");
            let expression = if is_header { "^X-Value: x(.*)y$" } else { expression };
            cases.push(case(statement, "", &format!("/{expression}/ {value}\n"), layout, fits));
        }
    }
    cases
}

/// A thing that a session has led to.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Seen {
    /// The meaning of the local part, and the domain.
    Address(String, String),
    Host(String, u16),
    Program(String),
    Argument(String),
    Field(String),
    /// The codes of a refusal, and whether they say that a value does not fit.
    Refusal(String),
    Misfit,
}

impl Seen {
    fn address(text: &str) -> Self {
        let (local, domain) = AddrSpec::new(text).parts_or("");
        // An invalid address cannot equal any expectation.
        let mark = mailbox_fault(text).unwrap_or_default();
        Self::Address(
            unquoted(local).into_owned() + &mark,
            ppsw_mail::canonical(domain).into_owned(),
        )
    }

    fn refusal(reply: &Reply) -> Self {
        let codes = reply.codes();
        // An ACL whose name a value has completed does not exist.
        if codes.ends_with("5.1.3") || codes.ends_with("4.3.5") {
            Self::Misfit
        } else {
            Self::Refusal(codes)
        }
    }

    /// Returns what is expected if the values take the place of the plain words.
    fn with(&self, value: &str, label: &str) -> Self {
        let filled = |text: &str| text.replace(LABEL, label).replace(WORD, value);
        match self {
            Self::Address(local, domain) => {
                Self::Address(filled(local), ppsw_mail::canonical(&filled(domain)).into_owned())
            }
            Self::Host(name, port) => {
                Self::Host(ppsw_mail::canonical(&filled(name)).into_owned(), *port)
            }
            Self::Program(path) => Self::Program(filled(path)),
            Self::Argument(text) => Self::Argument(filled(text)),
            Self::Field(text) => Self::Field(filled(text)),
            Self::Refusal(_) | Self::Misfit => self.clone(),
        }
    }

    /// Returns a form in which the quoting of an address within a text makes no difference.
    fn comparable(&self) -> Self {
        let bare = |text: &str| text.replace(['"', '\\'], "");
        match self {
            // A whole address in a local part is written with its own quotes or without.
            Self::Address(local, domain) if local.contains(".old.example") => {
                Self::Address(bare(local), domain.clone())
            }
            Self::Program(path) => Self::Program(bare(path)),
            Self::Argument(text) => Self::Argument(bare(text)),
            Self::Field(text) => Self::Field(bare(text).trim_end().to_owned()),
            other => other.clone(),
        }
    }

    /// Whether this stays within its slot, where `plain` is what the plain word has led to.
    fn is_contained(&self, plain: &Self) -> bool {
        match (self, plain) {
            (Self::Program(path), Self::Program(plain)) => {
                stays_below(path) && path.split('/').count() == plain.split('/').count()
            }
            (Self::Argument(path), Self::Argument(plain)) if plain.starts_with('/') => {
                stays_below(path)
            }
            _ => true,
        }
    }
}

fn stays_below(path: &str) -> bool {
    !path.split('/').any(|name| name == "..")
}

fn seen_in(target: &Target) -> Vec<Seen> {
    let to = match &target.result {
        RouteResult::Deliver(to) => to,
        _ if target.status.is_some_and(|it| it.to_string() == "5.1.3") => {
            return vec![Seen::Misfit];
        }
        other => {
            let kind = if matches!(other, RouteResult::Fail(_)) { "fails" } else { "waits" };
            return vec![Seen::Refusal(format!("{kind} {:?}", target.status))];
        }
    };
    let mut seen = vec![Seen::address(&target.address)];
    seen.extend(target.errors_to.as_deref().map(Seen::address));
    for host in &to.hosts {
        seen.push(Seen::Host(
            host.demands.gateway.as_ref().unwrap_or(&host.name).clone(),
            host.port,
        ));
    }
    if let Some((path, arguments)) = to.program.as_ref().and_then(|it| it.words.split_first()) {
        seen.push(Seen::Program(path.clone()));
        let options = arguments.iter().take_while(|word| *word != "--");
        seen.push(Seen::Field(options.filter(|word| word.starts_with('-')).count().to_string()));
        seen.extend(arguments.iter().cloned().map(Seen::Argument));
    }
    seen
}

fn address_with(case: &Case, value: &str, label: &str) -> String {
    format!("{}@{label}.old.example", quoted(&case.layout.replace('V', value)))
}

/// Runs a session that has the value in every text that a client can choose.
async fn session(case: &Case, value: &str, label: &str) -> Vec<Seen> {
    let address = address_with(case, value, label);
    let client = SocketAddr::from(([10, 0, 0, 1], 40_000));
    let mut connection =
        Connection::new(client, SocketAddr::from(([10, 0, 0, 2], 25)), Service::Smtp);
    connection.helo = Some(value.to_owned());
    connection.is_esmtp = true;
    connection.client_name = Some(format!("{label}.client.example"));
    connection.authenticated = Some(quoted(value).into_owned());
    let context = permissive_context(client.ip());
    let mut session = Session::new(&case.configuration, &context, connection);
    for line in [format!("MAIL FROM:<{address}> SMTPUTF8"), format!("RCPT TO:<{address}>")] {
        let (reply, _) = session.command(&line).await;
        if reply.code() != 250 {
            return vec![Seen::refusal(&reply)];
        }
    }
    let header = format!("From: <{address}>\r\nX-Value: x{value}y\r\n\r\n");
    let content = Content { bytes: header.into_bytes(), ..Content::default() };
    let (mail, parts) = match session.finish(&content, 100).await {
        Ok(decided) => decided,
        Err(reply) => return vec![Seen::refusal(&reply)],
    };
    let mut seen = Vec::new();
    for edit in parts.iter().flat_map(|part| &part.fate).flat_map(|accepted| &accepted.edits) {
        match edit {
            Edit::Redirect(address) => seen.push(Seen::address(address)),
            Edit::AddRecipient(added) => seen.push(Seen::address(&added.address)),
            Edit::AddField { value, .. } => seen.push(Seen::Field(value.clone())),
            Edit::Hold { .. } => seen.push(Seen::Misfit),
            _ => {}
        }
    }
    let kind = Some(SenderKind::User);
    let context = MessageContext { sender: &address, kind, ..MessageContext::default() };
    let recipient = &mail.recipients[0].address;
    let targets = route::route(case.configuration.routes(), &Permissive, &context, recipient).await;
    seen.extend(targets.iter().flat_map(seen_in));
    seen
}

fn below(rng: &mut TestRng, count: usize) -> usize {
    rng.next_u32() as usize % count
}

/// Returns a text that a local part can mean. Routers ignore case, so it has no upper-case ASCII.
fn random_value(rng: &mut TestRng) -> String {
    let mut value = String::new();
    for _ in 0..=below(rng, 3) {
        let code = match below(rng, 4) {
            0 => below(rng, 0x11_0000),
            1 => 0x20 + below(rng, 0x5f),
            _ => {
                value += FRAGMENTS[below(rng, FRAGMENTS.len())];
                continue;
            }
        };
        let c = char::from_u32(u32::try_from(code).unwrap()).filter(|c| !c.is_control());
        value.push(c.unwrap_or('é').to_ascii_lowercase());
    }
    value
}

/// Describes how a value has left its slot. Also tells whether the value was used.
async fn fault(case: &Case, plain: &[Seen], value: &str, label: &str) -> (Option<String>, bool) {
    let seen = session(case, value, label).await;
    if seen.contains(&Seen::Misfit) && (!case.always_fits || plain.contains(&Seen::Misfit)) {
        return (None, false);
    }
    let is_rewriting = case.text.trim().starts_with("address ");
    let is_unchanged = seen.first() == Some(&Seen::address(&address_with(case, value, label)));
    if is_rewriting && is_unchanged && !case.always_fits {
        return (None, false);
    }
    let expected: Vec<Seen> = plain.iter().map(|it| it.with(value, label).comparable()).collect();
    let is_same = seen.iter().map(Seen::comparable).eq(expected.iter().cloned());
    let is_contained = seen.iter().zip(plain).all(|(seen, plain)| seen.is_contained(plain));
    let fault =
        format!("{}\n  with {value:?} gives {seen:?}\n  not {expected:?}", case.text.trim());
    ((!is_same || !is_contained).then_some(fault), true)
}

#[tokio::test]
#[ignore = "slow"]
async fn value_fills_one_slot_and_changes_nothing_else() {
    let rounds = std::env::var("PPSW_VALUES").map_or(20, |count| count.parse().unwrap());
    let seed = std::env::var("PPSW_SEED").map(|seed| seed.parse::<u64>().unwrap());
    let bytes = seed.map_or([88; 8], u64::to_le_bytes);
    let mut rng = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes.repeat(4));
    let specials = (' '..='~').filter(|c| !c.is_ascii_alphanumeric()).map(|c| format!("a{c}b"));
    let always: Vec<String> = specials.chain(FRAGMENTS.map(str::to_owned)).collect();
    let mut faults = Vec::new();
    let mut used = 0;
    let mut tried = 0;
    for case in cases() {
        let plain = session(&case, WORD, LABEL).await;
        let mut values = always.clone();
        // A placeholder that the client does not choose needs only a few sessions.
        if plain == session(&case, "other", LABEL).await && !case.text.contains("unknown") {
            values.truncate(3);
        }
        values.extend((0..rounds).map(|_| random_value(&mut rng)));
        for value in values {
            let label = ["shop", "-x", "a_b.c"][below(&mut rng, 3)];
            let (fault, is_used) = fault(&case, &plain, &value, label).await;
            tried += 1;
            used += usize::from(is_used);
            if let Some(fault) = fault {
                faults.push(fault);
                break;
            }
        }
    }
    assert!(faults.is_empty(), "{} places have faults:\n{}", faults.len(), faults.join("\n"));
    assert!(used > tried / 2, "only {used} of {tried} values were used");
}
