//! Tests of labels, from the rule that sets one to the router that tests it.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    Edit, POLICY, Stage, Transaction,
    configuration::{Configuration, check::review::faults_of},
    example,
    offline::{Client, Envelope, Fate, Simulator},
    route::RouteResult,
};

const ROUTERS: &str = r#"
    manualroute "one" label="a" route="192.0.2.1" transport="smtp"
    manualroute "either" label="b c" route="192.0.2.2" transport="smtp"
    manualroute "neither" label="!a d" route="192.0.2.3" transport="smtp"
    manualroute "rest" route="192.0.2.4" transport="smtp""#;

/// Returns a policy with these stages and routers. `table` is the content of `patterns/p`.
fn files(stages: &str, routers: &str, table: &str) -> BTreeMap<String, Vec<u8>> {
    let policy = format!(
        r#"personality "mx" name="mx.x.example"
        acl "label" {{ deny }}
        acl "mx" {{ {stages} }}
        routers {{ {routers} }}
        transports {{ smtp "smtp" }}"#
    );
    BTreeMap::from([(POLICY.to_owned(), policy.into()), ("patterns/p".to_owned(), table.into())])
}

fn load(stages: &str, routers: &str, table: &str) -> Arc<Configuration> {
    let configuration = Configuration::from_files(&files(stages, routers, table)).unwrap();
    configuration.allow_open_relay(true);
    configuration
}

fn envelope(recipients: &[&str]) -> Envelope {
    Envelope {
        sender: "a@far.example".to_owned(),
        recipients: recipients.iter().map(|local| format!("{local}@x.example")).collect(),
        ..Envelope::new(Client::new([198, 51, 100, 7].into()))
    }
}

/// Returns for each recipient the router that takes it, or else the code of the refusal.
async fn fates(stages: &str, table: &str, envelope: &Envelope) -> Vec<String> {
    let simulator = Simulator::new(load(stages, ROUTERS, table), Arc::default());
    let mut fates = Vec::new();
    for recipient in simulator.run(envelope).await.recipients {
        match (&recipient.fate, recipient.targets().first().map(|target| &target.result)) {
            (Fate::Refused(_, reply), _) => fates.push(reply.code().to_string()),
            (_, Some(RouteResult::Deliver(to))) => fates.push(to.router.clone()),
            _ => panic!("{recipient:?}"),
        }
    }
    fates
}

#[tokio::test]
async fn routers_test_the_label() {
    for (label, router) in [("a", "one"), ("c", "either"), ("d", "rest"), ("e", "neither")] {
        let stages = format!(r#"rcpt {{ accept label="{label}" }}"#);
        assert_eq!(fates(&stages, "", &envelope(&["r"])).await, [router]);
    }
}

#[tokio::test]
async fn message_is_routed_by_its_size() {
    let stages = r#"rcpt { accept }; data { warn size-over="1M" label="a"; accept }"#;
    for (size, router) in [(1_000, "neither"), (2_000_000, "one")] {
        let envelope = Envelope { size: Some(size), ..envelope(&["r"]) };
        assert_eq!(fates(stages, "", &envelope).await, [router]);
    }
}

#[tokio::test]
async fn tables_set_a_label() {
    let mut envelope = envelope(&["r"]);
    envelope.content.bytes = b"Subject: far\r\n\r\nnear\r\n".to_vec();
    for (check, table) in [
        (r#"sender-access="patterns/p""#, "/far/ LABEL a"),
        (r#"header-checks="patterns/p""#, "/^Subject: (far)/ label a"),
        (r#"body-checks="patterns/p""#, "/near/ LABEL a"),
        (r#"action="LABEL a""#, ""),
    ] {
        let stages = format!("rcpt {{ accept }}; data {{ check {check}; accept }}");
        assert_eq!(fates(&stages, table, &envelope).await, ["one"], "{check}");
    }
}

#[tokio::test]
async fn last_label_counts_for_all_recipients() {
    let stages = r#"rcpt { accept local-parts="second" label="b"; accept label="a" }"#;
    assert_eq!(fates(stages, "", &envelope(&["first", "second"])).await, ["either"; 2]);
    assert_eq!(fates(stages, "", &envelope(&["first", "second", "third"])).await, ["one"; 3]);
}

#[tokio::test]
async fn refused_recipient_leaves_its_label() {
    let stages = r#"rcpt { deny local-parts="gone" label="a"; accept }"#;
    assert_eq!(fates(stages, "", &envelope(&["r", "gone"])).await, ["one", "550"]);
}

#[tokio::test]
async fn only_a_label_from_before_mail_outlasts_the_message() {
    let stages = r#"connect { accept label="a" }
        mail { warn senders="b@far.example" label="b"; accept }
        rcpt { accept }"#;
    let configuration = load(stages, ROUTERS, "");
    let context = example::eval_context(0);
    let client = ([198, 51, 100, 7], 4_000).into();
    let server = ([192, 0, 2, 25], 25).into();
    let mut connection = crate::Connection::new(client, server, crate::Service::Smtp);
    configuration.check(Stage::Connect, &mut connection, &Transaction::default(), &context).await;
    for label in ["b", "a"] {
        let mail = Transaction { sender: format!("{label}@far.example"), ..<_>::default() };
        configuration.check(Stage::Mail, &mut connection, &mail, &context).await;
        let data = configuration.check(Stage::Data, &mut connection, &mail, &context).await;
        assert_eq!(data.edits, [Edit::Label(label.to_owned())]);
    }
}

#[tokio::test]
async fn capture_does_not_choose_a_label() {
    let mut envelope = envelope(&["r"]);
    envelope.content.bytes = b"Subject: a\r\n\r\n".to_vec();
    for (check, table, fate) in [
        ("sender-access", "/^(.)@/ LABEL $1", "451"),
        ("sender-access", "/^(.)@/ LABEL a$1", "451"),
        ("header-checks", "/^Subject: (.)/ LABEL $1", "neither"),
    ] {
        let stages = format!(r#"rcpt {{ accept }}; data {{ check {check}="patterns/p"; accept }}"#);
        assert_eq!(fates(&stages, table, &envelope).await, [fate], "{table}");
    }
}

#[tokio::test]
async fn table_can_still_name_an_acl_called_label() {
    let stages = r#"rcpt { check sender-access="patterns/p"; accept }"#;
    assert_eq!(fates(stages, "/far/ label", &envelope(&["r"])).await, ["550"]);
}

#[test]
fn policy_takes_only_literal_names() {
    for (rule, condition) in [
        (r#"label="{helo}""#, ""),
        (r#"label="a b""#, ""),
        (r#"label="""#, ""),
        ("", r#"label="{domain}""#),
        ("", r#"label="a !b""#),
        ("", r#"label="!""#),
    ] {
        let stages = format!("rcpt {{ accept {rule} }}");
        let routers = format!(r#"dnslookup "out" {condition} transport="smtp""#);
        let errors = Configuration::from_files(&files(&stages, &routers, "")).unwrap_err();
        assert!(errors[0].to_string().contains("expected the name of a label"), "{errors:?}");
    }
}

#[test]
fn label_needs_a_message_to_come() {
    let stages = r#"rcpt { accept }; quit { accept label="a" }"#;
    let errors = Configuration::from_files(&files(stages, ROUTERS, "")).unwrap_err();
    assert!(errors[0].to_string().contains("from connect to data"), "{errors:?}");
}

#[test]
fn faulty_actions_in_tables_are_explained() {
    for check in ["sender-access", "header-checks", "body-checks"] {
        let stages = format!(r#"rcpt {{ accept }}; data {{ check {check}="patterns/p"; accept }}"#);
        for (table, expected) in [
            ("/(.)/ LABEL $1", "expected the name of a label"),
            ("/./ LABEL a b", "expected the name of a label"),
            ("/./ FILTER smtp:[h]", "write LABEL NAME"),
        ] {
            let faults = faults_of(&files(&stages, ROUTERS, table));
            assert!(faults.iter().any(|it| it.what.contains(expected)), "{table}: {faults:?}");
        }
    }
}

#[test]
fn label_that_nothing_sets_gets_a_warning() {
    let routers = r#"dnslookup "out" label="!a b" transport="smtp""#;
    for (rule, is_missing) in [
        (r#"warn label="B""#, true),
        (r#"warn label="b""#, false),
        (r#"check action="LABEL b""#, false),
        (r#"check sender-access="patterns/p""#, false),
        (r#"check policy-service="/run/policy""#, false),
    ] {
        let stages = format!(r#"rcpt {{ {rule}; accept label="a" }}"#);
        let warnings = load(&stages, routers, "/far/ LABEL b").warnings();
        assert_eq!(warnings.len(), usize::from(is_missing), "{rule}: {warnings:?}");
        assert!(warnings.iter().all(|it| it.line == 4 && it.what.contains(r#"the label "b""#)));
    }
}

#[test]
fn each_use_of_a_label_is_noticed() {
    let stages = r#"rcpt { check sender-access="patterns/p"; accept }"#;
    assert!(!load(stages, "", "/far/ HOLD").uses_labels());
    assert!(load(stages, "", "/far/ LABEL a").uses_labels());
    assert!(load(stages, ROUTERS, "").uses_labels());
    assert!(load(r#"rcpt { accept label="a" }"#, "", "").uses_labels());
}
