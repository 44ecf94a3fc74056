//! A stranger's local part stays one local part, however a router builds its addresses.

use std::collections::BTreeMap;

use ppsw_mail::{
    AddrSpec,
    local_part::{quoted, unquoted},
};

use super::*;
use crate::{configuration::Configuration, dns::FixedDns, files::POLICY};

#[tokio::test]
async fn local_part_adds_no_address_to_a_redirection() {
    for router in [
        r#"redirect "r" to="{local_part}@new.example""#,
        r#"redirect "r" to="{local_part}""#,
        r#"redirect "r" to="\"{local_part}\"@new.example""#,
        r#"redirect "r" to="{sender_local_part}@new.example""#,
        r#"redirect "r" local-part-suffix="+*" affix-optional=#true to="{local_part}{suffix}@new.example""#,
        r#"redirect "r" to="{table:patterns/local:{local_part}}""#,
        r#"redirect "r" to="{table:patterns/whole:{address}}""#,
        r#"redirect "r" to="{search:address:patterns/whole:{address}}""#,
        r#"aliases "r" tables="patterns/whole""#,
        r#"aliases "r" tables="domains""#,
    ] {
        let policy = format!(
            "qualify_domain \"new.example\"\ntransports {{ smtp \"smtp\" }}\nrouters {{\n\
             {router} domains=\"old.example\"\nmanualroute \"m\" route=\"192.0.2.1\" transport=\"smtp\"\n}}"
        );
        let files = [
            (POLICY, policy.as_str()),
            ("patterns/local", "/^(.*)$/ $1@new.example\n"),
            ("patterns/whole", "/^(.*)@old.example$/ $1@new.example\n"),
            ("tables/domains", "@old.example @new.example\n"),
        ];
        let files = BTreeMap::from(files.map(|(name, text)| (name.to_owned(), text.into())));
        let configuration = Configuration::from_files(&files).unwrap_or_else(|it| panic!("{it:?}"));
        for local in [
            "plain",
            "u@far.example,ben",
            "u@far.example",
            "ben+x, u@far.example, y",
            "a\",u@far.example,\"b",
            "a\\",
            "x <u@far.example>",
            ":fail: no",
        ] {
            let address = format!("{}@old.example", quoted(local));
            let context = MessageContext { sender: &address, ..MessageContext::default() };
            let routes = configuration.routes();
            let targets = route(routes, &FixedDns::default(), &context, &address).await;
            let [target] = &targets[..] else { panic!("{router}, {local}: {targets:?}") };
            let (found, domain) = AddrSpec::new(&target.address).parts().unwrap();
            assert_eq!((&*unquoted(found), domain), (local, "new.example"), "{router}: {target:?}");
            assert!(local == "plain" || found == quoted(local), "{router}: {found}");
        }
    }
}
