use std::sync::Arc;

use ppsw_base::Review;

use super::*;
use crate::{
    Configuration, Connection, POLICY, Service, Stage, Transaction, Verdict, example,
    language::list::NoFacts, tables::TableSource,
};

/// Compiles a policy that accepts the domains in the list `ours`.
fn site(lists: &str, table: &str) -> Arc<Configuration> {
    let policy = format!("{lists}\nacl \"local\" {{ rcpt {{ accept domains=\"+ours\" }} }}");
    let files = [(POLICY, &*policy), ("tables/t", table)];
    Configuration::from_files(&files.map(|(path, text)| (path.into(), text.into())).into()).unwrap()
}

async fn verdict(policy: &Configuration, sender: &str, domain: &str) -> Verdict {
    let [client, server] = ["192.0.2.7:4000", "127.0.0.1:25"].map(|end| end.parse().unwrap());
    let mut connection = Connection::new(client, server, Service::Smtp);
    let recipient = Some(format!("anna@{domain}"));
    let transaction = Transaction { sender: sender.into(), recipient, ..Transaction::default() };
    let eval_context = example::eval_context(0);
    policy.check(Stage::Rcpt, &mut connection, &transaction, &eval_context).await.verdict
}

async fn accepts(policy: &Configuration, domain: &str) -> bool {
    verdict(policy, "", domain).await == Verdict::Accept
}

#[test]
fn domains_that_share_a_slot_get_their_own_answers() {
    let policy = site("domains \"ours\" \"*.a.example\"\ndomains \"other\" \"*0.example\"", "");
    let definitions = policy.routes().definitions;
    let facts = NoFacts(&definitions.tables);
    let world = definitions.world(&facts);
    for number in (0..4 * DOMAINS_MAX).flat_map(|number| [number, number, number / 2]) {
        let domain = format!("{number}{}.example", if number % 3 == 0 { ".a" } else { "" });
        for index in 0..world.lists.len() {
            let subject = Subject::Domain(&domain);
            let expected = world.search_named(index, subject);
            assert_eq!(world.is_in_named(index, subject), expected, "{domain} in {index}");
        }
    }
    assert_eq!(definitions.domain_answers.fixed_lists(&world) & 0b11, 0b11);
}

#[tokio::test]
async fn list_beyond_the_remembered_ones_has_its_own_answer() {
    let count = ListSet::BITS;
    let lists = (0..count).map(|it| format!("domains \"l{it}\" \"b.example\"\n"));
    let policy = site(&(String::from_iter(lists) + "domains \"ours\" \"a.example\""), "");
    assert!(policy.routes().definitions.knows_domain("b.example"));
    assert!(!accepts(&policy, "b.example").await);
    assert!(accepts(&policy, "a.example").await);
}

#[tokio::test]
async fn list_with_a_placeholder_is_searched_for_each_message() {
    let lists = "domains \"theirs\" \"{sender_domain}\"\ndomains \"ours\" { list \"theirs\" }";
    let policy = site(lists, "");
    for (sender, is_accepted) in [("x@a.example", true), ("x@b.example", false)].repeat(2) {
        assert_eq!(verdict(&policy, sender, "a.example").await == Verdict::Accept, is_accepted);
    }
}

#[tokio::test]
async fn changed_table_gives_new_answers() {
    let old = site("domains \"ours\" { table \"t\" }", "a.example\n");
    assert!(accepts(&old, "a.example").await && !accepts(&old, "b.example").await);
    let new = old.with_table("tables/t", b"b.example\n", &Review::Stored).unwrap();
    assert!(!accepts(&new, "a.example").await && accepts(&new, "b.example").await);
}

#[tokio::test]
async fn each_message_waits_for_a_table_that_its_source_has_not_filled() {
    let policy = site("domains \"ours\" { table \"t\" }", "a.example\n");
    assert!(matches!(verdict(&policy, "", "b.example").await, Verdict::Deny(_)));
    let source = TableSource { table: "t".into(), is_awaited: true, refreshes_on_miss: false };
    policy.tables().set_sources([source]);
    for _ in 0..2 {
        assert!(matches!(verdict(&policy, "", "b.example").await, Verdict::Defer(_)));
        assert!(accepts(&policy, "a.example").await);
    }
}
