//! Reads the words of a command. A value from the client must not be able to leave the directory
//! that the administrator has written, or to become an option.

use super::{Meaning, Misfit, OpenName};
use crate::language::filled::{Role, Span};

/// The path of a program. A value fills one name in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProgramPath {
    pub(crate) path: String,
    /// The path, split after its last value, or `None` if no value contributes to it.
    pub(crate) open_name: Option<OpenName>,
}

impl Meaning for ProgramPath {
    fn read(text: Span<'_>) -> Result<Self, Misfit> {
        for name in names_with_values(text) {
            if name.contains('/') || matches!(name, "" | "." | "..") {
                return Err(Misfit::new(name, "one name in the path of a program"));
            }
        }
        Ok(Self { path: text.shown().to_owned(), open_name: OpenName::of(text) })
    }
}

/// An argument after a written `--`, which no program takes for an option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Operand(pub(crate) String);

impl Meaning for Operand {
    fn read(text: Span<'_>) -> Result<Self, Misfit> {
        check_path(text)?;
        // In `--folder=inbox/new`, the path begins after the equals sign.
        if let Some((name, value)) = text.split_once(&['='])
            && name.split_once(&['/']).is_none()
        {
            check_path(value)?;
        }
        Ok(Self(text.shown().to_owned()))
    }
}

/// A text with a written slash is a path, which a value must not leave.
fn check_path(text: Span<'_>) -> Result<(), Misfit> {
    let Some((first_component, _)) = text.split_once(&['/']) else { return Ok(()) };
    if first_component.written().is_none() && first_component.shown().split('/').next() == Some("")
    {
        return Err(Misfit::new(first_component.shown(), "the start of a relative path"));
    }
    // A value may contain slashes, as SRS addresses and mail folders do, but no `..` part.
    match names_with_values(text).find(|name| name.split('/').any(|part| part == "..")) {
        Some(name) => Err(Misfit::new(name, "a part of a path")),
        None => Ok(()),
    }
}

/// An argument that no value can turn into an option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Argument(pub(crate) String);

impl Meaning for Argument {
    fn read(text: Span<'_>) -> Result<Self, Misfit> {
        let leading_hyphens = text.len() - text.shown().trim_start_matches('-').len();
        // A program that is given the suffix of `-*` expects its hyphen.
        let mut chosen = text.values().filter(|value| !value.is(Role::Delimiter));
        if chosen.any(|value| value.start < leading_hyphens && !value.text.is_empty()) {
            return Err(Misfit::new(text.shown(), "an argument, because it would be an option"));
        }
        Ok(Self(Operand::read(text)?.0))
    }
}

/// Returns the names between the written slashes of a path that contain a value.
fn names_with_values(path: Span<'_>) -> impl Iterator<Item = &str> {
    path.split(&['/']).filter(|name| name.written().is_none()).map(Span::shown)
}
