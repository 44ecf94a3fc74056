use std::{net::SocketAddr, path::Path, time::Duration};

use super::*;
use crate::Role;
use crate::{
    acl::{condition, connection::Service, decision::Verdict, rule},
    example,
    language::{options, template},
    retry, rewrite,
};

fn errors(policy: &str, tables: &[(&str, &str)]) -> Vec<String> {
    let mut files: BTreeMap<String, Vec<u8>> =
        tables.iter().map(|(name, text)| ((*name).to_owned(), text.as_bytes().to_vec())).collect();
    files.insert(POLICY.to_owned(), policy.as_bytes().to_vec());
    let Err(errors) = Configuration::from_files(&files) else { return Vec::new() };
    let text = |report: &miette::Report| {
        let help = report.help().map_or_else(String::new, |help| format!(" ({help})"));
        format!("{report}{help}")
    };
    errors.iter().map(text).collect()
}

#[test]
fn all_errors_are_reported_with_position_and_suggestion() {
    let policy = r#"domains "local" { tabel "t"; table "u"; list "loacl" }
qualify_domian "x"
acl "mx" {
    rctp { accept }
    rcpt {
        acept
        deny domans="+local"
        deny domains="+lcoal" message="{helo_name}"
        require verify="sendr"
        deny acl="chek"
        warn { set "x" }
        deny delay="fast"
    }
}
acl "check" { accept acl="check" }
routers {
    redirct "r" to="x"
    manualroute "m" route="{table:nothing:{domain}}" transport="smpt"
    accept "a"
}
transports { smtp "smtp" prot=25 }
"#;
    let found = errors(policy, &[("tables/t", "")]);
    for expected in [
        r#"policy.kdl:1:19: unknown kind of list item "tabel" (did you mean "table"?)"#,
        r#"policy.kdl:1:36: unknown table "u""#,
        r#"unknown list of domains "loacl" (did you mean "local"?)"#,
        r#"policy.kdl:2:1: unknown statement "qualify_domian" (did you mean "qualify_domain"?)"#,
        r#"policy.kdl:4:5: unknown stage "rctp""#,
        r#"policy.kdl:6:9: unknown verb "acept" (did you mean "accept"?)"#,
        r#"policy.kdl:7:14: unknown condition or modifier "domans" (did you mean "domains"?)"#,
        r#"policy.kdl:8:14: unknown list of domains "lcoal" (did you mean "local"?)"#,
        r#"policy.kdl:8:31: unknown placeholder "helo_name""#,
        r#"policy.kdl:9:17: unknown verification "sendr" (did you mean "sender"?)"#,
        r#"policy.kdl:10:14: unknown acl "chek" (did you mean "check"?)"#,
        r#"policy.kdl:11:16: expected a line: set "NAME" "VALUE""#,
        r#"policy.kdl:12:14: expected a time like "5s" or "1m""#,
        r#"policy.kdl:15:5: this acl calls itself"#,
        r#"policy.kdl:17:5: unknown kind of router "redirct" (did you mean "redirect"?)"#,
        r#"policy.kdl:18:21: unknown table "nothing""#,
        r#"policy.kdl:18:54: unknown transport "smpt" (did you mean "smtp"?)"#,
        r#"policy.kdl:19:5: accept needs verify-only, or a transport that has hosts"#,
        r#"policy.kdl:21:26: unknown option "prot" (did you mean "port"?)"#,
    ] {
        assert!(
            found.iter().any(|error| error.contains(expected)),
            "{expected}\nis not in\n{}",
            found.join("\n")
        );
    }
}

#[test]
fn syntax_errors_have_a_position() {
    let found = errors("acl \"mx\" {\n  rcpt {\n    accept\n", &[]);
    assert!(found.iter().all(|error| error.starts_with("policy.kdl:")), "{found:?}");
    assert!(!found.is_empty());
}

#[test]
fn conditions_are_refused_in_stages_without_their_address() {
    let found = errors(
        r#"acl "mx" { connect { deny domains="x"; deny senders="x" }
            rcpt { accept; deny endpass=#true; deny hosts="x" hosts="y" } }"#,
        &[],
    );
    for expected in [
        "\"domains\" needs a recipient",
        "\"senders\" needs a sender",
        "endpass is valid only with accept",
        "\"hosts\" is given twice",
    ] {
        assert!(found.iter().any(|error| error.contains(expected)), "{expected}: {found:?}");
    }
}

#[test]
fn unreachable_rules_are_refused() {
    let found = errors(
        r#"acl "mx" { rcpt {
    deny domains="x"
    accept log="all"
    deny hosts="y"
    deny
} }
acl "a" { deny; accept }
acl "b" { require; warn; accept senders="" endpass=#true; deny }"#,
        &[],
    );
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found[0].starts_with("policy.kdl:4:5: this rule is unreachable"), "{found:?}");
    assert!(found[1].starts_with("policy.kdl:7:17: this rule is unreachable"), "{found:?}");
}

/// Runs these rules for a recipient from an outside client.
async fn asked(rules: &str, eval_context: &EvaluationContext) -> Decision {
    asked_from("s@x.example", rules, eval_context).await
}

async fn asked_from(sender: &str, rules: &str, eval_context: &EvaluationContext) -> Decision {
    let policy = format!("acl \"local\" {{ rcpt {{ {rules} }} }}");
    let files = BTreeMap::from([(POLICY.to_owned(), policy.into_bytes())]);
    let configuration = Configuration::from_files(&files).unwrap();
    let (client, server) = ("192.0.2.9:4000".parse(), "127.0.0.1:25".parse());
    let mut connection = Connection::new(client.unwrap(), server.unwrap(), Service::Smtp);
    let transaction = Transaction {
        sender: sender.to_owned(),
        recipient: Some("r@y.example".to_owned()),
        ..Transaction::default()
    };
    configuration.check(Stage::Rcpt, &mut connection, &transaction, eval_context).await
}

#[tokio::test]
async fn final_negation_in_an_address_list_excludes_the_null_sender() {
    let eval_context = example::eval_context(0);
    for (sender, expected) in [("", "accept"), ("s@x.example", "deny")] {
        let decision = asked_from(sender, r#"deny senders="!"; accept"#, &eval_context).await;
        assert_eq!(decision.verdict.name(), expected, "<{sender}>");
    }
}

#[tokio::test]
async fn rates_are_counted_by_key_and_survive_a_new_policy() {
    let eval_context = example::eval_context(0);
    let over = |decision: Decision| match decision.verdict {
        Verdict::Accept => false,
        Verdict::Defer(text) => text == "More than 2 in 3600 s",
        other => panic!("{other:?}"),
    };
    let by_sender = "defer rate-over=\"2/1h\" per=\"{sender}\"; accept";
    for expected in [false, false, true] {
        assert_eq!(over(asked(by_sender, &eval_context).await), expected);
    }
    // The same rate with another key, then the first key in a later policy.
    let by_client = "defer rate-over=\"2/1h\"; accept";
    assert!(!over(asked(by_client, &eval_context).await));
    let later = "warn log=\"new\"; defer rate-over=\"2/1h\" per=\"{sender}\"; accept";
    assert!(over(asked(later, &eval_context).await));
    for bad in ["rate-over=\"0/1h\"", "rate-over=\"5\"", "rate-over=\"1/1h\" pre=\"x\""] {
        assert!(!errors(&format!("acl \"a\" {{ deny {bad} }}"), &[]).is_empty(), "{bad}");
    }
}

#[tokio::test]
async fn rules_may_refuse_under_high_load() {
    let eval_context = example::eval_context(0);
    for (load, verdict) in [("7.4", true), ("7.5", false), ("8", false)] {
        let decision = asked(&format!("deny load-over={load}; accept"), &eval_context).await;
        assert_eq!(decision.verdict != Verdict::Accept, verdict, "{load}");
    }
}

fn personality_at(configuration: &Configuration, server: IpAddr) -> crate::Personality {
    let client = SocketAddr::from(([9, 9, 9, 9], 4_000));
    configuration.personality_of(Connection::new(client, (server, 25).into(), Service::Smtp).ends())
}

/// The words of the policy language that docs/reference/policy.md describes.
fn policy_words() -> impl Iterator<Item = &'static str> {
    let stages = crate::acl::decision::STAGES.map(|(word, _)| word);
    let words = rule::words().chain(rule::verbs()).chain(stages).chain(options::NAMES);
    let words = words.chain(crate::acl::callout::callout_words()).chain(condition::verify_words());
    words.chain(rewrite::WORDS).chain(template::placeholders())
}

/// The words of the policy language that docs/reference/routing.md describes.
fn routing_words() -> impl Iterator<Item = &'static str> {
    crate::route::compile::words().chain(retry::rules::WORDS)
}

/// Every keyword needs an entry in the reference. Stages, placeholders and the words within values
/// are described in tables, so a mention is enough for them.
#[test]
fn reference_has_every_word() {
    let policy = include_str!("../../../../../docs/reference/policy.md");
    let routing = include_str!("../../../../../docs/reference/routing.md");
    let filters = include_str!("../../../../../docs/reference/filters.md");
    let access = include_str!("../../../../../docs/reference/access.md");
    let changes = include_str!("../../../../../docs/reference/changes.md");
    let of_rules = rule::words().chain(rule::verbs()).chain(rule::CONTROLS);
    let entries = (of_rules.map(|word| (policy, word, "Stages")))
        .chain(options::NAMES.into_iter().chain(rewrite::WORDS).map(|w| (policy, w, "Applies to")))
        .chain(crate::language::server::STATEMENTS.map(|word| (policy, word, "Applies to")))
        .chain(crate::acl::access::source::WORDS.map(|word| (access, word, "Stages")))
        .chain(crate::route::compile::changes::WORDS.map(|word| (changes, word, "Applies to")))
        .chain(crate::language::texts::STATEMENTS.map(|word| (changes, word, "Applies to")))
        .chain(routing_words().map(|word| (routing, word, "Applies to")))
        .chain(crate::acl::filter::words().map(|word| (filters, word, "Applies to")));
    let faults: Vec<String> = entries
        .filter_map(|(page, word, place)| Some(format!("{word}: {}", lack(page, word, place)?)))
        .collect();
    assert!(faults.is_empty(), "entries in docs/reference lack these parts: {faults:#?}");
    assert_eq!(lack(policy, "rcpt", "Stages"), Some("a heading with its own anchor"));

    let missing: Vec<&str> = policy_words().filter(|word| !is_word_in(policy, word)).collect();
    assert!(missing.is_empty(), "docs/reference/policy.md lacks {missing:?}");
    for (name, _) in crate::acl::access::restriction::RESTRICTIONS {
        assert!(is_word_in(access, name), "docs/reference/access.md lacks {name}");
    }
    for flag in rewrite::flag_letters() {
        assert!(policy.contains(&format!("`{flag}`")), "docs/reference/policy.md lacks `{flag}`");
    }
    assert!(!is_word_in(policy, "no-such-word"));
}

/// Returns the first part that the entry of a keyword lacks. `place` is the label of the line that
/// says where the keyword can be used.
fn lack(page: &str, word: &str, place: &'static str) -> Option<&'static str> {
    // Of two headings with the same text, only the first gets the plain anchor.
    let is_named = |section: &&str| {
        let heading = section.lines().next().unwrap_or_default();
        heading.trim_matches(['#', ' ', '`']).eq_ignore_ascii_case(word)
    };
    let entry = page.split("\n#").find(is_named);
    let Some(entry) = entry.filter(|entry| entry.starts_with(&format!("## `{word}`\n"))) else {
        return Some("a heading with its own anchor");
    };
    let has_line = |label: &&str| entry.contains(&format!("* **{label}:** "));
    let has_example = entry.split("```kdl").skip(1).any(|example| example.contains(word));
    // Only an optional setting has a default, unlike a part of a rule or a member of a block.
    let exceptions = ["**Stages:**", "**Applies to:** the block", "(required"];
    let is_optional_setting = !exceptions.iter().any(|text| entry.contains(text));
    let mut labels = [place, "Value"].into_iter().chain(is_optional_setting.then_some("Default"));
    let line = labels.find(|label| !has_line(label));
    line.or_else(|| (!has_example).then_some("an example that uses it"))
}

/// Policies of released versions must work, so no word may disappear.
#[test]
fn words_of_released_versions_stay() {
    let now: Vec<&str> = policy_words().chain(routing_words()).collect();
    // Each file has what its version has added.
    let released = concat!(
        include_str!("released/14aef74.txt"),
        include_str!("released/c164cd4.txt"),
        include_str!("released/1d28998.txt"),
        include_str!("released/1e653c0c.txt"),
        include_str!("released/4775ba52.txt"),
        include_str!("released/5cde8d76.txt")
    );
    let released: Vec<&str> = released.split_whitespace().collect();
    let gone: Vec<_> = released.iter().filter(|word| !now.contains(word)).collect();
    assert!(
        released.len() > 100 && gone.is_empty(),
        "policies of released versions may use {gone:?}"
    );
}

/// Whether a word appears in code quotes, alone or with others.
fn is_word_in(text: &str, word: &str) -> bool {
    let quoted = text.split('`').skip(1).step_by(2);
    let ends = |c: char| !(c.is_ascii_alphanumeric() || c == '-' || c == '_');
    quoted.into_iter().any(|code| code.split(ends).any(|part| part == word))
}

#[test]
fn fields_that_would_break_signatures_are_refused() {
    for name in ["received", "DKIM-Signature", "a;b", "X-A:"] {
        let found = errors(&format!("dkim_sign_headers \"X-Good {name}\""), &[]);
        assert!(found.len() == 1 && found[0].contains("no later server changes"), "{found:?}");
    }
}

#[test]
fn recursive_lists_are_refused() {
    let found = errors(r#"domains "a" { list "b" }; domains "b" { list "a" }"#, &[]);
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found[0].contains("policy.kdl:1:9: this list names itself"));
}

#[test]
fn addrparams_is_checked() {
    let found = errors(
        "",
        &[(
            "tables/addrparams",
            "192.0.2.1 name=a acl=mx\n192.0.2.2 acl=local\n192.0.2.3 nmae=a\nx name=a acl=local\n\
             192.0.2.4 name=a acl=local msgsizelim=big\n",
        )],
    );
    for expected in [
        "tables/addrparams:2: a server address needs name=",
        "tables/addrparams:3: unknown parameter \"nmae\"",
        "tables/addrparams:4: \"x\" is not an IP address",
        "tables/addrparams:5: msgsizelim=big",
    ] {
        assert!(found.iter().any(|error| error.contains(expected)), "{expected}: {found:?}");
    }
    let found = errors("", &[("tables/addrparams", "192.0.2.1 name=a acl=mx\n")]);
    assert!(found[0].contains("192.0.2.1 has acl=mx"), "{found:?}");
}

#[test]
fn empty_policy_relays_only_for_this_host() {
    let files = BTreeMap::from([(POLICY.to_owned(), Vec::new())]);
    let configuration = Configuration::from_files(&files).unwrap();
    let personality = personality_at(&configuration, "192.0.2.1".parse().unwrap());
    assert_eq!((personality.name.as_str(), personality.acl.as_str()), ("localhost", "local"));
    assert_eq!(personality.size_limit, 104_857_600);
}

#[test]
fn example_policy_loads() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/cambridge");
    let configuration = example::load(&dir).unwrap_or_else(|errors| panic!("{errors:?}"));
    let personality = |address: &str| personality_at(&configuration, address.parse().unwrap());
    let mx = personality("131.111.8.140");
    assert_eq!(
        (mx.name.as_str(), mx.acl.as_str(), mx.size_limit),
        ("mx.cam.ac.uk", "mx", 100 << 20)
    );
    assert_eq!(mx.role, Role::Mx);
    let submit = personality("::ffff:131.111.8.156");
    assert_eq!(submit.size_limit, 25 << 20);
    assert_eq!(submit.role, Role::Submission);
    assert_eq!(submit.domain.as_deref(), Some("hermes.cam.ac.uk"));
    assert_eq!(personality("131.111.8.51").acl, "local");
    assert_eq!(
        configuration.definitions.personalities.parameter("131.111.8.51".parse().unwrap(), "mua"),
        Some("yes")
    );
    assert_eq!(configuration.options().errors_reply_to.as_deref(), Some("postmaster@cam.ac.uk"));
    assert!(configuration.is_reserve_host("131.111.1.1".parse().unwrap()));
}

/// Answers each query after 10 seconds. The last digits of a list's name are those of its answer.
struct Slow;

#[async_trait::async_trait]
impl Dns for Slow {
    async fn mx(&self, _: &str) -> Result<Vec<crate::dns::Mx>, crate::dns::DnsError> {
        Err(crate::dns::DnsError::NoName)
    }
    async fn addresses(&self, name: &str) -> Result<Vec<IpAddr>, crate::dns::DnsError> {
        tokio::time::sleep(Duration::from_secs(10)).await;
        let last = name.rsplit('.').next().and_then(|word| word.strip_prefix('l'));
        let answer = last.and_then(|number| format!("127.0.0.{number}").parse().ok());
        answer.map(|answer| vec![answer]).ok_or(crate::dns::DnsError::NoName)
    }
    async fn names(&self, _: IpAddr) -> Result<Vec<String>, crate::dns::DnsError> {
        Err(crate::dns::DnsError::NoName)
    }
    async fn texts(&self, name: &str) -> Result<Vec<String>, crate::dns::DnsError> {
        Ok(vec![format!("text of {name}")])
    }
}

#[tokio::test(start_paused = true)]
async fn dns_lists_are_queried_in_parallel_and_filtered() {
    let eval_context = EvaluationContext { dns: Arc::new(Slow), ..example::eval_context(0) };
    for (lists, listed) in [
        ("none x.l4", "x.l4"),
        ("none1 none2 none3 none4 none5 none6", ""),
        ("x.l4=127.0.0.2,127.0.0.3 y.l3=127.0.0.2,127.0.0.3", "y.l3"),
        ("x.l4!=127.0.0.4 y.l4!=127.0.0.3", "y.l4"),
        ("x.l4&0.0.0.1 y.l5&0.0.0.2,0.0.0.1", "y.l5"),
        ("x.l4&0.0.0.5 y.l7&0.0.0.5/{sender_domain}", "y.l7"),
        ("l.l999", ""),
    ] {
        let begun = tokio::time::Instant::now();
        let rules = format!("deny dnslists=\"{lists}\" message=\"{{dnslist}} {{text}}\"; accept");
        let decision = asked(&rules, &eval_context).await;
        let said = match &decision.verdict {
            Verdict::Deny(text) => text.split(' ').next().unwrap().to_owned(),
            _ => String::new(),
        };
        assert_eq!(said, listed, "{lists}");
        assert_eq!(begun.elapsed().as_secs(), 10, "{lists}");
    }
    let by_name =
        asked("deny dnslists=\"x.l4/{sender_domain}\" message=\"{text}\"", &eval_context).await;
    assert_eq!(by_name.verdict, Verdict::Deny("text of x.example.x.l4".to_owned()));
    for bad in ["x=", "x=1.2.3", "x!1.2.3.4", "x&"] {
        assert!(
            !errors(&format!("acl \"a\" {{ deny dnslists=\"{bad}\" }}"), &[]).is_empty(),
            "{bad}"
        );
    }
}

#[tokio::test]
async fn queue_length_is_read_once_per_session() {
    let files = BTreeMap::from([(
        POLICY.to_owned(),
        br#"acl "local" { rcpt { defer queue-over=300; accept } }"#.to_vec(),
    )]);
    let configuration = Configuration::from_files(&files).unwrap();
    let (client, server) = ("192.0.2.9:4000".parse().unwrap(), "127.0.0.1:25".parse().unwrap());
    for (first, then, accepted) in [(300, 301, true), (301, 0, false)] {
        let mut connection = Connection::new(client, server, Service::Smtp);
        for waiting in [first, then] {
            let eval_context = example::eval_context(waiting);
            let transaction =
                Transaction { recipient: Some("a@x".to_owned()), ..Transaction::default() };
            let decision = configuration
                .check(Stage::Rcpt, &mut connection, &transaction, &eval_context)
                .await;
            assert_eq!(decision.verdict == Verdict::Accept, accepted, "{waiting}");
        }
    }
}

#[test]
fn code_must_match_its_verb() {
    let found = errors(
        r#"acl "a" {
    deny code="450 4.7.1" hosts="x"
    defer code=550 hosts="x"
    accept code=550 hosts="x"
    require code="550 4.1.1" hosts="x"
    deny code="no" hosts="x"
    drop code="5.7.1" code=550 hosts="x"
    deny code="550 5.1.1" hosts="x"
}"#,
        &[],
    );
    for expected in [
        "policy.kdl:2:10: codes of deny begin with 5, unlike \"450 4.7.1\"",
        "policy.kdl:3:11: codes of defer begin with 4, unlike \"550\"",
        "policy.kdl:4:12: this rule refuses nothing, so it has no code",
        "policy.kdl:5:13: expected a code like",
        "policy.kdl:6:10: expected a code like",
        "policy.kdl:7:23: \"code\" is given twice",
    ] {
        assert!(found.iter().any(|error| error.contains(expected)), "{expected}: {found:#?}");
    }
    assert_eq!(found.len(), 6, "{found:#?}");
}

/// The policy loads: the server sends such a code as part of the text.
#[tokio::test]
async fn wrong_code_in_a_message_is_only_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let policy = r#"acl "a" {
    deny message="450 4.7.1 Greylisted" hosts="x"
    defer message="550 messages an hour are too many" hosts="x"
    accept message="220 4.0.0" hosts="x"
}"#;
    ppsw_sys::files::write(&dir.path().join(POLICY), policy.as_bytes()).unwrap();
    assert!(example::load(dir.path()).is_ok());
    let problems = Configuration::problems_of(&example::load(dir.path())).await;
    let told: Vec<_> = problems.iter().map(|problem| (problem.line, &*problem.what)).collect();
    let what = "codes of deny begin with 5, unlike \"450 4.7.1 Greylisted\"";
    assert_eq!(told, [(Some(2), what)]);
}

fn with_tables(policy: &str, tables: &[(&str, &str)]) -> Result<Arc<Configuration>, String> {
    let files = tables.iter().copied().chain([(POLICY, policy)]);
    let files = files.map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec())).collect();
    Configuration::from_files(&files).map_err(|errors| format!("{errors:?}"))
}

#[test]
fn role_replaces_the_meaning_of_names() {
    let policy = r#"acl "people" { rcpt { deny } }; acl "submit" { rcpt { deny } }"#;
    let addresses = "192.0.2.1 name=a.example acl=people role=submission\n\
                     192.0.2.2 name=b.example acl=submit role=mx\n";
    let configuration = with_tables(policy, &[("tables/addrparams", addresses)]).unwrap();
    let at = |last| personality_at(&configuration, IpAddr::from([192, 0, 2, last]));
    assert_eq!([1, 2, 3].map(|last| at(last).label()), ["submit", "mx", "local"]);
    assert!(at(1).takes_bare_addresses(false) && !at(2).takes_bare_addresses(false));
    assert!(configuration.submission_names().iter().eq(["a.example"]));
    let wrong = with_tables(policy, &[("tables/addrparams", &addresses.replace("=mx", "=relay"))]);
    assert!(wrong.unwrap_err().contains("role=relay: expected mx, smarthost"));
}

#[test]
fn own_domains_for_retries_default_to_the_released_tables() {
    let tables = [("tables/domainlist", "a.example\n"), ("tables/relay_domains", "*.b.example\n")];
    let ours = |policy: &str| {
        let configuration = with_tables(policy, &tables).unwrap();
        ["A.example", "x.b.example", "c.example"].map(|domain| configuration.retries_longer(domain))
    };
    assert_eq!(ours(""), [true, true, false]);
    assert_eq!(ours(r#"retry_own_domains "c.example""#), [false, false, true]);
}

#[test]
fn error_in_a_lists_router_is_reported_once_at_its_line() {
    let found = errors("\n\nrouters {\n    lists \"l\" domains=\"+nosuch\"\n}", &[]);
    assert!(matches!(&found[..], [only] if only.contains("policy.kdl:4:")), "{found:?}");
}

#[test]
fn milters_join_the_session_unless_rules_make_exceptions() {
    let chain = |rules: &str, stage| {
        let policy = format!(
            "filters {{ milter \"a\" server=\"/a\"; milter \"b\" server=\"/b\"; clamd \"v\" server=\"/v\"; }}\n\
             acl \"mx\" {{\n rcpt {{ deny; }}\n data {{ {rules}; }}\n}}\n"
        );
        let files = [
            (POLICY, policy.as_str()),
            ("tables/addrparams", "192.0.2.1 name=mx.example acl=mx\n"),
        ];
        let files = files.map(|(name, text)| (name.to_owned(), text.as_bytes().to_vec()));
        let configuration = Configuration::from_files(&BTreeMap::from(files)).unwrap();
        let (client, server) =
            ("198.51.100.7:4000".parse().unwrap(), "192.0.2.1:25".parse().unwrap());
        let mut connection = Connection::new(client, server, Service::Smtp);
        connection.is_name_unavailable = true;
        let milters = configuration.session_milters(stage, &connection, &example::eval_context(0));
        milters.iter().map(|milter| milter.name.as_str()).collect::<String>()
    };
    for (rules, at_connect, at_mail) in [
        (r#"require passes="b v a"; accept"#, "ba", "ba"),
        (r#"deny malware=#true; deny passes="!a"; accept passes="b""#, "ab", "ab"),
        (r#"require passes="a"; accept header="X"; require passes="b"; accept"#, "a", "a"),
        (r#"accept hosts="198.51.100.0/24"; require passes="a"; accept"#, "", ""),
        (r#"accept hosts="10.0.0.0/8"; require passes="a"; accept"#, "a", "a"),
        (r#"accept hosts="*.partner.example"; require passes="a"; accept"#, "", ""),
        (r#"accept authenticated="*"; require passes="a"; accept"#, "", "a"),
        (r#"warn passes="!a" hold="refused"; warn passes="b"; accept"#, "", ""),
        (r#"deny header="X" passes="!a"; accept"#, "", ""),
    ] {
        assert_eq!(chain(rules, Stage::Connect), at_connect, "{rules}");
        assert_eq!(chain(rules, Stage::Mail), at_mail, "{rules}");
    }
}

#[test]
fn domain_is_known_by_any_list_that_excludes_foreign_ones() {
    let policy = r#"domains "local" "a.example"
        domains "all" "*"
        domains "foreign" "!*.example"
        domains "joined" { list "local"; list "all"; }
        domains "extended" { list "local"; item "b.example"; }
        own_domains "!+foreign"
        qualify_domain "a.test""#;
    let knows = |policy: &str, domain| {
        let files = BTreeMap::from([(POLICY.to_owned(), policy.as_bytes().to_vec())]);
        Configuration::from_files(&files).unwrap().knows_domain(domain)
    };
    assert!(knows(policy, "c.example") && !knows(policy, "c.test"));
    let policy = policy.replace("!+foreign", "+joined");
    assert!(knows(&policy, "a.example") && knows(&policy, "b.example"));
    assert!(!knows(&policy, "c.example"));
}
