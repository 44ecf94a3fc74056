//! Decides whether a post is distributed, held, refused or discarded.
//!
//! The first check that objects decides. Those that refuse or discard a post come first, so that
//! moderators never see such mail. Then come the reasons to hold it, and last the size of the list.

use ppsw_policy::{Configuration, lists::AutomaticPosts, tables::Tables};

use crate::{Automatic, List, Posting, Received, SETTINGS, Settings, is_banned};

/// List size above which the author must confirm a post, because a mistake would reach so many
/// people.
const UNCONFIRMED_MEMBERS_MAX: usize = 10_000;

/// Decision about a message to a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PostVerdict {
    Distribute,
    /// A moderator decides. The text says why.
    Moderate(String),
    /// The author has to confirm that the post should go to this number of members.
    Confirm(usize),
    /// The sender gets it back with this reason.
    Refuse(String),
    /// The message is dropped silently, which avoids backscatter. The text says why, for the log.
    Discard(&'static str),
}

/// Decides about a message by its envelope sender and its size, before any of it is parsed.
/// Returns `None` if the decision depends on its content.
#[must_use]
pub fn judge_envelope(
    list: &List<'_>,
    settings: &Settings,
    sender: &str,
    size: u64,
) -> Option<PostVerdict> {
    if sender.is_empty() {
        return Some(PostVerdict::Discard("it is a bounce or an automatic reply"));
    }
    let limit_kib = settings.size_kib;
    if size > limit_kib << 10 {
        let list = list.address();
        return Some(PostVerdict::Refuse(format!(
            "5.3.4 {list} accepts messages of at most {limit_kib} KiB; send a link instead of a large attachment"
        )));
    }
    None
}

/// Decides about a message. `sender` is the envelope sender, and empty for a bounce.
#[must_use]
pub fn judge(
    configuration: &Configuration,
    list: &List<'_>,
    settings: &Settings,
    sender: &str,
    message: &Received,
) -> PostVerdict {
    let tables = configuration.tables();
    let mut senders = message.authors.iter().map(String::as_str).chain([sender]);
    if senders.any(|address| is_banned(tables, list, address)) {
        return PostVerdict::Discard("its sender is banned from the list");
    }
    if message.has_been_through(list) {
        let list = list.address();
        return PostVerdict::Refuse(format!(
            "5.4.6 mail loop: this message has been through the list {list} already"
        ));
    }
    if message.automatic == Automatic::Reply {
        return PostVerdict::Discard("it is an automatic reply");
    }
    if let Some(verdict) = judge_envelope(list, settings, sender, message.size as u64) {
        return verdict;
    }

    if let Some(invalid) = Settings::invalid(tables, &list.table(SETTINGS)).first() {
        return PostVerdict::Moderate(format!(
            "the settings of the list have an error in line {}",
            invalid.line
        ));
    }
    if !may_post(configuration, list, settings, message) {
        return PostVerdict::Moderate(match settings.posting {
            Posting::Moderated => "this list is moderated".to_owned(),
            _ if message.is_on_behalf => format!("{sender} has sent it for somebody else"),
            _ if message.authors.is_empty() => "its From header has no address".to_owned(),
            _ if message.authors.len() > 1 => "it has several authors".to_owned(),
            _ => format!("{} may not post without approval", message.authors.join(", ")),
        });
    }

    if message.is_spam {
        return PostVerdict::Moderate("it looks like spam".to_owned());
    }
    if message.asks_to_leave {
        return PostVerdict::Moderate("it looks like a request to unsubscribe".to_owned());
    }
    if message.automatic == Automatic::PossibleReply && settings.automatic != AutomaticPosts::Allow
    {
        return PostVerdict::Moderate("it looks like an automatic reply".to_owned());
    }
    if message.automatic == Automatic::Generated && settings.automatic == AutomaticPosts::Hold {
        return PostVerdict::Moderate("a program has written it".to_owned());
    }

    match tables.len(&list.table("members")) {
        ..=UNCONFIRMED_MEMBERS_MAX => PostVerdict::Distribute,
        member_count if message.authors.len() == 1 => PostVerdict::Confirm(member_count),
        _ => PostVerdict::Moderate("it has no single author who could confirm it".to_owned()),
    }
}

/// Whether the posting policy of a list lets a message through without a moderator.
fn may_post(
    configuration: &Configuration,
    list: &List<'_>,
    settings: &Settings,
    message: &Received,
) -> bool {
    // Anybody can add a second author, and only one of them may have been authenticated.
    let author = match message.authors.as_slice() {
        [author] if !message.is_on_behalf => author,
        _ => return settings.posting == Posting::Everybody,
    };
    if policy_allows_address(configuration, list, settings, author) {
        return true;
    }

    // The author's other addresses count only for mail from this site, because spammers forge
    // aliases such as `webmaster`, which often lead to a manager.
    if !message.is_from_site {
        return false;
    }
    let addresses = configuration.addresses_of_author(author);
    addresses.iter().any(|address| policy_allows_address(configuration, list, settings, address))
        && !addresses.iter().any(|address| is_banned(configuration.tables(), list, address))
}

/// Whether the posting policy of a list covers one address.
fn policy_allows_address(
    configuration: &Configuration,
    list: &List<'_>,
    settings: &Settings,
    author: &str,
) -> bool {
    let tables = configuration.tables();
    match settings.posting {
        Posting::Everybody => true,
        Posting::Members => {
            is_in_list_table(tables, list, "members", author) || is_owner(tables, list, author)
        }
        Posting::Staff => configuration.is_staff(author) || is_owner(tables, list, author),
        Posting::Owners => is_owner(tables, list, author),
        Posting::Moderated => false,
    }
}

fn is_owner(tables: &Tables, list: &List<'_>, address: &str) -> bool {
    is_in_list_table(tables, list, "managers", address)
        || is_in_list_table(tables, list, "moderators", address)
}

fn is_in_list_table(tables: &Tables, list: &List<'_>, table: &str, address: &str) -> bool {
    tables.find(&list.table(table), address).is_some_and(|found| !found.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: List<'static> = List { name: "p", domain: "l.example" };

    fn configuration(posting: &str) -> std::sync::Arc<Configuration> {
        let settings = format!("posting: {posting}\nsize: 1\n");
        let files = [
            ("policy.kdl", "qualify_domain \"l.example\"\nlists_staff \"*@staff.example\""),
            ("lists/p/members", "Anna <anna@x.example>\nben@x.example\n"),
            ("lists/p/managers", "carl@x.example\n"),
            ("lists/p/bans", "spam.example\n"),
            ("lists/p/settings", settings.as_str()),
        ];
        let files = files.map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec()));
        Configuration::from_files(&files.into()).unwrap_or_else(|errors| panic!("{errors:?}"))
    }

    #[test]
    fn posting_decides_who_needs_a_moderator() {
        for (posting, allowed) in [
            ("everybody", &["ben", "carl", "dora", "eve"][..]),
            ("members", &["ben", "carl"]),
            ("staff", &["carl", "dora"]),
            ("owners", &["carl"]),
            ("moderated", &[]),
            ("moderatd", &[]),
        ] {
            let configuration = configuration(posting);
            let settings = Settings::of(configuration.tables(), &LIST);
            for (name, address) in [
                ("ben", "ben@x.example"),
                ("carl", "carl@x.example"),
                ("dora", "dora@staff.example"),
                ("eve", "eve@y.example"),
            ] {
                let message = Received { authors: vec![address.to_owned()], ..Received::default() };
                let verdict = judge(&configuration, &LIST, &settings, address, &message);
                let is_free = verdict == PostVerdict::Distribute;
                assert_eq!(is_free, allowed.contains(&name), "{posting}, {name}: {verdict:?}");
            }
        }
    }

    #[test]
    fn member_may_post_from_any_address_of_their_account() {
        let policy = r#"
            qualify_domain "x.example"
            routers {
                redirect "aliases" to="{table:aliases:{local_part}}"
                manualroute "boxes" route="{table:users/stores:{local_part}}" transport="store"
            }
            transports { lmtp "store" }"#;
        let files = [
            ("policy.kdl", policy),
            ("users/stores", "anna 192.0.2.1\nben 192.0.2.1\ncarl 192.0.2.1\ndora 192.0.2.1\n"),
            ("tables/aliases", "a.berg anna\nb.miller ben\nc.doe carl\nteam anna, ben\n"),
            ("lists/p/members", "a.berg@x.example\nben@x.example\ncarl@x.example\n"),
            ("lists/p/bans", "carl@x.example\n"),
            ("lists/p/settings", "posting: members\n"),
        ];
        let files = files.map(|(path, text)| (path.to_owned(), Vec::from(text)));
        let configuration = Configuration::from_files(&files.into()).unwrap();
        let settings = Settings::of(configuration.tables(), &LIST);
        for (name, is_from_site, is_free) in [
            ("anna", true, true),
            ("b.miller", true, true),
            ("ben+x", true, true),
            ("b.miller", false, false),
            ("c.doe", true, false),
            ("dora", true, false),
            ("team", true, false),
        ] {
            let author = format!("{name}@x.example");
            let post = Received { authors: vec![author.clone()], is_from_site, ..<_>::default() };
            let verdict = judge(&configuration, &LIST, &settings, &author, &post);
            assert_eq!(verdict == PostVerdict::Distribute, is_free, "{name}: {verdict:?}");
            let passed_on = Received { is_on_behalf: true, ..post };
            let verdict = judge(&configuration, &LIST, &settings, "dora@x.example", &passed_on);
            assert!(matches!(verdict, PostVerdict::Moderate(_)), "{name}: {verdict:?}");
        }
    }

    #[test]
    fn second_address_neither_grants_rights_nor_lifts_a_ban() {
        let configuration = configuration("owners");
        let settings = Settings::of(configuration.tables(), &LIST);
        let judge = |sender: &str, from: &str| {
            let message = Received::read(format!("From: {from}\r\n\r\n").as_bytes());
            judge(&configuration, &LIST, &settings, sender, &message)
        };
        for from in ["eve@y.example, carl@x.example", "carl@x.example\r\nFrom: eve@y.example", "<>"]
        {
            assert!(matches!(judge("eve@y.example", from), PostVerdict::Moderate(_)), "{from}");
        }
        for (sender, from) in
            [("a@spam.example", "carl@x.example"), ("a@x.example", "a@x.example, a@spam.example")]
        {
            assert!(
                matches!(judge(sender, from), PostVerdict::Discard(why) if why.contains("banned"))
            );
        }
    }

    #[test]
    fn loops_and_automatic_replies_end() {
        let configuration = configuration("everybody");
        let settings = Settings::of(configuration.tables(), &LIST);
        let judge = |sender: &str, message: Received| {
            judge(&configuration, &LIST, &settings, sender, &message)
        };
        let message = Received { authors: vec!["a@x.example".to_owned()], ..Received::default() };
        let looping = Received { lists: vec!["p@l.example".to_owned()], ..message.clone() };
        assert!(
            matches!(judge("a@x.example", looping), PostVerdict::Refuse(why) if why.contains("has been through"))
        );
        assert!(matches!(judge("", message.clone()), PostVerdict::Discard(_)));
        let reply = Received { automatic: Automatic::Reply, ..message.clone() };
        assert!(matches!(judge("a@x.example", reply), PostVerdict::Discard(_)));
        let report = Received { automatic: Automatic::Generated, ..message.clone() };
        let doubtful = Received { automatic: Automatic::PossibleReply, ..message.clone() };
        for (automatic, expected) in [
            (settings.automatic, [false, true]),
            (AutomaticPosts::Hold, [true, true]),
            (AutomaticPosts::Allow, [false, false]),
        ] {
            let settings = Settings { automatic, ..settings.clone() };
            for (post, is_held) in [&report, &doubtful].into_iter().zip(expected) {
                let verdict = super::judge(&configuration, &LIST, &settings, "a@x.example", post);
                assert_eq!(matches!(verdict, PostVerdict::Moderate(_)), is_held, "{automatic:?}");
                assert_eq!(verdict == PostVerdict::Distribute, !is_held, "{automatic:?}");
            }
        }
        let large = Received { size: 2_000, ..message.clone() };
        assert!(
            matches!(judge("a@x.example", large), PostVerdict::Refuse(why) if why.contains("1 KiB"))
        );
        let leaving = Received::read(b"From: a@x.example\r\nSubject: Unsubscribe\r\n\r\n");
        assert!(matches!(judge("a@x.example", leaving), PostVerdict::Moderate(_)));
        let spam = Received { is_spam: true, ..message };
        assert!(matches!(judge("a@x.example", spam), PostVerdict::Moderate(_)));
    }
}
