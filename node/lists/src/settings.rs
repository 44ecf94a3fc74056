//! The settings of a list, in its table `settings`: one `key: value` on each line.

use ppsw_policy::tables::Tables;

use crate::List;

/// The people who may post without a moderator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Posting {
    #[default]
    Everybody,
    Members,
    /// Addresses in `lists_staff` of the policy.
    Staff,
    /// Managers and moderators.
    Owners,
    /// Nobody.
    Moderated,
}

/// The people who may subscribe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Subscription {
    Open,
    /// A moderator has to agree.
    Approved,
    /// Only managers add members.
    #[default]
    Closed,
}

impl Posting {
    pub const ALL: [(Self, &str, &str); 5] = [
        (Self::Everybody, "everybody", "Everybody"),
        (Self::Members, "members", "Members"),
        (Self::Staff, "staff", "Staff"),
        (Self::Owners, "owners", "Managers and moderators"),
        (Self::Moderated, "moderated", "Nobody: a moderator approves each message"),
    ];
}

impl Subscription {
    pub const ALL: [(Self, &str, &str); 3] = [
        (Self::Open, "open", "Anyone who confirms their address"),
        (Self::Approved, "approved", "Anyone, with a moderator's approval"),
        (Self::Closed, "closed", "Nobody: managers add members"),
    ];
}

/// Maximum message size in KiB, if the managers set no other limit.
const SIZE_KIB: u64 = 10 << 10;

/// Largest limit that managers can set.
pub(crate) const SIZE_KIB_MAX: u64 = 50 << 10;

/// Longest text of a setting.
const TEXT_BYTES_MAX: usize = 2_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    pub posting: Posting,
    pub subscription: Subscription,
    /// A few words, for people.
    pub description: String,
    /// The subject prefix.
    pub prefix: String,
    /// The footer. Lines end with `\n`.
    pub footer: String,
    /// Replies go to the list (`Reply-To` munging).
    pub replies_to_list: bool,
    /// Maximum message size.
    pub size_kib: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            posting: Posting::default(),
            subscription: Subscription::default(),
            description: String::new(),
            prefix: String::new(),
            footer: String::new(),
            replies_to_list: false,
            size_kib: SIZE_KIB,
        }
    }
}

impl Settings {
    /// Reads the settings of a list. Invalid values are ignored, so that they cannot stop mail.
    #[must_use]
    pub fn of(tables: &Tables, list: &List<'_>) -> Self {
        let mut settings = Self::default();
        for (key, value, _) in tables.entries(&list.table("settings")) {
            let _ = settings.set(key, &value.replace("\\n", "\n"));
        }
        settings
    }

    /// Changes one setting.
    ///
    /// # Errors
    /// A text that names the expected form.
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        let value = value.trim();
        if value.len() > TEXT_BYTES_MAX {
            return Err(format!("expected at most {TEXT_BYTES_MAX} bytes"));
        }
        let is_line = !value.chars().any(char::is_control);
        let line = || {
            if is_line { Ok(value.to_owned()) } else { Err("expected one line of text".to_owned()) }
        };
        match key {
            "posting" => self.posting = word(Posting::ALL, value)?,
            "subscription" => self.subscription = word(Subscription::ALL, value)?,
            "description" => self.description = line()?,
            "prefix" => self.prefix = line()?,
            "footer" => value.clone_into(&mut self.footer),
            "replies" => {
                self.replies_to_list = match value {
                    "list" => true,
                    "author" | "" => false,
                    _ => return Err("expected list or author".to_owned()),
                }
            }
            "size" => {
                let size = value.parse().ok().filter(|size| (1..=SIZE_KIB_MAX).contains(size));
                self.size_kib = size.ok_or_else(|| format!("expected 1 to {SIZE_KIB_MAX} KiB"))?;
            }
            _ => return Err(format!("there is no setting {key}")),
        }
        Ok(())
    }

    /// Returns the settings as the table has them: key and value.
    #[must_use]
    pub fn values(&self) -> [(&'static str, String); 7] {
        [
            ("posting", text(Posting::ALL, self.posting).to_owned()),
            ("subscription", text(Subscription::ALL, self.subscription).to_owned()),
            ("description", self.description.clone()),
            ("prefix", self.prefix.clone()),
            ("footer", self.footer.replace("\r\n", "\n").replace('\n', "\\n")),
            ("replies", if self.replies_to_list { "list" } else { "author" }.to_owned()),
            ("size", self.size_kib.to_string()),
        ]
    }
}

fn word<T: Copy, const N: usize>(all: [(T, &str, &str); N], value: &str) -> Result<T, String> {
    let found = all.iter().find(|(_, word, _)| *word == value).map(|(meaning, ..)| *meaning);
    found.ok_or_else(|| format!("expected {}", all.map(|(_, word, _)| word).join(", ")))
}

fn text<T: PartialEq, const N: usize>(all: [(T, &'static str, &str); N], value: T) -> &'static str {
    all.into_iter().find(|(meaning, ..)| *meaning == value).map_or("", |(_, word, _)| word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_read_as_they_are_written() {
        let mut settings = Settings::default();
        for (key, value) in [
            ("posting", "moderated"),
            ("subscription", "open"),
            ("description", "Punts & poles: all of it"),
            ("prefix", "[punting]"),
            ("footer", "-- \r\nSee #punting\nBye"),
            ("replies", "list"),
            ("size", "100"),
        ] {
            settings.set(key, value).unwrap();
        }
        let lines = settings.values().map(|(key, value)| format!("{key}: {value}\n")).concat();
        let files = [("lists/punting/settings".to_owned(), lines.into_bytes())];
        let tables = Tables::from_files(&files.into()).unwrap();
        let list = List { name: "punting", domain: "l.example" };
        let read = Settings::of(&tables, &list);
        assert_eq!(read, Settings { footer: "-- \nSee #punting\nBye".to_owned(), ..settings });
        assert_eq!(Settings::of(&Tables::default(), &list), Settings::default());
        let mut settings = Settings::default();
        for (key, value) in
            [("posting", "nobody"), ("prefix", "a\nb"), ("size", "0"), ("replies", "me"), ("x", "")]
        {
            assert!(settings.set(key, value).is_err(), "{key}");
        }
        assert_eq!(settings, Settings::default());
    }
}
