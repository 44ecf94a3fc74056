//! Chooses the sender that the next hop gets, for deliveries and for callouts alike.
//!
//! Our own senders can get a BATV *tag*, by which bounces to them are recognised as genuine.
//! Foreign senders of forwarded mail are rewritten with SRS, so that the mail passes SPF.

use ppsw_mail::{AddrSpec, canonical};

use crate::{
    accounts::UserPage,
    acl::settings::Settings,
    language::{
        list::{List, Subject},
        template::found as means_yes,
    },
    route::Routes,
};

/// Whether mail of a user gets tagged return paths. The user's own choice on the spam page takes
/// precedence over `users/settings`.
pub(super) fn tags(routes: Routes<'_>, user: &str) -> bool {
    let definitions = routes.definitions;
    if definitions.options.user_pages.contains(&UserPage::Spam)
        && let Some(chosen) = routes.record_at(user).and_then(|it| it.tags_sender)
    {
        return chosen;
    }
    let settings = definitions.tables.get("users/settings", user).map(Settings::parse);
    settings.unwrap_or_default().get("tag-sender").is_some_and(means_yes)
}

/// Returns the key in `users/settings` by which a submitted message gets a tagged return path.
pub(super) fn tagging_user<'a>(
    routes: Routes<'_>,
    sender: &'a str,
    user: &'a str,
) -> Option<&'a str> {
    [user, sender].into_iter().find(|key| !user.is_empty() && tags(routes, key))
}

/// Returns the SRS or BATV form of a sender, if the next hop gets one. `user` is empty unless an
/// authenticated user has submitted the message.
pub(super) fn tagged(
    routes: Routes<'_>,
    sender: &str,
    user: &str,
    recipient: &str,
    forwarded: bool,
) -> Option<String> {
    let definitions = routes.definitions;
    let return_paths = definitions.return_paths.get()?;
    let lists = &definitions.option_lists;
    let srs_domain = definitions.options.srs_domain.as_ref().filter(|_| forwarded);
    if user.is_empty() && srs_domain.is_none() {
        return None;
    }

    // Bounces to other domains do not come here, so nobody would remove a tag.
    if has_domain_in(routes, &lists.own_domains, sender) {
        let needs_tag = tagging_user(routes, sender, user).is_some()
            && !has_domain_in(routes, &lists.batv_exempt, recipient);
        return if needs_tag { return_paths.tagged(sender) } else { None };
    }
    let domain = srs_domain?;
    if has_domain_in(routes, &lists.own_domains, recipient) {
        return None;
    }
    return_paths.forwarded(sender, domain)
}

fn has_domain_in(routes: Routes<'_>, list: &List, address: &str) -> bool {
    let domain = AddrSpec::new(address).domain();
    routes.definitions.holds(list, Subject::Domain(&canonical(domain)))
}
