//! The settings of a list, in its table `settings`: one `key: value` on each line.
//!
//! Settings arrive in two ways. [`Settings::set`] takes what a manager has typed, and can refuse
//! it. [`Settings::of`] reads what is already stored, and must give a usable result even if the
//! table has mistakes. docs/reference/list-settings.md describes each setting.

use super::{
    List,
    escape::{escaped, unescaped},
};
use crate::tables::Tables;

/// The table with the settings of a list.
pub const SETTINGS: &str = "settings";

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
    /// Nobody: every post waits for a moderator.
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
    /// Each choice with its keyword in the table and its description for managers.
    pub const ALL: [(Self, &str, &str); 5] = [
        (Self::Everybody, "everybody", "Everybody"),
        (Self::Members, "members", "Members"),
        (Self::Staff, "staff", "Staff"),
        (Self::Owners, "owners", "Managers and moderators"),
        (Self::Moderated, "moderated", "Nobody: a moderator approves each message"),
    ];
}

impl Subscription {
    /// Each choice with its keyword in the table and its description for managers.
    pub const ALL: [(Self, &str, &str); 3] = [
        (Self::Open, "open", "Anyone who confirms their address"),
        (Self::Approved, "approved", "Anyone, with a moderator's approval"),
        (Self::Closed, "closed", "Nobody: managers add members"),
    ];
}

/// Maximum message size in KiB, if the managers set no other limit.
const DEFAULT_SIZE_KIB: u64 = 10 << 10;

/// Largest limit that managers can set.
const SIZE_KIB_MAX: u64 = 50 << 10;

/// Longest text of a setting.
const TEXT_BYTES_MAX: usize = 2_000;

/// Longest description and subject prefix. They are in the header of every post.
const DESCRIPTION_CHARS_MAX: usize = 200;
const PREFIX_CHARS_MAX: usize = 60;

/// Longest line of a footer (RFC 5322 §2.1.1).
const FOOTER_LINE_BYTES_MAX: usize = 998;

const KEYS: [&str; 9] = [
    "posting",
    "subscription",
    "description",
    "prefix",
    "footer",
    "replies",
    "size",
    "automatic",
    "notices",
];

/// The reason why a setting is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    #[error("there is no such setting; expected one of {}", KEYS.join(", "))]
    UnknownKey,
    #[error("expected one of {}, but found {found:?}", expected.join(", "))]
    UnknownWord { expected: Vec<&'static str>, found: String },
    #[error("expected 1 to {SIZE_KIB_MAX} KiB, but found {0:?}")]
    Size(String),
    #[error("expected at most {max} {unit}, but found {found}; shorten the text")]
    TooLong { max: usize, found: usize, unit: &'static str },
    #[error("expected one line of text, but found the control character {0:?}; remove it")]
    NotOneLine(char),
    /// The line is no entry of a table.
    #[error("{0}")]
    Syntax(String),
}

/// An entry of the table `settings` that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {error}")]
pub struct InvalidSetting {
    pub key: String,
    pub line: usize,
    pub error: SettingError,
}

/// The treatment of posts that a program has generated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutomaticPosts {
    /// Reports such as the output of cron pass, but possible automatic replies need approval.
    Reports,
    /// Both kinds need approval, even if their sender may post.
    Hold,
    /// Both kinds are treated like any other post.
    Allow,
}

/// The settings of one mailing list.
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
    pub automatic: AutomaticPosts,
    /// When many posts are held, the moderators get a summary instead of a notice about each.
    pub batches_notices: bool,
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
            size_kib: DEFAULT_SIZE_KIB,
            automatic: AutomaticPosts::Reports,
            batches_notices: true,
        }
    }
}

impl Settings {
    /// Each choice for `replies`, with its keyword and its description for managers.
    pub const REPLIES: [(bool, &str, &str); 2] =
        [(false, "author", "The author"), (true, "list", "The list")];
    /// Each choice for `automatic`, with its keyword and its description for managers.
    pub const AUTOMATIC: [(AutomaticPosts, &str, &str); 3] = [
        (AutomaticPosts::Reports, "reports", "Hold only those that look like automatic replies"),
        (AutomaticPosts::Hold, "hold", "Hold them for a moderator"),
        (AutomaticPosts::Allow, "allow", "Treat them like other posts"),
    ];
    /// Each choice for `notices`, with its keyword and its description for managers.
    pub const NOTICES: [(bool, &str, &str); 2] = [
        (true, "batched", "An hourly summary when many posts are held"),
        (false, "each", "One notification for each held post"),
    ];

    /// Returns the settings that apply to a list. If one cannot be read, nobody knows what the
    /// managers wanted, so the list is moderated and closed until it is corrected.
    #[must_use]
    pub fn of(tables: &Tables, list: &List<'_>) -> Self {
        let (settings, invalid) = Self::read(tables, &list.table(SETTINGS));
        if invalid.is_empty() {
            return settings;
        }
        Self { posting: Posting::Moderated, subscription: Subscription::Closed, ..settings }
    }

    /// Returns the entries that cannot be read in a table such as `lists/NAME/settings`.
    #[must_use]
    pub fn invalid(tables: &Tables, table: &str) -> Vec<InvalidSetting> {
        Self::read(tables, table).1
    }

    /// Returns the settings that a table defines, and the entries that are invalid or ambiguous.
    fn read(tables: &Tables, table: &str) -> (Self, Vec<InvalidSetting>) {
        let mut settings = Self::default();
        let mut invalid = Vec::new();
        for (key, value, line) in tables.entries(table) {
            if let Err(error) = settings.assign(key, &unescaped(value)) {
                invalid.push(InvalidSetting { key: key.to_owned(), line, error });
            }
        }
        // A doubt is a line that the table parser has accepted, but that may not mean what its
        // author intended. It counts as invalid here, and its line number stands in for the key.
        invalid.extend(tables.doubts(table).iter().map(|(line, what)| InvalidSetting {
            key: format!("line {line}"),
            line: *line,
            error: SettingError::Syntax(what.clone()),
        }));
        (settings, invalid)
    }

    /// Checks if the list changes the body or subject, which breaks the author's DKIM signatures.
    #[must_use]
    pub const fn changes_messages(&self) -> bool {
        !self.prefix.is_empty() || !self.footer.is_empty()
    }

    /// Changes one setting to a text that somebody has typed.
    ///
    /// # Errors
    /// The key or the value is invalid. The settings stay as they were.
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), SettingError> {
        // These limits apply only to new input. Earlier versions have stored longer texts, and
        // refusing those on reading would make their lists moderated and closed after an upgrade.
        let characters = value.trim().chars().count();
        match key {
            "description" => check_length(DESCRIPTION_CHARS_MAX, characters, "characters")?,
            "prefix" => check_length(PREFIX_CHARS_MAX, characters, "characters")?,
            "footer" => {
                let longest = value.lines().map(str::len).max().unwrap_or_default();
                check_length(FOOTER_LINE_BYTES_MAX, longest, "bytes on each line")?;
            }
            _ => {}
        }
        self.assign(key, value)
    }

    /// Parses and stores a value, without the stricter limits of [`Self::set`].
    fn assign(&mut self, key: &str, typed: &str) -> Result<(), SettingError> {
        let typed = typed.replace("\r\n", "\n").replace('\r', "\n");
        check_length(TEXT_BYTES_MAX, typed.len(), "bytes")?;
        let value = typed.trim();
        match key {
            "posting" => self.posting = parse_keyword(Posting::ALL, value)?,
            "subscription" => self.subscription = parse_keyword(Subscription::ALL, value)?,
            "description" => self.description = single_line(value)?,
            "prefix" => self.prefix = single_line(value)?,
            // A footer is stored untrimmed, to keep its indentation and line breaks. One that is
            // only white space means no footer.
            "footer" if value.is_empty() => self.footer.clear(),
            "footer" => self.footer.clone_from(&typed),
            "replies" if value.is_empty() => self.replies_to_list = false,
            "replies" => self.replies_to_list = parse_keyword(Self::REPLIES, value)?,
            "automatic" => self.automatic = parse_keyword(Self::AUTOMATIC, value)?,
            "notices" => self.batches_notices = parse_keyword(Self::NOTICES, value)?,
            "size" => {
                let size = value.parse().ok().filter(|size| (1..=SIZE_KIB_MAX).contains(size));
                self.size_kib = size.ok_or_else(|| SettingError::Size(value.to_owned()))?;
            }
            _ => return Err(SettingError::UnknownKey),
        }
        Ok(())
    }

    /// Returns the settings as the table has them: the key, and the value with its escapes.
    #[must_use]
    pub fn values(&self) -> [(&'static str, String); 9] {
        [
            ("posting", keyword_of(Posting::ALL, self.posting).to_owned()),
            ("subscription", keyword_of(Subscription::ALL, self.subscription).to_owned()),
            ("description", escaped(&self.description)),
            ("prefix", escaped(&self.prefix)),
            ("footer", escaped(&self.footer)),
            ("replies", keyword_of(Self::REPLIES, self.replies_to_list).to_owned()),
            ("size", self.size_kib.to_string()),
            ("automatic", keyword_of(Self::AUTOMATIC, self.automatic).to_owned()),
            ("notices", keyword_of(Self::NOTICES, self.batches_notices).to_owned()),
        ]
    }
}

fn single_line(value: &str) -> Result<String, SettingError> {
    match value.chars().find(|c| c.is_control()) {
        Some(control) => Err(SettingError::NotOneLine(control)),
        None => Ok(value.to_owned()),
    }
}

const fn check_length(max: usize, found: usize, unit: &'static str) -> Result<(), SettingError> {
    if found > max { Err(SettingError::TooLong { max, found, unit }) } else { Ok(()) }
}

/// Parses a keyword, ignoring case. Each row has a choice, its keyword and a description.
fn parse_keyword<T: Copy, const N: usize>(
    choices: [(T, &'static str, &str); N],
    value: &str,
) -> Result<T, SettingError> {
    let found = choices.iter().find(|(_, word, _)| word.eq_ignore_ascii_case(value));
    found.map(|(meaning, ..)| *meaning).ok_or_else(|| SettingError::UnknownWord {
        expected: choices.map(|(_, word, _)| word).to_vec(),
        found: value.to_owned(),
    })
}

/// Returns the keyword of a choice. This is the inverse of [`parse_keyword`].
fn keyword_of<T: PartialEq, const N: usize>(
    choices: [(T, &'static str, &str); N],
    value: T,
) -> &'static str {
    choices.into_iter().find(|(meaning, ..)| *meaning == value).map_or("", |(_, word, _)| word)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIST: List<'static> = List { name: "punting", domain: "l.example" };

    fn tables(lines: &str) -> Tables {
        Tables::from_files(&[(LIST.table(SETTINGS), lines.as_bytes().to_vec())].into()).unwrap()
    }

    fn stored(settings: &Settings) -> Settings {
        let lines = settings.values().map(|(key, value)| format!("{key}: {value}\n")).concat();
        Settings::of(&tables(&lines), &LIST)
    }

    #[test]
    fn settings_are_read_as_they_are_written() {
        let mut settings = Settings::default();
        for (key, value) in [
            ("posting", "members"),
            ("subscription", "open"),
            ("description", r"Punts & poles: \\server\notes"),
            ("prefix", "# news"),
            ("footer", "  -- \r\nRoom # 5, Old Court\nBye\n"),
            ("replies", "list"),
            ("size", "100"),
            ("automatic", "allow"),
            ("notices", "each"),
        ] {
            settings.set(key, value).unwrap();
        }
        assert_eq!(settings.footer, "  -- \nRoom # 5, Old Court\nBye\n");
        assert_eq!(stored(&settings), settings);
        assert_eq!(Settings::of(&Tables::default(), &LIST), Settings::default());
    }

    #[test]
    fn invalid_values_change_nothing() {
        let mut settings = Settings::default();
        let long = "x".repeat(1_200);
        for (key, value) in [
            ("posting", "nobody"),
            ("prefix", "a\nb"),
            ("size", "0"),
            ("replies", "me"),
            ("x", ""),
            ("description", &long),
            ("prefix", &long),
            ("footer", &long),
        ] {
            assert!(settings.set(key, value).is_err(), "{key}");
        }
        assert_eq!(settings, Settings::default());
        let earlier = Settings::of(&tables(&format!("description: {long}\n")), &LIST);
        assert_eq!(earlier, Settings { description: long, ..settings });
    }

    #[test]
    fn typo_makes_a_list_moderated_and_closed() {
        for typo in ["posting: moderatd", "postng: moderated", "posting:", "size: 1 MB"] {
            let tables = tables(&format!("subscription: open\n{typo}\n"));
            let Settings { posting, subscription, .. } = Settings::of(&tables, &LIST);
            assert_eq!((posting, subscription), (Posting::Moderated, Subscription::Closed));
            let invalid = Settings::invalid(&tables, &LIST.table(SETTINGS));
            assert_eq!(invalid.iter().map(|entry| entry.line).collect::<Vec<_>>(), [2], "{typo}");
        }
    }

    proptest! {
        #[test]
        fn any_text_survives_the_table(text in "([ #:nu{}23\\\\\n\t\u{a0}\u{ad}\u{feff}]|.){0,30}") {
            let mut settings = Settings::default();
            settings.set("footer", &text).unwrap();
            // A prefix has no control characters.
            let _ = settings.set("prefix", &text);
            prop_assert_eq!(stored(&settings), settings);
        }
    }
}
