//! Tests the warnings about statements and entries that do not mean what they seem to.

use std::collections::BTreeMap;

use crate::configuration::Configuration;

/// Returns the warnings about a policy that passes the check. `table` is the content of `tables/t`,
/// of `domains/a.example/aliases` or of `patterns/p`, whichever the policy mentions.
async fn warnings(rules: &str, routers: &str, top: &str, table: &str) -> String {
    let policy = format!(
        r#"domains "local" "a.example"
        {top}
        acl "local" {{ rcpt {{ {rules}
            accept domains="+local" }} }}
        routers {{ {routers}
            dnslookup "internet" transport="smtp" }}
        transports {{ smtp "smtp" }}"#
    );
    let path = match &policy {
        text if text.contains("patterns/p") => "patterns/p",
        text if text.contains("/aliases") => "domains/a.example/aliases",
        _ => "tables/t",
    };
    let files = [("policy.kdl", &*policy), (path, table), ("lists/l/members", "a@a.example\n")];
    let loaded = Configuration::from_files(&BTreeMap::from(
        files.map(|(path, text)| (path.to_owned(), text.into())),
    ));
    assert_eq!(Configuration::problems_of(&loaded).await, [], "{policy}");
    loaded.unwrap().warnings().iter().map(|warning| format!("{warning}\n")).collect()
}

/// An empty expectation means that there is no warning.
fn expect(found: &str, expected: &str, case: &str) {
    assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{case}: {found}");
}

#[tokio::test]
#[ignore = "slow"]
async fn items_and_texts_outside_their_grammar_get_the_right_spelling() {
    for (condition, expected) in [
        (
            r#"domains="! +local""#,
            r#"policy.kdl:3: a "!" by itself negates nothing; write "!+local""#,
        ),
        (r#"local-parts="root:daemon:bin""#, r#"as in "root daemon bin""#),
        (r#"local-parts="root : daemon""#, "separate items by spaces only"),
        (r#"local-parts="root|daemon""#, "must begin with ^"),
        (r#"local-parts="*@a.example""#, "has no domain"),
        (r#"senders="*@+local""#, r#"write sender-domains="+local""#),
        (r#"senders="<>""#, r#"senders="""#),
        (r#"senders=":""#, r#"senders="""#),
        (r#"senders="<a@b.example>""#, r#"write "a@b.example""#),
        (r#"senders="mailer-daemon""#, r#"write "mailer-daemon@*""#),
        (r#"senders=".*@b.example""#, "must begin with ^"),
        (r#"senders="*@{qualify_domain}""#, "no wildcard"),
        (r#"sender-domains="b.example;c.example""#, r#"as in "b.example c.example""#),
        (r#"sender-domains="lsearch;/etc/exim4/bad""#, "put the file into tables/"),
        (r#"sender-domains="$primary_hostname""#, "write {name}"),
        (r#"sender-domains="b..example""#, "expected a domain"),
        (r#"hosts="::ffff:10.0.0.1""#, "the IPv4 form, 10.0.0.1"),
        (r#"hosts="a.example:b.example""#, r#"as in "a.example b.example""#),
        (r#"hosts="""#, r#"write "@[]""#),
        (r#"dnslists="a.example : b.example""#, "separate zones by spaces"),
        (r#"helo-equals="*.b.example""#, "no wildcard"),
        (r#"lookup="blocked""#, "always true"),
        (r#"lookup="{table:t:$sender_address}""#, "write {sender}"),
        (r#"lookup="{table:t: {sender}}""#, "the space around the key"),
        (r#"lookup="{table:lists/l/members:{sender}}""#, "is a list table"),
        (r#"has-lines="lists/gone/members""#, "no list table"),
        (r#"var="never""#, "always empty"),
        (r#"lookup="{table:t:{author}}""#, "needs a message"),
        (r#"hosts="::1" message="Not from $sender_host_address""#, "write {client}"),
        (r#"hosts="::1" message="This costs $5""#, ""),
        (r#"local-parts="*%* *!* *@* *|* .*x first.last+tag o'neil jürgen""#, "must begin with ^"),
        (r#"local-parts="*%* *!* *@* *|* first.last+tag o'neil jürgen""#, ""),
        (r#"senders="!" hosts="@[] 10.0.0.0/8 ::1 *.b.example localhost""#, ""),
        (r#"senders="b.example *@*.b.example a@[192.0.2.1] root@localhost *""#, ""),
        (r#"helo-domains="localhost b.example. [192.0.2.1] [10.*] *_* bücher.example @[]""#, ""),
        (r#"authenticated="*@b.example anna@b.example DOMAIN\\anna""#, ""),
        (r#"domains="^lists.example.com$""#, "also matches listsxexample.com"),
        (r#"domains="^lists[.]example[.]com$""#, ""),
        (r#"hosts="172.0.0.0/8""#, "the private network is 172.16.0.0/12"),
        (r#"hosts="^10[.]1[.]2[.][0-9]+$""#, "only the host's name"),
    ] {
        expect(&warnings(&format!("deny {condition}"), "", "", "").await, expected, condition);
    }
}

#[tokio::test]
async fn texts_that_become_addresses_are_checked() {
    for (to, expected) in [
        ("$local_part@b.example", "write {local_part}"),
        ("${local_part}@b.example", "dollar sign"),
        ("$user@b.example", "$user is no variable"),
        ("%u@b.example", "no valid address"),
        ("{local_part} @b.example", "no valid address"),
        ("{local_part}@b.example.", "no valid address"),
        ("{local_part}@{address}", "no valid address"),
        ("{local_part}@{table:t:{domain}}", ""),
        ("{table:t:{local_part}}", ""),
        ("{local_part}@b.example, archive@b.example", ""),
    ] {
        let router = format!(r#"redirect "r" domains="+local" to={to:?}"#);
        expect(&warnings("", &router, "", "").await, expected, to);
    }
    for (statement, expected) in [
        (r#"rewrite { address "*@b.example" to="$1@a.example" }"#, "a rewriting rule has {1}"),
        (r#"rewrite { address "*@b.example" to="*@a.example" }"#, "the * stays"),
        (r#"rewrite { address "*@b.example" to="{1}" }"#, "no domain"),
        (r#"rewrite { address "*@b.example" to="{0}@a.example" }"#, "no valid address"),
        (r#"rewrite { address "*@.b.example" to="{1}@a.example" }"#, "never matches"),
        (r#"rewrite { address "*@*.b.example" to="{1}@a.example" }"#, ""),
        (r#"errors_reply_to "postmaster@$mydomain""#, "expected an address"),
        (r#"user_domains "a.example,b.example""#, "expected a domain"),
    ] {
        expect(&warnings("", "", statement, "").await, expected, statement);
    }
}

#[tokio::test]
async fn keys_that_a_lookup_cannot_reach_are_reported() {
    let by_domain = r#"deny lookup="{table:t:{sender_domain}}""#;
    let partial = r#"domains "l" { table "t" partial=#true }"#;
    let aliases = r#"deny lookup="{table:domains/{domain}/aliases:{local_part}}""#;
    let with_default =
        format!(r#"{aliases}; deny lookup="{{table:domains/{{domain}}/aliases:*}}""#);
    let composed = r#"deny lookup="{table:t:{local_part}@{domain}}""#;
    let patterns = r#"deny lookup="{table:patterns/p:{sender_domain}}""#;
    for (rules, top, table, expected) in [
        (
            by_domain,
            partial,
            "b.example x\n*.b.example x\n",
            r#"tables/t:2: "*.b.example" matches in a list"#,
        ),
        ("", partial, "b.example x\n*.b.example x\n", ""),
        (by_domain, "", "mail*.b.example x\n", "no wildcard"),
        (by_domain, "", "b.example,c.example x\n", "one on each line"),
        (by_domain, "", "!b.example x\n", "cannot be negated"),
        (by_domain, "", "b.example x\nbücher.example x\n[192.0.2.1] x\n", ""),
        (aliases, "", "info: a@b.example\n*: b@b.example\n", r#"aliases:2: "*" never matches"#),
        (&with_default, "", "info: a@b.example\n*: b@b.example\n", ""),
        (composed, "", "a@b.example x\nb.example x\n", r#"t:2: "b.example" never matches"#),
        (composed, "", "*@b.example x\n", "no wildcard"),
        (patterns, "", "/^spam/ x\n/@b\\.example$/ x\n", "patterns/p:2"),
        (
            r#"check sender-access="patterns/p""#,
            "",
            "/^b[.]example$/ REJECT\n",
            "the whole address",
        ),
        (
            r#"check sender-access="patterns/p""#,
            "",
            "/^<>$/ REJECT\n/^spam/ REJECT\n/^.*x$/ REJECT\n",
            "",
        ),
        (r#"check client-access="t""#, "", "[192.0.2.1] REJECT\n", "without brackets"),
        (r#"check client-access="t""#, "", "192.0.2 REJECT\nunknown REJECT\n", ""),
        (r#"deny lookup="{search:domain:t:{helo}}""#, "", "[gw.example]:587 encrypt\n", ""),
        (aliases, "", "info: $local_part@b.example\n", "a value has no variables"),
        (
            r#"check recipient-access="patterns/p""#,
            "",
            "/@lists.example.com$/ OK\n",
            "listsxexample.com",
        ),
        (patterns, "", "10.0.0.0/8 x\n", "no IP addresses"),
    ] {
        expect(&warnings(rules, "", top, table).await, expected, table);
    }
}

#[tokio::test]
async fn subroutines_are_checked_in_the_stages_of_their_callers() {
    for (stages, expected) in [
        (r#"connect { accept acl="s" }"#, "senders=\"\" needs a sender"),
        (r#"connect { accept acl="s" }; mail { accept acl="s" }"#, ""),
        (r#"connect { deny helo-equals="x"; accept }"#, "move it to the stage helo"),
    ] {
        let top = format!(r#"acl "s" {{ accept senders="" }}; acl "mx" {{ {stages} }}"#);
        expect(&warnings("", "", &top, "").await, expected, stages);
    }
}

/// Returns the warnings about an ACL for strangers that has these further stages.
async fn warnings_of_stages(stages: &str, table: &str) -> String {
    let rcpt = if stages.contains("rcpt") { "" } else { r#"rcpt { accept domains="+local" }"# };
    let top = format!(
        r#"personality "mx" name="mx.a.example"
        acl "mx" {{ {stages}
            {rcpt} }}
        acl "forgetful" {{ deny senders="a@b.example" }}
        acl "complete" {{ deny senders="a@b.example"; accept }}
        acl "unused" {{ data {{ deny senders="a@b.example" }} }}"#
    );
    warnings("", "", &top, table).await
}

#[tokio::test]
async fn a_stage_that_can_never_accept_is_reported() {
    for (stages, expected) in [
        (r#"data { deny attachments="*.exe" }"#, r#"policy.kdl:3: the stage data of acl "mx""#),
        (r#"data { discard attachments="*.exe" }"#, "end the stage with `accept`"),
        (r#"connect { warn log="hello" }"#, "the stage connect"),
        (r#"rcpt { require domains="+local" }"#, "the stage rcpt"),
        (r#"mail { require acl="complete" }"#, "end the stage with"),
        (r#"mail { check sender-access="t" }"#, "end the stage with"),
        (r#"mail { accept acl="forgetful" }"#, r#"end acl "forgetful" with"#),
        (r#"mail { require acl="forgetful"; accept }"#, r#"end acl "forgetful" with"#),
        ("data { }", "refuses everything"),
    ] {
        expect(&warnings_of_stages(stages, "b.example REJECT\n").await, expected, stages);
    }
}

#[tokio::test]
async fn a_stage_that_may_accept_or_means_to_refuse_is_not_reported() {
    for (stages, table) in [
        (r#"data { deny attachments="*.exe"; accept }"#, ""),
        (r#"auth { accept encrypted=#true }"#, ""),
        (r#"auth { deny message="No logins here" }"#, ""),
        (r#"connect { defer message="Closed for maintenance" }"#, ""),
        (r#"rcpt { check action="REJECT Closed" }"#, ""),
        (r#"rcpt { discard domains="+local" }"#, ""),
        ("rcpt { }", ""),
        ("data { discard }", ""),
        (r#"quit { warn log="bye" }; notquit { warn log="lost" }"#, ""),
        (r#"mail { accept acl="complete" }"#, ""),
        (r#"mail { accept acl="!forgetful" }"#, ""),
        (r#"mail { check sender-access="t" }"#, "b.example REJECT\nc.example OK\n"),
        (r#"mail { check sender-access="t" }"#, ""),
        (r#"mail { check policy-service="127.0.0.1:10023" }"#, ""),
    ] {
        expect(&warnings_of_stages(stages, table).await, "", stages);
    }
}

#[test]
fn shipped_policies_have_no_warnings() {
    let deploy = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy");
    for name in
        ["starter", "cambridge", "microsoft365", "exim/relay", "exim/satellite", "exim/smarthost"]
    {
        assert_eq!(crate::example::load(&deploy.join(name)).unwrap().warnings(), [], "{name}");
    }
}

#[tokio::test]
async fn condition_after_the_last_modifier_of_a_warn_rule_gets_a_warning() {
    for (rule, expected) in [
        (r#"warn label="large" size-over="10M""#, "write the modifier last"),
        (r#"warn size-over="10M" label="large""#, ""),
        (r#"warn log="seen" rate-over="5/1h""#, ""),
    ] {
        expect(&warnings(rule, "", "", "").await, expected, rule);
    }
}

#[tokio::test]
async fn ignored_negation_of_a_parent_is_reported() {
    let router = r#"dnslookup "others" from-parent="!all@a.example" transport="smtp""#;
    let found = warnings("", router, "", "").await;
    assert!(found.contains("from-parent cannot be negated"), "{found}");
}
