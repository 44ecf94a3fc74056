//! The pages say what the policy really does, and understand what people type.

use super::*;

const FORWARDING: &str = "/manage/me/forwarding";

/// Returns a site with these aliases, whose routers keep spam from outside addresses.
fn with_aliases(aliases: &str) -> World {
    let world = World::with_users();
    let first = r#"redirect "aliases" domains="+local" to="{table:domains/{domain}/aliases:{local_part}}" check-ancestor=#true
        forwarding "forwarding" spam=#false"#;
    let last = r#"redirect "keep_spam" spam=#true to="hal@u.example"
        manualroute "outside""#;
    let policy = POLICY.replace("forwarding \"forwarding\"", first);
    world.memory.set("policy.kdl", &policy.replace("manualroute \"outside\"", last));
    world.memory.set("domains/u.example/aliases", aliases);
    world
}

impl Visit<'_> {
    /// Checks that a page has these texts, and returns its text without the tags.
    async fn reads(&self, path: &str, texts: &[&str]) -> String {
        let html = self.get(path).await.text;
        let page: String = html.split('<').filter_map(|it| Some(it.split_once('>')?.1)).collect();
        for text in texts {
            assert!(page.contains(text), "{path} lacks {text:?}: {page}");
        }
        page
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn pages_describe_the_route() {
    let world = with_aliases("vic: vic@u.example, vic@private.example\n");
    let by_alias = [
        "Mail is forwarded to vic@private.example, and a copy stays",
        "marked as spam is forwarded to hal@u.example, and a copy stays",
    ];
    world.visit("vic").await.reads("/manage/me", &by_alias).await;
    world.visit("hal").await.reads("/manage/helpdesk/users?user=vic", &by_alias).await;

    let uma = world.visit("uma").await;
    uma.post(FORWARDING, &[("address", "anna@u.example")]).await;
    world.visit("anna").await.post(FORWARDING, &[("address", "hal@u.example")]).await;
    let chosen =
        "Mail is forwarded to anna@u.example. Mail that is marked as spam is not forwarded";
    let page = uma.reads("/manage/me", &[chosen]).await;
    assert!(!page.contains("hal@"), "a colleague's forwarding is shown: {page}");

    world.memory.set("domains/u.example/aliases", "anna: uma@u.example\n");
    uma.reads("/manage/me", &["Mail is not forwarded", "anna@u.example has no effect"]).await;
}

#[tokio::test]
async fn alias_that_leads_outside_must_confirm_a_forwarding() {
    let world = with_aliases(
        "staff: anna@u.example, hal@u.example\nboard: staff@u.example, guest@x.example\n\
         vic: vic@u.example, vic@x.example\n",
    );
    let uma = world.visit("uma").await;
    for address in ["board@u.example", "vic@u.example"] {
        uma.post(FORWARDING, &[("address", address)]).await;
        uma.reads("/manage/me", &["Mail is not forwarded", &format!("{address} is waiting")]).await;
    }
    uma.post(FORWARDING, &[("address", "staff@u.example")]).await;
    uma.reads("/manage/me", &["Mail is forwarded to staff@u.example."]).await;
}

#[tokio::test]
async fn spam_page_names_the_filter_and_the_default_limits() {
    let world = World::with_users();
    world.memory.set("users/settings", "uma reject=12\n");
    let filter_with = |protocol: &str, rules: &str| {
        let policy = format!(
            r#"{POLICY}
            hold_expiry "30d"
            personality "mx" name="mx.u.example"
            filters {{ {protocol} "spam" server="127.0.0.1:11332" }}
            acl "mx" {{
                rcpt {{ accept domains="+local" settings="{{table:users/settings:{{local_part}}}}" }}
                data {{ require passes="spam"; {rules} accept }}
            }}"#
        );
        world.memory.set("policy.kdl", &policy);
    };
    let uma = world.visit("uma").await;
    uma.reads("/manage/me", &["no spam points"]).await;
    filter_with("milter", "");
    uma.reads("/manage/me", &["a filter that decides by itself"]).await;
    filter_with(
        "rspamd",
        r#"deny score-over=20; deny score-over="{setting:reject}"; deny score-over=2 spf="fail";
        warn score-over=7.5 hold="spam";"#,
    );
    uma.post("/manage/me/spam", &[("reject", "8")]).await;
    let defaults = ["Default: the filter decides", "Default: over 7.5 ", "Default: over 12 "];
    uma.reads("/manage/me", &defaults).await;
    world.visit("vic").await.reads("/manage/me", &["Default: over 20 "]).await;
}

#[tokio::test]
async fn pages_have_the_name_and_the_time_zone_of_the_organisation() {
    let world = World::with_users();
    world.log_message();
    let hal = world.visit("hal").await;
    hal.reads("/manage/helpdesk?sender=x.example", &["· u.example", "07:00 UTC"]).await;
    let options = "organisation \"Arts & Crafts\"\ntime_zone \"Asia/Tokyo\"";
    world.memory.set("policy.kdl", &format!("{POLICY}{options}"));
    for path in ["/manage/me", "/manage/no-such-page"] {
        hal.reads(path, &["· Arts &amp; Crafts"]).await;
    }
    hal.reads(&format!("/manage/helpdesk/messages/{ID}"), &["16:00:00 JST"]).await;
    hal.reads("/manage/helpdesk?since=2027-01-15T15:00", &["16:00 JST"]).await;
    let since_ms = world.services().queries.last().unwrap().since_ms;
    assert_eq!(since_ms, search::time_ms("2027-01-15T06:00:00Z"));
}

#[tokio::test]
#[ignore = "slow"]
async fn search_takes_names_domains_and_links() {
    let world = World::with_users();
    let hal = world.visit("hal").await;
    for (typed, expected) in [
        ("Uma", "uma@u.example"),
        ("stranger", "stranger@*"),
        ("x.example", "*@x.example x.example@u.example"),
        ("Hill, Eve", "*Eve*Hill*@*"),
        ("Hill, Eve <eve@x.example>", "eve@x.example"),
        ("mailto:eve%40x.example?subject=Hi", "eve@x.example"),
        ("<>", "<>"),
        ("a@x.example, b@x.example", ""),
    ] {
        hal.get(&format!("/manage/helpdesk?{}", pages::query(&[("sender", typed)]))).await;
        let queries = std::mem::take(&mut world.services().queries);
        let senders: Vec<_> = queries.into_iter().map(|query| query.sender.unwrap()).collect();
        assert_eq!(senders.join(" "), expected, "{typed}");
    }
    let members = "/manage/lists/punting/members?q=mailto:UMA@u.example";
    world.visit("anna").await.reads(members, &["uma@u.example"]).await;
}
