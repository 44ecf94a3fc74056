//! Tests of accounts over the life of an organisation.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
};

use ppsw_base::{Owner, Review};

use super::*;
use crate::{
    POLICY,
    configuration::simulated::Permissive,
    route::{self, Acceptance, MessageContext, QueuedRecipient, RouteResult},
};

const SITE: &str = r#"
    qualify_domain "east.example"
    user_domains "east.example west.example"
    user_pages "spam mail passwords"
    recipient_delimiter "-"
    domains "local" "east.example" "west.example"
    hosts "inside" "10.0.0.0/8"
    personality "mx" hosts="+inside" role="smarthost" name="mx.east.example"
    personality "mx" name="mx.east.example"
    acl "mx" { rcpt { accept domains="+local" } }
    routers {
        redirect "former" domains="former.example" to="{local_part}@east.example"
        aliases "aliases" tables="virtual"
        fail "unknown" domains="+local" lookup="!{search:address:boxes:{address}}" message="Unknown"
        forwarding "forwarding"
        manualroute "all" route="203.0.113.25" transport="smtp"
    }
    transports { smtp "smtp" }
"#;

const BOXES: &str = "tables/boxes";
const ALIASES: &str = "tables/virtual";
const CHOIR: &str = "lists/choir/managers";
const KIM: &str = "kim@east.example";
const LEE: &str = "lee@east.example";
const NAMESAKE: &str = "kim@west.example";

/// Values by table and key.
type Lines = BTreeMap<(String, String), String>;

/// A cluster that changes its tables in the same order as the control plane.
struct Site {
    /// The tables of the next push.
    draft: Lines,
    active: Lines,
    stored: Lines,
    running: Arc<Configuration>,
    now_ms: u64,
}

/// A recipient in the queue or in the quarantine.
#[derive(Clone, Debug)]
struct Queued {
    address: String,
    owner: Owner,
    received_ms: u64,
}

const WAITS: &str = "waits";
const FAILS: &str = "fails";

fn compiled(pushed: &Lines, stored: &Lines) -> Arc<Configuration> {
    // Parsing the policy takes much longer than all else.
    static EMPTY: LazyLock<Arc<Configuration>> = LazyLock::new(|| {
        let files = [(POLICY, SITE), (BOXES, ""), (ALIASES, "")];
        let files = files.map(|(path, text)| (path.to_owned(), Vec::from(text)));
        Configuration::from_files(&files.into()).unwrap()
    });
    let mut files: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    for ((table, key), value) in pushed.iter().chain(stored) {
        files.entry(table.clone()).or_default().extend(format!("{key} {value}\n").bytes());
    }
    files.iter().fold(Arc::clone(&EMPTY), |site, (path, content)| {
        site.with_table(path, content, &Review::Done).unwrap()
    })
}

impl Site {
    fn with(mailboxes: &[&str]) -> Self {
        let line = |address: &&str| ((BOXES.to_owned(), (*address).to_owned()), "ok".to_owned());
        let draft: Lines = mailboxes.iter().map(line).collect();
        let running = compiled(&draft, &Lines::new());
        Self { active: draft.clone(), draft, stored: Lines::new(), running, now_ms: 1_000 }
    }

    fn set(&mut self, table: &str, key: &str, value: &str) -> &mut Self {
        self.draft.insert((table.to_owned(), key.to_owned()), value.to_owned());
        self
    }

    fn unset(&mut self, table: &str, key: &str) -> &mut Self {
        self.draft.remove(&(table.to_owned(), key.to_owned()));
        self
    }

    fn moment(&mut self, cause: Cause) -> Moment {
        self.now_ms += 10;
        Moment { now_ms: self.now_ms, cause }
    }

    fn store(&mut self, entries: Vec<Entry>) {
        if entries.is_empty() {
            return;
        }
        for Entry { table, key, value } in entries {
            match value {
                Some(value) => self.stored.insert((table, key), value),
                None => self.stored.remove(&(table, key)),
            };
        }
        self.running = compiled(&self.active, &self.stored);
    }

    fn prepare(&mut self, cause: Cause) -> Moment {
        let moment = self.moment(cause);
        let after = compiled(&self.draft, &self.stored);
        self.store(self.running.turnover(&after, &[], moment));
        assert_eq!(self.running.turnover(&after, &[], moment), [], "a second try changes nothing");
        moment
    }

    fn activate(&mut self, cause: Cause) -> Moment {
        let moment = self.prepare(cause);
        self.active = self.draft.clone();
        self.running = compiled(&self.active, &self.stored);
        moment
    }

    fn push(&mut self) -> (Lines, u64) {
        (self.draft.clone(), self.activate(Cause::Push).now_ms)
    }

    fn roll_back(&mut self, (lines, pushed_ms): &(Lines, u64)) {
        self.draft = lines.clone();
        let moment = self.activate(Cause::Rollback { pushed_ms: *pushed_ms });
        let moment = Moment { cause: Cause::RolledBack, ..moment };
        self.store(self.running.turnover(&self.running, &[], moment));
    }

    fn account(&self, name: &str) -> Account {
        self.running.account(name).unwrap()
    }

    fn forward(&mut self, account: &Account, to: &str) {
        let value = Some(format!("forward={to},no"));
        self.store(vec![Entry { table: account.table(), key: account.key(), value }]);
    }

    fn rename(&mut self, old: &str, new: &str) {
        let old = self.running.account_on_file(old).unwrap();
        let moment = self.moment(Cause::Change);
        self.store(
            self.running.rename_account(&old, &self.account(new), &<_>::default(), moment).unwrap(),
        );
    }

    fn restore(&mut self, name: &str) {
        let moment = self.moment(Cause::Change);
        self.store(self.running.restore_account(name, moment).unwrap());
    }

    fn reaches(&self, address: &str) -> String {
        let context = MessageContext::default();
        let routing = route::route(self.running.routes(), &Permissive, &context, address);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let targets: Vec<_> = runtime.block_on(routing).into_iter().map(|it| it.address).collect();
        targets.join(" ")
    }

    /// Accepts a message now.
    fn accept(&mut self, address: &str) -> Queued {
        self.now_ms += 1;
        let owner = self.running.owner(address);
        Queued { address: address.to_owned(), owner, received_ms: self.now_ms }
    }

    /// Returns the final addresses of a queued message, with a word for those that do not get it.
    fn delivers(&self, mail: &Queued) -> String {
        let accepted = Some(Acceptance { owner: &mail.owner, received_ms: mail.received_ms });
        let recipients = [QueuedRecipient { accepted, ..QueuedRecipient::new(&mail.address) }];
        let context = MessageContext::default();
        let routing =
            route::route_recipients(self.running.routes(), &Permissive, &context, &recipients);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let ends = runtime.block_on(routing).concat().into_iter().map(|it| match it.result {
            RouteResult::Defer(_) => WAITS.to_owned(),
            RouteResult::Fail(_) => FAILS.to_owned(),
            _ => it.address,
        });
        ends.collect::<Vec<_>>().join(" ")
    }

    fn sees(&self, account: &Account, mail: &Queued) -> bool {
        self.running.is_owner(account, &mail.owner, &mail.address, mail.received_ms)
    }

    fn manages(&self, user: &str, table: &str) -> bool {
        let known = self.running.known_as(user, &[user.to_owned()]);
        let lines = self.running.tables().lines(table).unwrap_or_default();
        lines.iter().any(|line| known.contains(line)) && self.running.may_use(user, table)
    }
}

#[path = "career_tests.rs"]
mod careers;
#[path = "dormant_tests.rs"]
mod dormant;
#[path = "history_tests.rs"]
mod history;

#[test]
fn every_name_leads_to_one_account() {
    let mut site = Site::with(&[KIM, LEE, NAMESAKE, "kim-jo@east.example"]);
    site.set(ALIASES, "kim.park@east.example", KIM).set(ALIASES, LEE, KIM);
    site.set(ALIASES, "team@east.example", "kim@east.example, kim@west.example");
    site.set(PASSWORDS, "kim", "$6$a$b").push();
    for (name, owner, is_login) in [
        ("Kim", Some(KIM), true),
        (KIM, Some(KIM), true),
        ("kim@Former.example", Some(KIM), true),
        ("kim.park@east.example", Some(KIM), true),
        ("kim-shop@east.example", Some(KIM), false),
        ("kim-jo@east.example", Some("kim-jo@east.example"), false),
        (NAMESAKE, Some(NAMESAKE), false),
        (LEE, Some(LEE), false),
        ("team@east.example", None, false),
        ("kim@elsewhere.example", None, false),
        ("k*", None, false),
        ("", None, false),
    ] {
        assert_eq!(site.running.owner_of(name).as_ref().map(Account::address), owner, "{name}");
        assert_eq!(site.running.synonyms(name)[0] == "kim", is_login, "{name}");
    }
    assert_eq!(site.running.login_for(KIM).as_deref(), Some("kim"));
    assert_eq!(site.running.signed_on_as("kim.park@east.example"), "kim");
    assert_eq!(site.running.account("kim.park@east.example"), None);
    assert_eq!(site.running.aliases_of(&site.account(KIM)), ["kim.park@east.example"]);
    assert_eq!(site.account(NAMESAKE).name(), NAMESAKE);
    site.forward(&site.account(KIM), "home@x.example");
    assert_eq!(site.reaches("kim-shop@east.example"), "home@x.example");
    assert_eq!(site.reaches(NAMESAKE), NAMESAKE);
    assert_eq!(site.running.inside_acls(), ["local"], "the Internet shares the ACL mx");
}

#[test]
fn catch_all_and_successor_give_nobody_a_login() {
    let mut site = Site::with(&[KIM, LEE]);
    site.unset(BOXES, KIM).set(ALIASES, KIM, LEE).set(ALIASES, "@west.example", LEE).push();
    for name in [KIM, "kim@former.example", "guest@west.example"] {
        assert_eq!(site.running.owner_of(name), Some(site.account(LEE)), "{name}");
        assert_eq!(site.running.signed_on_as(name), name);
    }
    assert!(site.running.is_shut_out("kim") && site.running.is_shut_out("kim@former.example"));
    let sees = |at_ms| site.running.owned_at(&site.account(LEE), "kim-x@former.example", at_ms);
    assert_eq!([1, site.now_ms].map(sees), [false, true]);
}

#[test]
fn alias_of_a_leaver_cannot_sign_on() {
    let aliases = ["kept@east.example", "deleted@east.example"];
    let mut site = Site::with(&[KIM]);
    site.set(ALIASES, aliases[0], KIM).set(ALIASES, aliases[1], KIM).push();
    site.unset(BOXES, KIM).unset(ALIASES, aliases[1]).push();
    for alias in aliases {
        assert!(site.running.is_shut_out(&site.running.signed_on_as(alias)), "{alias}");
    }
}

#[test]
fn old_record_of_namesakes_is_reported_until_it_is_assigned() {
    let mut site = Site::with(&[KIM, NAMESAKE, LEE]);
    for name in ["kim", "lee", "max"] {
        site.forward(&Account::of_record(name), "home@x.example");
    }
    site.set(BOXES, "lee@west.example", "ok").set(BOXES, "max@east.example", "ok").push();
    assert_eq!(site.reaches(LEE), "home@x.example");
    for address in [KIM, NAMESAKE, "lee@west.example", "max@east.example"] {
        assert_eq!(site.reaches(address), address);
    }
    let unclear = site.running.unclear_records();
    assert!(unclear.len() == 1 && unclear[0].contains(NAMESAKE), "{unclear:?}");
    site.rename("kim", NAMESAKE);
    assert_eq!([KIM, NAMESAKE].map(|it| site.reaches(it)), [KIM, "home@x.example"]);
    assert!(site.running.unclear_records().is_empty());
}

#[test]
fn forwarding_ends_with_the_mailbox_and_returns_with_the_same_password() {
    let mut site = Site::with(&[KIM]);
    site.set(PASSWORDS, "kim", "$6$a$b").push();
    site.forward(&site.account(KIM), "home@x.example");
    for (hash, expected) in [("$6$a$b", "home@x.example"), ("$6$c$d", KIM)] {
        site.unset(PASSWORDS, "kim").unset(BOXES, KIM).push();
        site.set(PASSWORDS, "kim", hash).set(BOXES, KIM, "ok").push();
        assert_eq!(site.reaches(KIM), expected);
    }
}

const TOKEN: &str = "lists/choir/tokens#ab";

/// Kim has a password, a list, a token for it, and an application password.
fn site_with_credentials() -> Site {
    let mut site = Site::with(&[KIM]);
    site.set(PASSWORDS, "kim", "$6$a$b").set(CHOIR, KIM, "");
    site.set("lists/choir/tokens", "ab", "sync (kim, 2027-01-01)").push();
    let kim = site.account(KIM);
    let value = Some("password=0123,phone,1,9,yes".to_owned());
    site.store(vec![Entry { table: kim.table(), key: kim.key(), value }]);
    site
}

/// Whether the token and the application password of [`site_with_credentials`] work for a login.
fn working_credentials(site: &Site, login: &str) -> [bool; 2] {
    let password = ApplicationPassword { hash: "0123".to_owned(), ..<_>::default() };
    [site.running.may_use(login, TOKEN), site.running.is_valid_password(login, &password)]
}

#[test]
fn lost_password_ends_credentials_but_neither_mail_nor_rights() {
    let mut site = site_with_credentials();
    let before = site.accept(KIM);
    site.unset(PASSWORDS, "kim").push();
    assert_eq!(working_credentials(&site, "kim"), [false; 2]);
    let between = site.accept(KIM);
    site.set(PASSWORDS, "kim", "$6$c$d").push();
    assert_eq!([before, between].map(|it| site.delivers(&it)), [KIM, KIM]);
    assert!(site.manages(KIM, CHOIR));
    assert_eq!(working_credentials(&site, "kim"), [false; 2]);

    site.set(BOXES, LEE, "ok").set(PASSWORDS, "lee", "$6$e$f").push();
    site.rename(KIM, LEE);
    assert_eq!(working_credentials(&site, "lee"), [false; 2]);
}

#[test]
fn lost_password_does_not_complete_the_departure_of_a_failed_push() {
    let mut site = site_with_credentials();
    let mail = site.accept(KIM);
    site.unset(BOXES, KIM).prepare(Cause::Push);
    site.set(BOXES, KIM, "ok").unset(PASSWORDS, "kim").activate(Cause::Change);
    assert_eq!(site.delivers(&mail), KIM);
    assert!(site.manages(KIM, CHOIR));
    assert_eq!(working_credentials(&site, "kim"), [false; 2]);
}

#[test]
fn credentials_return_with_the_same_password_and_survive_its_next_change() {
    let mut site = site_with_credentials();
    site.unset(PASSWORDS, "kim").prepare(Cause::Push);
    assert_eq!(working_credentials(&site, "kim"), [true; 2], "the push has failed");
    site.push();
    for hash in ["$6$a$b", "$6$c$d"] {
        site.set(PASSWORDS, "kim", hash).push();
        assert_eq!(working_credentials(&site, "kim"), [true; 2], "{hash}");
    }
}

#[test]
fn person_whom_an_older_version_has_dismissed_gets_their_mail_with_a_new_password() {
    let mut site = site_with_credentials();
    let mail = site.accept(KIM);
    site.unset(PASSWORDS, "kim").push();
    let line = format!("owner=kim,0,{},ab,login,address,mailbox", site.now_ms);
    let entry = History::default().table_line(KIM);
    site.store(vec![Entry { value: Some(line), ..entry }]);
    site.set(BOXES, LEE, "ok").push();
    assert!(site.running.is_shut_out("kim"));
    site.set(PASSWORDS, "kim", "$6$c$d").push();
    assert_eq!(site.delivers(&mail), KIM);
    assert_eq!(working_credentials(&site, "kim"), [false; 2]);
    site.restore(KIM);
    assert_eq!(site.delivers(&mail), KIM);
}

#[test]
fn removal_after_a_lost_password_keeps_mail_and_rights_from_a_newcomer() {
    let mut site = site_with_credentials();
    let mail = site.accept(KIM);
    site.unset(PASSWORDS, "kim").push();
    let moment = site.moment(Cause::Change);
    site.store(site.running.remove_account(&site.account(KIM), moment).unwrap());
    site.set(PASSWORDS, "kim", "$6$c$d").push();
    assert_eq!(site.delivers(&mail), WAITS);
    assert!(!site.manages(KIM, CHOIR));
}

#[test]
fn person_who_leaves_in_two_steps_returns_with_their_password() {
    let mut site = site_with_credentials();
    let mail = site.accept(KIM);
    site.unset(PASSWORDS, "kim").push();
    site.unset(BOXES, KIM).push();
    site.set(PASSWORDS, "kim", "$6$a$b").set(BOXES, KIM, "ok").push();
    assert_eq!(site.delivers(&mail), KIM);
    assert_eq!(working_credentials(&site, "kim"), [true; 2]);

    site.set(BOXES, LEE, "ok").set(PASSWORDS, "lee", "$6$e$f").push();
    site.rename(KIM, LEE);
    assert_eq!(working_credentials(&site, "lee"), [true; 2]);
}

#[test]
fn password_is_the_person_if_no_table_lists_the_mailboxes() {
    let gateway = SITE.replace("fail \"unknown\"", "/- fail \"unknown\"");
    let before = policy_of(&gateway, &[(ALIASES, ""), (PASSWORDS, "kim $6$a$b\n")]);
    let after = policy_of(&gateway, &[(ALIASES, ""), (PASSWORDS, "")]);
    let entries = before.turnover(&after, &[], Moment { now_ms: 10, cause: Cause::Push });
    let Some(Entry { table, key, value: Some(value) }) = entries.first() else { panic!() };
    let after = after.with_table(table, format!("{key} {value}\n").as_bytes(), &Review::Done);
    assert!(after.unwrap().is_shut_out("kim"));
}

#[test]
fn mail_stays_when_a_deputy_has_left() {
    let mut site = Site::with(&[KIM, LEE]);
    site.forward(&site.account(KIM), LEE);
    site.unset(BOXES, LEE).push();
    assert_eq!(site.reaches(KIM), KIM);
    site.set(BOXES, LEE, "ok").prepare(Cause::Push);
    site.push();
    assert_eq!(site.reaches(KIM), KIM);
    assert_eq!(site.running.restorable(0), [site.account(LEE)]);
    site.restore(LEE);
    assert_eq!(site.reaches(KIM), LEE);
}

#[test]
fn removed_name_can_be_granted_a_right_again_but_gets_no_token() {
    let mut site = Site::with(&[KIM]);
    site.set(CHOIR, KIM, "").set("lists/choir/tokens", "ab", "sync (kim, 2027-01-01)").push();
    assert!(site.manages(KIM, CHOIR));
    let moment = site.moment(Cause::Change);
    site.store(site.running.remove_account(&site.account(KIM), moment).unwrap());
    assert!(!site.manages(KIM, CHOIR) && !site.running.holder_mark(KIM).is_empty());
    assert!(site.running.restore_account(KIM, moment).is_err());
    site.unset(CHOIR, KIM).push();
    site.set(CHOIR, KIM, "").push();
    assert!(site.manages(KIM, CHOIR) && !site.running.may_use("kim", "lists/choir/tokens#ab"));
}

#[test]
fn former_name_does_not_bring_the_rights_of_its_earlier_owner() {
    let mut site = Site::with(&[KIM, LEE]);
    site.set(CHOIR, KIM, "").push();
    let succeeded = site.unset(BOXES, KIM).set(ALIASES, KIM, LEE).push();
    site.unset(BOXES, LEE).unset(ALIASES, KIM).set(BOXES, KIM, "ok").push();
    site.rename(LEE, KIM);
    assert!(!site.manages(KIM, CHOIR));
    site.roll_back(&succeeded);
    assert!(!site.manages(LEE, CHOIR));
}

#[test]
fn newcomer_gets_no_queued_mail_of_a_leaver() {
    let mut site = Site::with(&[KIM, LEE]);
    site.set(ALIASES, "team@east.example", "kim@east.example, lee@east.example");
    site.set(ALIASES, "k.park@east.example", KIM).push();
    let [own, alias, group] = ["kim-x@east.example", "k.park@east.example", "team@east.example"]
        .map(|it| site.accept(it));
    let old = Queued { owner: Owner::Unrecorded, ..own.clone() };
    let redirected = Queued { owner: Owner::Redirected, ..own.clone() };
    site.unset(BOXES, KIM).push();
    site.set(BOXES, KIM, "ok").push();
    // A bounce is younger than the newcomer.
    let bounce = Queued { received_ms: site.now_ms + 1, ..own.clone() };
    for mail in [&own, &alias, &old, &bounce] {
        assert_eq!(site.delivers(mail), WAITS, "{mail:?}");
        assert!(!site.sees(&site.account(KIM), mail));
    }
    assert_eq!(site.delivers(&group), format!("{WAITS} {LEE}"));
    assert_eq!(site.delivers(&redirected), "kim-x@east.example");
    site.restore(KIM);
    assert_eq!(site.delivers(&alias), KIM);
    assert_eq!(site.delivers(&group), format!("{KIM} {LEE}"));
    let moment = site.moment(Cause::Change);
    site.store(site.running.remove_account(&site.account(KIM), moment).unwrap());
    assert_eq!(site.delivers(&own), WAITS);
}

#[test]
fn queued_mail_follows_the_corrections_of_the_administrator() {
    const INFO: &str = "info@north.example";
    const SALES: &str = "sales@east.example";
    let mut site = Site::with(&[KIM, LEE]);
    site.set(ALIASES, INFO, KIM).set(ALIASES, SALES, "agent@x.example").push();
    let [info, sales, own] = [INFO, SALES, KIM].map(|it| site.accept(it));
    site.set(ALIASES, INFO, LEE).set(ALIASES, SALES, LEE).push();
    for mail in [&info, &sales] {
        assert_eq!(site.delivers(mail), LEE);
        assert!(!site.sees(&site.account(LEE), mail));
    }
    site.unset(BOXES, KIM).set(ALIASES, "@east.example", LEE).set(ALIASES, LEE, LEE).push();
    assert_eq!(site.delivers(&own), WAITS, "a catch-all appoints no successor");
    site.set(ALIASES, KIM, LEE).push();
    assert_eq!(site.delivers(&own), LEE);
}

#[test]
fn alias_of_a_leaver_takes_its_mail_to_a_colleague_but_not_to_a_newcomer() {
    const ROLE: &str = "bursar@east.example";
    const PERSONAL: &str = "k.park@east.example";
    let mut site = Site::with(&[KIM, LEE]);
    site.set(ALIASES, ROLE, KIM).set(ALIASES, PERSONAL, KIM).push();
    let [role, personal] = [ROLE, PERSONAL].map(|it| site.accept(it));
    site.unset(BOXES, KIM).set(ALIASES, ROLE, LEE).unset(ALIASES, PERSONAL).push();
    site.set(BOXES, "kay@east.example", "ok").set(ALIASES, PERSONAL, "kay@east.example").push();
    assert_eq!([role, personal].map(|it| site.delivers(&it)), [LEE, WAITS]);
}

#[test]
fn group_follows_a_rename_and_takes_in_a_reused_name() {
    const TEAM: &str = "team@east.example";
    const MAX: &str = "max@east.example";
    let mut site = Site::with(&[MAX]);
    // Her address has a past as an alias.
    site.set(ALIASES, KIM, "a@x.example, b@x.example").push();
    site.unset(ALIASES, KIM).push();
    site.set(BOXES, KIM, "ok")
        .set(ALIASES, TEAM, "kim@east.example, a@x.example")
        .unset(BOXES, MAX)
        .push();
    let mail = site.accept(TEAM);
    site.set(BOXES, LEE, "ok").push();
    site.rename(KIM, LEE);
    assert_eq!(site.delivers(&mail), format!("{LEE} a@x.example"));
    site.set(ALIASES, TEAM, "kim@east.example, lee@east.example").push();
    assert_eq!(site.delivers(&mail), LEE);
    site.unset(BOXES, KIM).set(BOXES, MAX, "ok");
    site.set(ALIASES, TEAM, "kim@east.example, max@east.example").push();
    assert_eq!(site.delivers(&mail), format!("{LEE} {MAX}"));
}

#[test]
fn rollback_across_a_rename_returns_the_old_name() {
    let mut site = Site::with(&[KIM]);
    let version = site.push();
    let mail = site.accept(KIM);
    site.set(BOXES, LEE, "ok").push();
    site.rename(KIM, LEE);
    site.unset(BOXES, KIM).set(ALIASES, KIM, LEE).push();
    site.roll_back(&version);
    assert_eq!(site.delivers(&mail), KIM);
    assert!(site.sees(&site.account(KIM), &mail));
}

#[test]
fn list_does_not_belong_to_its_only_manager() {
    let policy = SITE.replace("routers {", "routers { lists \"lists\" domains=\"l.example\";");
    let boxes = format!("{KIM} ok\n");
    let members = ("lists/choir/members", "a@x.example\n");
    let tables = [(BOXES, &*boxes), (ALIASES, ""), (CHOIR, KIM), members];
    let running = policy_of(&policy, &tables);
    assert_eq!(running.owner("choir@l.example"), Owner::Nobody);
    assert_eq!(running.owner("choir-owner@l.example"), running.owner(KIM));
}

#[test]
fn mail_for_both_names_of_a_rename_stays_with_the_person() {
    let mut site = Site::with(&[KIM]);
    let before = site.accept(KIM);
    site.set(BOXES, LEE, "ok").push();
    let early = site.accept(LEE);
    site.rename(KIM, LEE);
    let late = site.accept(KIM);
    let moment = site.moment(Cause::Change);
    assert!(site.running.restore_account(KIM, moment).is_err());
    site.unset(BOXES, KIM).set(ALIASES, KIM, LEE).push();
    for mail in [&before, &early, &late] {
        assert_eq!(site.delivers(mail), LEE, "{mail:?}");
        assert!(site.sees(&site.account(LEE), mail), "{mail:?}");
    }
}

fn policy_of(text: &str, tables: &[(&str, &str)]) -> Arc<Configuration> {
    let files = [&[(POLICY, text)], tables].concat().into_iter();
    let files = files.map(|(path, text)| (path.to_owned(), Vec::from(text)));
    Configuration::from_files(&files.collect()).unwrap()
}

#[test]
fn former_address_behind_a_gateway_has_the_choices_of_its_person() {
    let gateway = SITE.replace("fail \"unknown\"", "/- fail \"unknown\"");
    let mut running = policy_of(&gateway, &[(ALIASES, "")]);
    let mut stored = Lines::new();
    let mut store = |running: &mut Arc<Configuration>, entries: Vec<Entry>| {
        for Entry { table, key, value } in entries {
            stored.insert((table.clone(), key), value.unwrap_or_default());
            let lines = stored.iter().filter(|((name, _), it)| *name == table && !it.is_empty());
            let text: String = lines.map(|((_, key), value)| format!("{key} {value}\n")).collect();
            *running = running.with_table(&table, text.as_bytes(), &Review::Done).unwrap();
        }
    };
    let [kim, lee] = [KIM, LEE].map(|name| running.account(name).unwrap());
    let value = Some("refuse=bank.example".to_owned());
    store(&mut running, vec![Entry { table: kim.table(), key: kim.key(), value }]);
    let moment = Moment { now_ms: 10, cause: Cause::Change };
    let entries = running.rename_account(&kim, &lee, &<_>::default(), moment).unwrap();
    store(&mut running, entries);
    assert!(running.routes().record_at(KIM).is_some());
    assert_eq!(running.owner(KIM), running.owner(LEE));
    let vacant = running.account_on_file(KIM).unwrap();
    let entries = running.remove_account(&vacant, Moment { now_ms: 20, ..moment }).unwrap();
    store(&mut running, entries);
    assert!(running.routes().record_at(KIM).is_none() && running.routes().record_at(LEE).is_some());
}

#[test]
fn departures_are_noticed_in_the_tables_that_the_policy_names() {
    // One user among many other keys, and no pages.
    let others: String = (0..2_000).map(|n| format!("list-{n}@x.example ok\n")).collect();
    let with_kim = format!("{others}kim ok\n");
    let site = SITE.replace("user_pages \"spam mail passwords\"", "");
    for (option, is_noticed, warnings) in [
        ("", true, 0),
        ("people_tables \"boxes virtual\"", true, 0),
        ("people_tables \"virtual\"", false, 1),
        ("people_tables \"virtual !boxes\"", false, 0),
    ] {
        let policy = site.replace("{address}}\"", "{local_part}}\"") + option;
        let before = policy_of(&policy, &[(BOXES, &with_kim), (ALIASES, "")]);
        let after = policy_of(&policy, &[(BOXES, &others), (ALIASES, "")]);
        let entries = before.turnover(&after, &[], Moment { now_ms: 10, cause: Cause::Push });
        assert_eq!(!entries.is_empty(), is_noticed, "{option}");
        let problems = before.options().people_tables.problems();
        assert_eq!(problems.len(), warnings, "{option}");
    }
}
