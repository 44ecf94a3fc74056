//! A baseline repeats the refusals that it shares with the running configuration, and no others.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::{POLICY, Service, example};

const ROUTES: &str = r#"
routers { manualroute "store" route="{table:routes:{domain}}" transport="smtp" }
transports { smtp "smtp" }
"#;

/// A store that knows no user, and counts the questions.
#[derive(Default)]
struct EmptyStore(AtomicUsize);

#[async_trait]
impl Callouts for EmptyStore {
    async fn ask(&self, _: CalloutRequest<'_>) -> Answer {
        self.0.fetch_add(1, Ordering::Relaxed);
        Answer::No("550 No such user".to_owned())
    }
}

fn configuration(stages: &str, store: &str) -> Arc<Configuration> {
    let policy = format!("acl \"local\" {{ {stages} }}{ROUTES}");
    let files = [(POLICY, policy), ("tables/routes", format!("x.example {store}\n"))];
    let files = files.map(|(path, text)| (path.to_owned(), text.into_bytes()));
    Configuration::from_files(&files.into()).unwrap()
}

/// Repeats a recipient until `running` refuses it, and returns whether `baseline` would have too.
async fn refuses_too(baseline: &Configuration, running: &Configuration) -> bool {
    let store = Arc::new(EmptyStore::default());
    let context = EvaluationContext { callouts: store.clone(), ..example::eval_context(0) };
    let ends = ["192.0.2.1:4000", "127.0.0.1:25"].map(|end| end.parse().unwrap());
    let mut connection = Connection::new(ends[0], ends[1], Service::Smtp);
    let mail = Transaction { sender: "s@y.example".to_owned(), ..Transaction::default() };
    running.check(Stage::Mail, &mut connection, &mail, &context).await;
    let rcpt = Transaction { recipient: Some("r@x.example".to_owned()), ..mail };
    for _ in 0..10 {
        let decision = running.check(Stage::Rcpt, &mut connection, &rcpt, &context).await;
        if matches!(decision.verdict, Verdict::Deny(_)) {
            let asked = store.0.load(Ordering::Relaxed);
            let observed = &decision.observed;
            let refuses =
                baseline.would_refuse(Stage::Rcpt, &connection, &rcpt, &context, observed).await;
            assert_eq!(store.0.load(Ordering::Relaxed), asked, "the baseline has made a callout");
            return refuses;
        }
    }
    panic!("the running configuration refuses nothing");
}

#[tokio::test]
async fn refusal_by_a_callout_is_new_only_at_another_host() {
    let at = |store| configuration(r#"rcpt { accept verify="recipient" callout="" }"#, store);
    assert!(refuses_too(&at("192.0.2.8"), &at("192.0.2.8")).await);
    assert!(!refuses_too(&at("192.0.2.8"), &at("192.0.2.9")).await);
}

#[tokio::test]
async fn refusal_by_a_rate_is_new_only_with_another_limit() {
    let limit = |times: u32| {
        configuration(
            &format!("rcpt {{ deny rate-over=\"{times}/1h\" per=\"{{client}}\"; accept }}"),
            "192.0.2.8",
        )
    };
    assert!(refuses_too(&limit(2), &limit(2)).await);
    assert!(!refuses_too(&limit(20), &limit(2)).await);
}

#[tokio::test]
async fn baseline_sets_its_own_variables() {
    let marks = |senders: &str| {
        let stages = format!(
            r#"mail {{ warn senders="{senders}" {{ set "acl_m_bad" "yes" }}; accept }}
            rcpt {{ deny var="acl_m_bad"; accept }}"#
        );
        configuration(&stages, "192.0.2.8")
    };
    assert!(refuses_too(&marks("s@y.example"), &marks("*@y.example")).await);
    assert!(!refuses_too(&marks("other@y.example"), &marks("*@y.example")).await);
}

#[tokio::test]
async fn refusal_that_has_moved_to_a_later_stage_is_not_new() {
    let early = configuration("mail { deny }; rcpt { accept }", "192.0.2.8");
    assert!(refuses_too(&early, &configuration("rcpt { deny }", "192.0.2.8")).await);
}
