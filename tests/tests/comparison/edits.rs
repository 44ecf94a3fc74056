//! The changes by which sites turn on what the starter policy leaves off.

use std::collections::BTreeMap;

/// A change of a policy directory.
pub(crate) enum Edit {
    /// Replaces a text in `policy.kdl`. `$0` stands for that text.
    Replace(&'static str, &'static str),
    /// Adds lines to a file.
    Append(&'static str, &'static str),
}

use Edit::{Append, Replace};

/// Mail from outside gets a banner, and only Ben's also gets a tag. Our mail gets a disclaimer.
pub(crate) const ADDITIONS: &[Edit] = &[
    Append("policy.kdl", r#"text "legal" plain="Example University is a registered charity.""#),
    Append(
        "policy.kdl",
        r#"text "outside" plain="This message comes from outside the university.""#,
    ),
    Append("tables/disclaimers", "example.edu: legal"),
    Replace(r#"smtp "smtp""#, r#"$0 disclaimer="disclaimers""#),
    Replace(
        r#"lmtp "store""#,
        r#"lmtp "tagging" port=24 external-banner="outside" external-tag="[EXTERNAL]"
        $0 external-banner="outside""#,
    ),
    Replace(
        r#"manualroute "mailboxes""#,
        r#"manualroute "tagged" domains="{qualify_domain}" local-parts="ben" \
            route="store.example.edu" transport="tagging"
        $0"#,
    ),
];

pub(crate) const LISTS: &[Edit] = &[
    Append("tables/domainlist", "lists.example.edu"),
    Append("policy.kdl", r#"lists_domain "lists.example.edu""#),
    Replace("\nrouters {", "$0\nlists \"lists\" domains=\"lists.example.edu\""),
];

/// These intervals differ so much from each other, and from those for a suspension or a lock, that
/// the time of a retry shows which one applies.
pub(crate) const SLOW_RETRIES: &[Edit] =
    &[Append("policy.kdl", r#"retry { rule "F,14d,8h" domains="+local"; rule "F,5d,2h"; }"#)];

pub(crate) const USER_PAGES: &[Edit] = &[
    Append("policy.kdl", r#"user_pages "spam mail lists passwords""#),
    Append("policy.kdl", r#"hold_expiry "30d""#),
    Append("policy.kdl", r#"filters { spamd "spam" server="127.0.0.1:783"; }"#),
    Replace(r#"/- require passes="virus spam""#, r#"require passes="spam""#),
    Replace("/- forwarding", "forwarding"),
];

pub(crate) const SRS: &[Edit] = &[
    Append("policy.kdl", r#"srs_domain "example.edu""#),
    Append("policy.kdl", r#"own_domains "+local""#),
];

impl Edit {
    pub(crate) fn apply(&self, files: &mut BTreeMap<String, String>) {
        match *self {
            Replace(old, new) => {
                let policy = files.get_mut("policy.kdl").unwrap();
                assert!(policy.contains(old), "expected {old:?} in the starter policy");
                *policy = policy.replacen(old, &new.replace("$0", old), 1);
            }
            Append(file, lines) => {
                *files.entry(file.to_owned()).or_default() += &format!("{lines}\n");
            }
        }
    }
}
