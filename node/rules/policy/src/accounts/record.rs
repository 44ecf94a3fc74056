//! A user's settings, and their stored form as one line of a table.
//!
//! The line consists of words of the form `NAME=VALUE,VALUE`, such as `junk=5 digest=yes`. The
//! values of a word are escaped, and identified by their position.

use super::{
    password::ApplicationPassword,
    spam::SpamChoices,
    validity::CredentialValidity,
    words::{push_word, unescaped},
};

/// Everything that a user has chosen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    pub forwarding: Option<Forwarding>,
    /// The account id of the colleague to whom mail is forwarded. It is omitted if that colleague
    /// is the first owner of the forwarding address.
    pub deputy: Option<String>,
    pub unconfirmed_forwarding: Option<UnconfirmedForwarding>,
    pub spam: SpamChoices,
    /// Whether the user gets a daily list of the new mail in their quarantine. `None`: the option
    /// `quarantine_digest` decides.
    pub wants_digest: Option<bool>,
    /// Whether the user's mail gets tagged return paths. `None`: `users/settings` decides.
    pub tags_sender: Option<bool>,
    pub application_passwords: Vec<ApplicationPassword>,
    /// Words that this release cannot read. They are written back, because a newer one may need
    /// them.
    unknown_words: Vec<String>,
}

/// Where a user's mail goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forwarding {
    pub address: String,
    /// The mailbox gets the mail too.
    pub keeps_copy: bool,
}

/// A forwarding whose address has not been confirmed yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnconfirmedForwarding {
    pub forwarding: Forwarding,
    /// The hash of the secret key in the confirmation link.
    pub confirmation_key_hash: String,
    /// When the link expires.
    pub until_ms: u64,
}

impl Record {
    /// Reads the value of an entry.
    #[must_use]
    pub fn read(value: &str) -> Self {
        let mut record = Self::default();
        for word in value.split_whitespace() {
            if record.read_word(word).is_none() {
                record.unknown_words.push(word.to_owned());
            }
        }
        record
    }

    /// Parses one word into the record. Returns `None` if the word is unknown or malformed.
    fn read_word(&mut self, word: &str) -> Option<()> {
        let (name, values) = word.split_once('=')?;
        let mut values = values.split(',').map(unescaped);
        match name {
            "forward" => {
                self.forwarding =
                    Some(Forwarding { address: values.next()?, keeps_copy: values.next()? == YES });
            }
            "pending" => {
                let forwarding =
                    Forwarding { address: values.next()?, keeps_copy: values.next()? == YES };
                let hash = values.next()?;
                let until_ms = values.next()?.parse().ok()?;
                self.unconfirmed_forwarding = Some(UnconfirmedForwarding {
                    forwarding,
                    confirmation_key_hash: hash,
                    until_ms,
                });
            }
            "deputy" => self.deputy = Some(values.next()?),
            "junk" => self.spam.junk = Some(values.next()?.parse().ok()?),
            "hold" => self.spam.hold = Some(values.next()?.parse().ok()?),
            "reject" => self.spam.reject = Some(values.next()?.parse().ok()?),
            "accept" => self.spam.accepted.extend(values),
            "refuse" => self.spam.refused.extend(values),
            "digest" => self.wants_digest = Some(values.next()? == YES),
            "tag-sender" => self.tags_sender = Some(values.next()? == YES),
            "password" | LIMITED_PASSWORD => self.application_passwords.push(ApplicationPassword {
                validity: match name {
                    LIMITED_PASSWORD => CredentialValidity::read(&values.next()?)?,
                    _ => CredentialValidity::default(),
                },
                hash: values.next()?,
                name: values.next()?,
                created_ms: values.next()?.parse().ok()?,
                recipients_per_hour: values.next()?.parse().ok()?,
                needs_entry: values.next()? == YES,
                senders: values.collect(),
                application: None,
            }),
            _ => return None,
        }
        Some(())
    }

    /// Returns the value for the table. It is empty if the user has chosen nothing.
    #[must_use]
    pub fn to_value(&self) -> String {
        let mut words = Vec::new();
        if let Some(Forwarding { address, keeps_copy }) = &self.forwarding {
            push_word(&mut words, "forward", &[address.clone(), format_boolean(*keeps_copy)]);
            push_word(&mut words, "deputy", self.deputy.as_slice());
        }
        if let Some(UnconfirmedForwarding { forwarding, confirmation_key_hash: hash, until_ms }) =
            &self.unconfirmed_forwarding
        {
            let address = forwarding.address.clone();
            let keeps_copy = format_boolean(forwarding.keeps_copy);
            push_word(
                &mut words,
                "pending",
                &[address, keeps_copy, hash.clone(), until_ms.to_string()],
            );
        }

        for (name, score) in self.spam.thresholds() {
            push_word(&mut words, name, score.map(|score| score.to_string()).as_slice());
        }
        push_word(&mut words, "accept", &self.spam.accepted);
        push_word(&mut words, "refuse", &self.spam.refused);
        push_word(&mut words, "digest", self.wants_digest.map(format_boolean).as_slice());
        push_word(&mut words, "tag-sender", self.tags_sender.map(format_boolean).as_slice());

        for password in &self.application_passwords {
            let fixed_values = [
                password.hash.clone(),
                password.name.clone(),
                password.created_ms.to_string(),
                password.recipients_per_hour.to_string(),
                format_boolean(password.needs_entry),
            ];
            let (name, limits) = if password.validity.is_limited() {
                (LIMITED_PASSWORD, Some(password.validity.to_string()))
            } else {
                ("password", None)
            };
            push_word(
                &mut words,
                name,
                &[limits.as_slice(), &fixed_values, &password.senders].concat(),
            );
        }

        words.extend(self.unknown_words.iter().cloned());
        words.join(" ")
    }
}

/// The word for a password with an expiry or a list of networks. Older versions would ignore those
/// limits, but they do not know this word, and so refuse the password.
const LIMITED_PASSWORD: &str = "limited-password";

const YES: &str = "yes";

fn format_boolean(is_on: bool) -> String {
    if is_on { YES } else { "no" }.to_owned()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{accounts::Account, tables::Tables};

    #[test]
    fn stored_form_stays() {
        let value = "forward=a@b.example,yes pending=c%3dd@e.example,no,ab12,7 junk=3 reject=15 \
                     accept=x.example,y@z.example tag-sender=no \
                     password=ff00,Printer%20%232,5,100,yes,anna@a.example later=1,2";
        let record = Record::read(value);
        assert_eq!(record.to_value(), value);
        assert_eq!(record.unconfirmed_forwarding.unwrap().forwarding.address, "c=d@e.example");
        assert_eq!(record.application_passwords[0].name, "Printer #2");
        assert_eq!((record.spam.hold, record.spam.reject), (None, Some(15)));
        assert_eq!(record.unknown_words, ["later=1,2"]);
    }

    proptest::proptest! {
        #[test]
        fn texts_of_users_survive_a_table(name in "[a-zé:#%.]{1,8}", text in ".{0,20}") {
            let account = Account::of_record(&name);
            let password = ApplicationPassword { name: text, ..ApplicationPassword::default() };
            let record = Record { application_passwords: vec![password], ..Record::default() };
            let line = format!("{}: {}\n", account.key(), record.to_value());
            let files = BTreeMap::from([(account.table(), line.into_bytes())]);
            let tables = Tables::from_files(&files).unwrap();
            proptest::prop_assert_eq!(account.record(&tables), Some(record));
        }
    }
}
