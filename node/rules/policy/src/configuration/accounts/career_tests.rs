//! A property test in which people join, leave and are renamed at random.

use proptest::{
    prelude::*,
    test_runner::{Config, TestRunner},
};

use super::*;

const ADDRESSES: [&str; 4] = [KIM, LEE, NAMESAKE, "max@west.example"];

/// Returns the alias that leads to whoever has an address.
fn role_of(address: &str) -> String {
    format!("{}@north.example", address.replace('@', "."))
}

/// The numbers of people, by their addresses.
type Staff = BTreeMap<&'static str, usize>;

/// A site, and the truth about its people. Each has a forwarding and a list with their number.
struct Organisation {
    site: Site,
    staff: Staff,
    hired: usize,
    /// The people whose password has ever been removed.
    robbed: BTreeSet<usize>,
    versions: Vec<((Lines, u64), Staff)>,
    /// The address, the time and the recipient of each message.
    mail: Vec<(&'static str, u64, usize)>,
    /// The queued, held and bounced messages, each with its person.
    queue: Vec<(Queued, usize)>,
    /// The login, its mark and the person of each session.
    sessions: BTreeSet<(&'static str, String, usize)>,
}

impl Organisation {
    fn push(&mut self) {
        self.versions.push((self.site.push(), self.staff.clone()));
    }

    /// A rollback can bring back a password, and a name that has one is still in use.
    fn vacate(&mut self, address: &str) {
        self.staff.remove(address);
        self.site.unset(BOXES, address).unset(PASSWORDS, address);
    }

    fn act(&mut self, action: usize, address: &'static str, choice: usize) {
        let other = ADDRESSES[choice % ADDRESSES.len()];
        match (action, self.staff.get(address).copied()) {
            (0, _) if !self.versions.is_empty() => {
                let (version, staff) = &self.versions[choice % self.versions.len()];
                self.site.roll_back(version);
                self.staff = staff.clone();
            }
            (_, None) => {
                self.hired += 1;
                self.staff.insert(address, self.hired);
                self.site.set(BOXES, address, "ok").unset(ALIASES, address);
                self.site.set(&format!("lists/l{}/managers", self.hired), address, "");
                self.push();
                self.site
                    .forward(&self.site.account(address), &format!("p{}@x.example", self.hired));
            }
            (1, Some(person)) if !self.staff.contains_key(other) => {
                self.vacate(address);
                self.staff.insert(other, person);
                self.site.set(BOXES, other, "ok").unset(ALIASES, other);
                self.push();
                self.site.rename(address, other);
            }
            // A directory omits somebody for a while.
            (2, _) => {
                self.site.unset(BOXES, address).activate(Cause::Change);
                self.site.set(BOXES, address, "ok").activate(Cause::Change);
                // Somebody who has a password is recognized by it.
                if !self.site.active.contains_key(&(PASSWORDS.to_owned(), address.to_owned())) {
                    self.site.restore(address);
                }
            }
            // A password is issued, stolen and removed, and later issued again.
            (6, Some(person)) => {
                self.site.set(PASSWORDS, address, &format!("$6${}$x", self.site.now_ms));
                self.push();
                self.check_queue();
                self.write_mail();
                self.site.unset(PASSWORDS, address);
                self.push();
                self.robbed.insert(person);
                assert_eq!(self.site.reaches(address), address, "the forwarding has not paused");
            }
            // A push fails after its preparation.
            (3, _) => {
                self.site.unset(BOXES, address).set(BOXES, other, "ok").prepare(Cause::Push);
                self.site.draft = self.site.active.clone();
            }
            _ => {
                self.vacate(address);
                if self.staff.contains_key(other) {
                    self.site.set(ALIASES, address, other);
                }
                self.push();
            }
        }
    }

    /// Sends mail to each address of the staff, to its alias in another domain, and to the catch-all.
    fn write_mail(&mut self) {
        for (address, person) in &self.staff {
            let mut names = vec![(*address).to_owned(), role_of(address)];
            names.extend((*address == LEE).then(|| "anybody@north.example".to_owned()));
            self.queue.extend(names.iter().map(|name| (self.site.accept(name), *person)));
        }
    }

    /// Whether mail for a person may end at this address. Their forwarding may be paused only if
    /// their password was removed, and they have none now.
    fn is_end_for(&self, person: usize, end: &str) -> bool {
        let has_password = self.site.active.contains_key(&(PASSWORDS.to_owned(), end.to_owned()));
        let may_be_paused = self.robbed.contains(&person) && !has_password;
        end == format!("p{person}@x.example")
            || may_be_paused && self.staff.get(end) == Some(&person)
    }

    fn check_queue(&self) {
        let site = &self.site;
        let accounts: Vec<_> = self.staff.iter().map(|(it, n)| (site.account(it), *n)).collect();
        for (mail, owner) in &self.queue {
            for (account, person) in &accounts {
                assert_eq!(site.sees(account, mail), person == owner, "{account:?}: {mail:?}");
            }
            let main = &mail.owner.account().unwrap().address;
            let is_passed_on = site.active.contains_key(&(ALIASES.to_owned(), main.clone()));
            // A bounce is accepted now, for the owner that its original has recorded.
            for mail in [mail.clone(), Queued { received_ms: site.now_ms, ..mail.clone() }] {
                let end = site.delivers(&mail);
                if self.staff.values().any(|person| person == owner) {
                    assert!(self.is_end_for(*owner, &end), "{end}: {mail:?}");
                } else {
                    assert!([WAITS, FAILS].contains(&&*end) || is_passed_on, "{end}: {mail:?}");
                }
            }
        }
    }

    fn check(&mut self) {
        let site = &self.site;
        for address in ADDRESSES {
            let Some(&person) = self.staff.get(address) else { continue };
            let account = site.account(address);
            let end = site.reaches(address);
            assert!(self.is_end_for(person, &end), "mail for {address} goes to {end}");
            for list in (1..=self.hired).filter(|list| *list != person) {
                assert!(!site.manages(address, &format!("lists/l{list}/managers")), "list {list}");
            }
            self.mail.push((address, site.now_ms + 1, person));
            for (to, at_ms, recipient) in &self.mail {
                let is_seen = site.running.owned_at(&account, to, *at_ms);
                assert_eq!(is_seen, *recipient == person, "{address}: mail to {to} at {at_ms}");
            }
            let mark = site.running.holder_mark(address);
            let mut valid = self.sessions.iter().filter(|it| it.0 == address && it.1 == mark);
            assert!(valid.all(|it| it.2 == person), "a session of {address} has changed hands");
            self.sessions.insert((address, mark, person));
            for (locked, other) in &self.staff {
                let lock = &site.running.synonyms(locked)[0];
                assert_eq!(site.running.synonyms(address).contains(lock), *other == person);
            }
        }
        for (login, _, person) in self.sessions.iter().filter(|it| !self.staff.contains_key(it.0)) {
            let account = site.running.account(&site.running.signed_on_as(login));
            let last = self.mail.iter().rfind(|it| it.0 == *login).map(|it| it.2);
            match account {
                Some(account) => assert_eq!(self.staff.get(account.address()).copied(), last),
                None => assert!(site.running.is_shut_out(login), "{login} of person {person}"),
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn random_careers_give_nobody_the_mail_or_the_rights_of_another() {
    let cases = std::env::var("PPSW_CAREERS").map_or(25, |cases| cases.parse().unwrap());
    let config = Config { cases, failure_persistence: None, ..Config::default() };
    let steps = prop::collection::vec((0..7_usize, 0..ADDRESSES.len(), 0..60_usize), 1..30);
    let result = TestRunner::new(config).run(&steps, |steps| {
        let mut organisation = Organisation {
            site: Site::with(&[]),
            staff: Staff::new(),
            hired: 0,
            robbed: BTreeSet::new(),
            versions: Vec::new(),
            mail: Vec::new(),
            queue: Vec::new(),
            sessions: BTreeSet::new(),
        };
        for address in ADDRESSES {
            organisation.site.set(ALIASES, &role_of(address), address);
        }
        organisation.site.set(ALIASES, "@north.example", LEE).push();
        for (action, address, choice) in steps {
            organisation.act(action, ADDRESSES[address], choice);
            organisation.check_queue();
            organisation.write_mail();
            organisation.check();
        }
        Ok(())
    });
    result.unwrap();
}
