//! Tests of people who keep their mailbox when their password is removed.

use super::*;

const HOME: &str = "home@x.example";

fn site_with_forwarding() -> Site {
    let mut site = Site::with(&[KIM]);
    site.set(PASSWORDS, "kim", "$6$a$b").set(CHOIR, KIM, "").push();
    site.forward(&site.account(KIM), HOME);
    site
}

fn notes_of_push(site: &mut Site) -> Vec<String> {
    let notes = site.running.removed_passwords(&compiled(&site.draft, &site.stored), Cause::Push);
    site.push();
    notes
}

#[test]
fn forwarding_and_sign_on_pause_while_the_password_is_missing() {
    let mut site = site_with_forwarding();
    site.unset(PASSWORDS, "kim").prepare(Cause::Push);
    assert_eq!(site.reaches(KIM), HOME, "the push has failed");
    for hash in ["$6$a$b", "$6$c$d", "*"] {
        site.unset(PASSWORDS, "kim").push();
        assert_eq!(site.reaches(KIM), KIM);
        assert!(site.running.is_shut_out("kim") && site.running.is_shut_out(KIM));
        site.set(PASSWORDS, "kim", hash).push();
        assert_eq!(site.reaches(KIM), HOME, "{hash}");
        assert!(!site.running.is_shut_out(KIM), "{hash}");
    }
}

#[test]
fn restore_ends_the_pause_without_a_password() {
    let mut site = site_with_forwarding();
    site.unset(PASSWORDS, "kim").push();
    site.restore("kim");
    assert_eq!(site.reaches(KIM), HOME);
    assert!(!site.running.is_shut_out("kim"));
    assert_eq!(notes_of_push(&mut site), [""; 0]);
}

#[test]
fn restore_gives_a_dormant_person_nothing_of_their_predecessor() {
    let mut site = site_with_forwarding();
    site.unset(PASSWORDS, "kim").unset(BOXES, KIM).push();
    site.set(PASSWORDS, "kim", "$6$c$d").set(BOXES, KIM, "ok").push();
    site.forward(&site.account(KIM), "second@x.example");
    site.unset(PASSWORDS, "kim").push();
    site.restore("kim");
    assert_eq!(site.reaches(KIM), "second@x.example");
}

#[test]
fn rollback_pauses_only_those_who_had_lost_their_password() {
    let mut site = Site::with(&[KIM]);
    let without_password = site.push();
    site.forward(&site.account(KIM), HOME);
    for hash in ["$6$a$b", "$6$c$d"] {
        site.set(PASSWORDS, "kim", hash).push();
        site.roll_back(&without_password);
        assert_eq!(site.reaches(KIM), HOME, "{hash}");
    }

    for hash in ["$6$a$b", "$6$c$d"] {
        let mut site = site_with_forwarding();
        let removed = site.unset(PASSWORDS, "kim").push();
        site.set(PASSWORDS, "kim", hash).push();
        site.roll_back(&removed);
        assert_eq!(site.reaches(KIM), KIM, "{hash}");
    }
}

#[test]
fn erased_leaver_stays_shut_out() {
    let mut site = site_with_forwarding();
    site.unset(PASSWORDS, "kim").push();
    let moment = site.moment(Cause::Change);
    site.store(site.running.remove_account(&site.account(KIM), moment).unwrap());
    assert!(site.running.is_shut_out("kim"));
    site.set(PASSWORDS, "kim", "$6$c$d").push();
    assert!(!site.running.is_shut_out("kim"));
}

#[test]
fn newcomer_without_a_password_is_not_dormant() {
    let mut site = site_with_forwarding();
    site.unset(PASSWORDS, "kim").push();
    site.unset(BOXES, KIM).push();
    site.set(BOXES, KIM, "ok").push();
    site.forward(&site.account(KIM), "new@x.example");
    assert_eq!(site.reaches(KIM), "new@x.example");
}

#[test]
fn push_names_the_forwarding_that_ends_and_the_rights_that_stay() {
    let mut site = site_with_forwarding();
    assert_eq!(notes_of_push(site.set(PASSWORDS, "kim", "*")), [""; 0]);
    let notes = notes_of_push(site.unset(PASSWORDS, "kim"));
    let [note] = &notes[..] else { panic!("{notes:?}") };
    assert!(note.contains(&format!("no longer forwarded to {HOME}")), "{note}");
    assert!(note.contains(&format!("their rights in {CHOIR}")), "{note}");
    assert_eq!(notes_of_push(&mut site), [""; 0]);
}

#[test]
fn removal_under_the_last_release_keeps_its_effect_and_is_reported() {
    let mut site = site_with_forwarding();
    site.unset(PASSWORDS, "kim").push();
    for value in site.stored.values_mut() {
        *value = value.replace(" dormant=kim", "");
    }
    site.running = compiled(&site.active, &site.stored);
    let notes = notes_of_push(&mut site);
    assert!(notes.concat().contains(&format!("still forwarded to {HOME}")), "{notes:?}");
    assert_eq!(site.reaches(KIM), HOME);
}

#[test]
fn rename_moves_the_credentials_of_a_password_that_was_removed_first() {
    for keeps_mailbox in [true, false] {
        let mut site = site_with_credentials();
        site.unset(PASSWORDS, "kim").set(BOXES, LEE, "ok").set(PASSWORDS, "lee", "$6$e$f").push();
        if !keeps_mailbox {
            site.unset(BOXES, KIM).push();
        }
        site.rename(KIM, LEE);
        assert!(working_credentials(&site, "lee")[1], "{keeps_mailbox}");
    }
}

#[test]
fn rename_does_not_revive_the_credentials_of_a_replaced_password() {
    for keeps_mailbox in [true, false] {
        let mut site = site_with_credentials();
        site.unset(PASSWORDS, "kim").push();
        site.set(PASSWORDS, "kim", "$6$c$d").push();
        if !keeps_mailbox {
            site.unset(BOXES, KIM);
        }
        site.unset(PASSWORDS, "kim").set(BOXES, LEE, "ok").set(PASSWORDS, "lee", "$6$e$f").push();
        site.rename(KIM, LEE);
        assert_eq!(working_credentials(&site, "lee"), [false; 2], "{keeps_mailbox}");
        site.restore("lee");
        assert!(working_credentials(&site, "lee")[1], "{keeps_mailbox}");
    }
}
