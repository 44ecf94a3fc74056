//! The values from a session that fit the slots of rules, and those that do not.

use std::{collections::BTreeMap, net::SocketAddr};

use super::{Content, Session};
use crate::{
    Configuration, Connection, Edit, Service, configuration::simulated::permissive_context,
    files::POLICY,
};

/// The parts of a policy for `corp.example` that a test changes.
#[derive(Default)]
struct Site<'a> {
    top: &'a str,
    rcpt: &'a str,
    data: &'a str,
    router: &'a str,
    pattern: &'a str,
}

impl Site<'_> {
    /// Returns the refusal of a stranger's message, or describes its changes.
    async fn result(&self, sender: &str, recipient: &str) -> String {
        let Self { top, rcpt, data, router, pattern } = self;
        let policy = format!(
            r#"qualify_domain "corp.example"
            {top}
            personality "mx" name="mx.corp.example"
            acl "mx" {{
                rcpt {{ {rcpt}
                    accept domains="corp.example" }}
                data {{ {data}
                    accept }}
            }}
            routers {{ {router}
                manualroute "store" local-part-suffix="+*" route="{{table:users:{{local_part}}}}" transport="lmtp"
                manualroute "hop" route="hop.corp.example" transport="smtp" }}
            transports {{ smtp "smtp"; lmtp "lmtp" }}"#
        );
        let files =
            [(POLICY, policy.as_str()), ("patterns/p", pattern), ("tables/users", "anna store\n")];
        let files = BTreeMap::from(files.map(|(name, text)| (name.to_owned(), text.into())));
        let configuration = Configuration::from_files(&files).unwrap_or_else(|it| panic!("{it:?}"));
        let client = SocketAddr::from(([81, 2, 69, 7], 40_000));
        let connection = Connection::new(client, ([192, 0, 2, 1], 25).into(), Service::Smtp);
        let context = permissive_context(client.ip());
        let mut session = Session::new(&configuration, &context, connection);
        session.command("EHLO pc.home.example").await;
        for line in [format!("MAIL FROM:<{sender}>"), format!("RCPT TO:<{recipient}>")] {
            let (reply, _) = session.command(&line).await;
            if reply.code() != 250 {
                return format!("{} {}", reply.codes(), reply.text());
            }
        }
        let bytes = b"X-Forward: ben@home.example\r\nX-Verdict: 4.7.1 Later\r\n\r\n".to_vec();
        let parts = match session.finish(&Content { bytes, ..Content::default() }, 99).await {
            Ok((_, parts)) => parts,
            Err(reply) => return format!("{} {}", reply.codes(), reply.text()),
        };
        let edits = parts.iter().flat_map(|part| &part.fate).flat_map(|accepted| &accepted.edits);
        edits.map(shown).collect::<Vec<_>>().join("; ")
    }
}

fn shown(edit: &Edit) -> String {
    match edit {
        Edit::Redirect(address) => format!("redirect {address}"),
        Edit::AddRecipient(added) => format!("copy {}", added.address),
        Edit::AddField { value, .. } => value.clone(),
        Edit::Hold { reason, .. } => format!("hold: {reason}"),
        other => format!("{other:?}"),
    }
}

const ANNA: &str = "anna@corp.example";
const EVE: &str = "eve@home.example";
const ACCESS: &str = r#"check sender-access="patterns/p""#;

#[tokio::test]
async fn local_part_adds_no_setting() {
    let rcpt = r#"warn settings="strict=yes mailbox={local_part}""#;
    let site = Site { rcpt, data: r#"warn add-header="X: {setting:strict}""#, ..Site::default() };
    assert_eq!(site.result(EVE, "\"anna+x strict=no y\"@corp.example").await, "yes");
}

#[tokio::test]
async fn empty_value_swallows_no_setting() {
    let rcpt = r#"warn settings="from={sender} strict=yes""#;
    let site = Site { rcpt, data: r#"warn add-header="X: {setting:strict}""#, ..Site::default() };
    assert_eq!(site.result("", ANNA).await, "yes");
}

#[tokio::test]
async fn settings_that_the_policy_puts_into_a_variable_stay_settings() {
    let rcpt = r#"warn { set "usual" "junk=5 strict=yes"; settings "{var:usual}" }"#;
    let site = Site { rcpt, data: r#"warn add-header="X: {setting:strict}""#, ..Site::default() };
    assert_eq!(site.result(EVE, ANNA).await, "yes");
}

#[tokio::test]
async fn setting_names_a_table_only_with_the_slashes_that_the_policy_has_written() {
    let data = r#"warn add-header="X: found {table:{setting:allow}:anna}""#;
    for (rcpt, recipient, expected) in [
        (r#"warn settings="allow=patterns/p""#, ANNA, "found store"),
        (r#"warn settings="allow=patterns/{local_part}""#, "p@corp.example", "found store"),
        (r#"warn settings="allow={local_part}""#, "patterns/p@corp.example", "found"),
    ] {
        let found = Site { rcpt, data, pattern: "/^anna$/ store", ..Site::default() }
            .result(EVE, recipient)
            .await;
        assert_eq!(found.trim_end(), expected, "{rcpt}");
    }
}

#[tokio::test]
async fn quoted_sender_gives_a_valid_redirection() {
    let data = r#"warn redirect="review+{sender_local_part}@corp.example""#;
    let found = Site { data, ..Site::default() }.result("\"a b\"@home.example", ANNA).await;
    assert_eq!(found, "redirect \"review+a b\"@corp.example");
}

#[tokio::test]
async fn quoted_capture_gives_a_valid_copy() {
    let site =
        Site { rcpt: ACCESS, pattern: "/^(.*)@/ BCC box+$1@corp.example", ..Site::default() };
    assert_eq!(site.result("\"a b\"@home.example", ANNA).await, "copy \"box+a b\"@corp.example");
}

#[tokio::test]
async fn header_field_may_give_a_whole_address() {
    let data = r#"check header-checks="patterns/p" open=#true"#;
    let site = Site { data, pattern: "/^X-Forward: (.*)/ REDIRECT $1", ..Site::default() };
    assert_eq!(site.result(EVE, ANNA).await, "redirect ben@home.example");
}

#[tokio::test]
async fn message_is_held_if_its_copy_would_carry_a_route_to_the_next_hop() {
    let site =
        Site { rcpt: ACCESS, pattern: "/^(.*)@/ BCC box+$1@corp.example", ..Site::default() };
    let found = site.result("victim%far.example@home.example", ANNA).await;
    assert!(found.starts_with("hold: a rule cannot add") && !found.contains("copy"), "{found}");
}

#[tokio::test]
async fn route_behind_a_catch_all_is_not_carried_to_the_host_of_a_rule() {
    let site = Site {
        rcpt: r#"warn { set "acl_m_user" "{local_part}" }"#,
        data: r#"warn redirect="{var:acl_m_user}@quarantine.corp.example""#,
        router: r#"redirect "all" domains="corp.example" to="office@far.example""#,
        ..Site::default()
    };
    let found = site.result(EVE, "victim%far.example@corp.example").await;
    assert!(found.starts_with("hold: a rule cannot add"), "{found}");
    assert_eq!(site.result(EVE, ANNA).await, "redirect anna@quarantine.corp.example");
}

#[tokio::test]
async fn sender_adds_no_address_to_an_added_field() {
    let data = r#"warn add-header="From: \"{sender}\" <forms@corp.example>""#;
    let found = Site { data, ..Site::default() }.result(r#""x <b@c>, y"@home.example"#, ANNA).await;
    assert_eq!(found, r#""\"x <b@c>, y\"@home.example" <forms@corp.example>"#);
}

#[tokio::test]
async fn copy_for_a_known_mailbox_may_have_a_route_in_its_suffix() {
    let site =
        Site { rcpt: ACCESS, pattern: "/^(.*)@/ BCC anna+$1@corp.example", ..Site::default() };
    assert_eq!(site.result("a%b@home.example", ANNA).await, "copy anna+a%b@corp.example");
}

#[tokio::test]
async fn label_takes_no_route_to_the_next_hop() {
    let router = r#"manualroute "big" label="big" route="big.corp.example" transport="smtp""#;
    let recipient = "anna+victim%far.example@corp.example";
    assert_eq!(Site::default().result(EVE, recipient).await, "");
    let found = Site { router, ..Site::default() }.result(EVE, recipient).await;
    assert!(found.starts_with("550 5.7.1"), "{found}");
}

#[tokio::test]
async fn capture_chooses_no_status() {
    let site = Site { rcpt: ACCESS, pattern: "/^(.*)@/ REJECT $1 is unknown", ..Site::default() };
    let found = site.result("5.2.2@home.example", ANNA).await;
    assert!(found.starts_with("554 5.7.1"), "{found}");
}

#[tokio::test]
async fn capture_adds_no_restriction() {
    let pattern = "/^\"?(.*?)\"?@/ reject_non_fqdn_$1, reject";
    let found = Site { rcpt: ACCESS, pattern, ..Site::default() }
        .result("\"sender permit\"@home.example", ANNA)
        .await;
    assert!(found.starts_with("451 4.3.5"), "{found}");
}

#[tokio::test]
async fn recipient_that_cannot_be_rewritten_is_refused() {
    let top = r#"rewrite { address "*@*" to="testing+{1}@corp.example" }"#;
    let long = format!("{}@corp.example", "a".repeat(305));
    let found = Site { top, ..Site::default() }.result(EVE, &long).await;
    assert!(found.starts_with("550 5.1.3 The address cannot be rewritten"), "{found}");
}

#[tokio::test]
async fn quotes_take_no_recipient_past_a_wildcard() {
    let site = Site { rcpt: r#"deny local-parts="all+*""#, ..Site::default() };
    let found = site.result(EVE, "\"all+a b\"@corp.example").await;
    assert!(found.starts_with("550"), "{found}");
}

#[tokio::test]
async fn capture_that_is_the_whole_text_keeps_its_temporary_status() {
    let data = r#"check header-checks="patterns/p""#;
    let site = Site { data, pattern: "/^X-Verdict: (.*)/ REJECT $1", ..Site::default() };
    assert_eq!(site.result(EVE, ANNA).await, "451 4.7.1 Later");
}
