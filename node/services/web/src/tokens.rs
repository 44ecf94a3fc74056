//! The stored form of API tokens: `ID: PURPOSE (USER, DATE; limits: VALIDITY)`.

use ppsw_policy::{Configuration, accounts::CredentialValidity, tables::line};

use crate::rights::ManagedObject;

pub(crate) const TABLE: &str = "tokens";

/// In a history, this precedes the title of the token that has made a change.
pub(crate) const AUTHOR_PREFIX: &str = "token: ";

const LIMITS_MARKER: &str = "; limits: ";

/// An API token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Token {
    /// The hash of the secret.
    pub(crate) id: String,
    /// `PURPOSE (USER, DATE)`, or any text for a token that an administrator has pushed.
    pub(crate) title: String,
    /// This is missing if the limits cannot be read. Such a token does not work.
    pub(crate) validity: Option<CredentialValidity>,
}

impl Token {
    /// Parses a table entry. `value` is the text after `ID:`.
    pub(crate) fn read(id: &str, value: &str) -> Self {
        let parts = value.strip_suffix(')').and_then(|value| value.rsplit_once(LIMITS_MARKER));
        // The purpose and the user name are free text, and may contain the marker. In that case,
        // the ", " before the date follows it.
        let (title, limits) = match parts.filter(|(_, limits)| !limits.contains(", ")) {
            Some((title, limits)) => (format!("{title})"), limits),
            None => (value.to_owned(), ""),
        };
        Self { id: id.to_owned(), title, validity: CredentialValidity::read(limits) }
    }

    pub(crate) fn from_line(text: &str) -> Self {
        let (id, value) = line::split(line::content(text, line::Kind::Map).unwrap_or(text));
        Self::read(&line::folded(id), value)
    }

    /// Returns the name of the right that this token gives. The history of accounts uses it to mark
    /// the token as void when its creator's name passes to somebody else.
    pub(crate) fn grant(&self, object: &ManagedObject) -> String {
        format!("{}#{}", object.path(TABLE), self.id)
    }

    /// Returns the line of this token with another creator, unless it is damaged.
    pub(crate) fn line_with_creator(&self, creator: &str) -> Option<String> {
        let (purpose, creator_and_date) = self.title.rsplit_once(" (")?;
        let title = format!("{purpose} ({creator}, {}", creator_and_date.rsplit_once(", ")?.1);
        Some(Self { title, ..self.clone() }.line_with_validity(self.validity.as_ref()?))
    }

    /// Returns the line of this token with other limits.
    pub(crate) fn line_with_validity(&self, validity: &CredentialValidity) -> String {
        match self.title.strip_suffix(')').filter(|_| validity.is_limited()) {
            Some(title) => format!("{}: {title}{LIMITS_MARKER}{validity})", self.id),
            None => format!("{}: {}", self.id, self.title),
        }
    }
}

/// Returns the tokens of all domains and lists.
pub(crate) fn all(configuration: &Configuration) -> Vec<(ManagedObject, Token)> {
    let mut tokens = Vec::new();
    for object in ManagedObject::all(configuration) {
        for (id, value, _) in configuration.tables().entries(&object.path(TABLE)) {
            tokens.push((object.clone(), Token::read(id, value)));
        }
    }
    tokens
}

/// Returns the user who has created the token with this title.
pub(crate) fn creator(title: &str) -> Option<&str> {
    let (_, creator_and_date) = title.strip_suffix(')')?.rsplit_once(" (")?;
    Some(creator_and_date.rsplit_once(", ")?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purpose_cannot_pose_as_limits_or_as_a_creator() {
        let line = "ab: x (ben, 1; limits: from=::/0) (anna, 2027-01-15)";
        let token = Token::from_line(line);
        assert_eq!(token.validity, Some(CredentialValidity::default()));
        assert_eq!(token.line_with_validity(&CredentialValidity::default()), line);
        let validity = CredentialValidity::read("from=192.0.2.0/24").unwrap();
        let limited = Token::from_line(&token.line_with_validity(&validity));
        assert_eq!(creator(&limited.title), Some("anna"));
        assert_eq!(limited, Token { validity: Some(validity), ..token });
    }
}
