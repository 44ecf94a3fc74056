//! Tests how the history of accounts forgets, leaves out, and repairs entries.

use super::*;
use crate::accounts::history::NAMES;

fn has_history(site: &Site, address: &str) -> bool {
    History::of(site.running.tables(), address) != History::default()
}

#[test]
fn leaver_is_forgotten_unless_something_refers_to_them() {
    let names = ["plain", "chooser", "manager", "deputy", "renamed", "new", "user"];
    let addresses = names.map(|name| format!("{name}@east.example"));
    let [plain, chooser, manager, deputy, renamed, new, user] = &addresses;
    let mut site = Site::with(&addresses.each_ref().map(String::as_str));
    site.set(CHOIR, manager, "").push();
    site.forward(&site.account(chooser), "home@x.example");
    site.forward(&site.account(user), deputy);
    site.rename(renamed, new);
    for leaver in &addresses[..5] {
        site.unset(BOXES, leaver);
    }
    site.push();
    site.now_ms += REMEMBERED_MS - 1_000;
    site.push();
    assert!(has_history(&site, plain));
    site.now_ms += 1_000;
    site.push();
    let kept = [plain, chooser, manager, deputy, renamed].map(|it| has_history(&site, it));
    assert_eq!(kept, [false, true, true, true, true]);
}

#[test]
fn of_very_many_removed_aliases_only_those_of_leavers_are_recorded() {
    let mut site = Site::with(&[KIM, LEE, NAMESAKE]);
    for number in 0..21_000 {
        site.set(ALIASES, &format!("a{number}@east.example"), LEE);
    }
    site.set(ALIASES, LEE, LEE).set(ALIASES, "kim.park@east.example", KIM).push();
    let mail = site.accept("kim.park@east.example");
    site.draft.retain(|(table, _), _| table != ALIASES);
    site.unset(BOXES, KIM).set(ALIASES, "@east.example", NAMESAKE).set(ALIASES, LEE, LEE).push();
    assert!(site.running.tables().len(NAMES) < 10);
    assert_eq!(site.delivers(&mail), WAITS);
}

/// Returns a site with mail for Kim, whose password 0.5.0 has seen disappear, and that version.
fn after_removal_under_old_release() -> (Site, Queued, Arc<Configuration>) {
    let mut site = Site::with(&[KIM]);
    let mail = site.accept(KIM);
    let value = Some("owner=kim,0,1005,ab,login,address,mailbox".to_owned());
    site.store(vec![Entry { table: NAMES.to_owned(), key: KIM.to_owned(), value }]);
    let version = Arc::clone(&site.running);
    (site, mail, version)
}

#[test]
fn password_that_the_old_release_has_seen_removed_is_reissued() {
    let (mut site, mail, _) = after_removal_under_old_release();
    site.set(PASSWORDS, "kim", "$6$new$hash").push();
    assert_eq!(site.delivers(&mail), KIM);
}

#[test]
fn mail_that_the_old_release_has_withheld_is_freed_if_the_mailbox_stayed() {
    let (mut site, mail, with_mailbox) = after_removal_under_old_release();
    site.set(PASSWORDS, "kim", "$6$new$hash").push();
    let key = (NAMES.to_owned(), KIM.to_owned());
    let value = Some(site.stored[&key].replace(",heir", ""));
    site.store(vec![Entry { table: key.0, key: key.1, value }]);
    assert_eq!(site.delivers(&mail), WAITS);

    let at_ms = site.running.doubtful_arrivals().pop_first().unwrap();
    let without_mailbox = Site::with(&[]).running;
    assert_eq!(site.running.free_withheld_mail(at_ms, Some((&without_mailbox, &site.running))), []);
    site.store(site.running.free_withheld_mail(at_ms, Some((&with_mailbox, &site.running))));
    assert_eq!(site.delivers(&mail), KIM);
    assert!(site.running.doubtful_arrivals().is_empty());
}

#[test]
fn only_a_return_within_the_grace_period_and_with_the_same_password_is_a_repair() {
    for (old, new, is_in_period, is_repair) in [
        (None, None, true, true),
        (None, None, false, false),
        (None, Some("$6$new"), true, false),
        (Some("$6$old"), None, true, false),
        (Some("$6$old"), Some("$6$new"), true, false),
    ] {
        let mut site = Site::with(&[KIM, LEE]);
        if let Some(hash) = old {
            site.set(PASSWORDS, KIM, hash).push();
        }
        let mail = site.accept(KIM);
        let left_ms = site.unset(BOXES, KIM).unset(PASSWORDS, KIM).activate(Cause::Change).now_ms;
        if let Some(hash) = new {
            site.set(PASSWORDS, KIM, hash);
        }
        let since_ms = if is_in_period { left_ms } else { left_ms + 1 };
        site.set(BOXES, KIM, "ok").activate(Cause::ChangeInGrace { since_ms });
        assert_eq!(site.delivers(&mail) == KIM, is_repair, "{old:?} {new:?} {is_in_period}");
    }
}
