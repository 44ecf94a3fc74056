//! Chooses the sender that the next hop gets, for deliveries and for callouts alike.

use ppsw_mail::{AddrSpec, canonical};

use crate::{
    accounts::UserPage,
    acl::settings::Settings,
    language::{
        list::{List, Subject},
        template::found,
    },
    route::Routes,
};

/// Whether mail of a user gets tagged return paths.
pub(super) fn tags(routes: Routes<'_>, user: &str) -> bool {
    let definitions = routes.definitions;
    if definitions.options.user_pages.contains(&UserPage::Spam)
        && let Some(chosen) = routes.record_at(user).and_then(|it| it.tags_sender)
    {
        return chosen;
    }
    let settings = definitions.tables.get("users/settings", user).map(Settings::parse);
    settings.unwrap_or_default().get("tag-sender").is_some_and(found)
}

/// Returns the key in `users/settings` by which a submitted message gets a tagged return path.
pub(super) fn tagging_user<'a>(
    routes: Routes<'_>,
    sender: &'a str,
    user: &'a str,
) -> Option<&'a str> {
    [user, sender].into_iter().find(|key| !user.is_empty() && tags(routes, key))
}

/// Returns the SRS or BATV form of a sender, if the next hop gets one.
pub(super) fn tagged(
    routes: Routes<'_>,
    sender: &str,
    user: &str,
    recipient: &str,
    forwarded: bool,
) -> Option<String> {
    let definitions = routes.definitions;
    let paths = definitions.return_paths.get()?;
    let lists = &definitions.option_lists;
    let srs_domain = definitions.options.srs_domain.as_ref().filter(|_| forwarded);
    if user.is_empty() && srs_domain.is_none() {
        return None;
    }

    // Bounces to other domains do not come here, so nobody would remove a tag.
    if has_domain_in(routes, &lists.own_domains, sender) {
        let wanted = tagging_user(routes, sender, user).is_some()
            && !has_domain_in(routes, &lists.batv_exempt, recipient);
        return if wanted { paths.tagged(sender) } else { None };
    }
    let domain = srs_domain?;
    if has_domain_in(routes, &lists.own_domains, recipient) {
        return None;
    }
    paths.forwarded(sender, domain)
}

fn has_domain_in(routes: Routes<'_>, list: &List, address: &str) -> bool {
    let domain = AddrSpec::new(address).domain();
    routes.definitions.holds(list, Subject::Domain(&canonical(domain)))
}
