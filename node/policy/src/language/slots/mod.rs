//! The things that a template can stand for, and the values that fit their slots.
//!
//! A *value* is the text of a placeholder or a capture, which a client may have chosen. Everything
//! else was *written* by the administrator.
//! The place of a value in the text is its *slot*.
//!
//! Each type reads a [`Span`]. The written text decides how many addresses, hosts or arguments there
//! are, and what each of them is. A value only ever fills the slot in which it stands.

mod address;
mod argument;
mod name;
mod table_name;
mod wording;

pub(crate) use address::{NewAddress, OneAddress, bracketed};
pub(crate) use argument::{Argument, Operand, ProgramPath};
pub(crate) use name::{DnsKey, Domain, OpenName, check_host};
use ppsw_mail::message::Status;
pub(crate) use table_name::TableName;
pub(crate) use wording::Wording;

use super::filled::Span;
use crate::limits;

/// Something that a template can stand for.
pub(crate) trait Meaning: Sized {
    /// Parses a filled-in template, and fails if a value does not fit its slot.
    fn read(text: Span<'_>) -> Result<Self, Misfit>;
}

/// A value that its slot cannot hold.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{value:?} cannot be used as {slot}")]
pub(crate) struct Misfit {
    value: String,
    slot: &'static str,
    is_too_long: bool,
}

impl Misfit {
    /// `slot` describes what was expected, such as "a domain".
    pub(crate) fn new(value: &str, slot: &'static str) -> Self {
        let value = value.chars().take(limits::DOMAIN_TEXT_SHOWN).collect();
        Self { value, slot, is_too_long: false }
    }

    fn of_long_address(address: &str) -> Self {
        Self { is_too_long: true, ..Self::new(address, "an address, because it is too long") }
    }

    /// Whether each value fits its slot, and only the length of the whole address is at fault.
    pub(crate) const fn is_too_long(&self) -> bool {
        self.is_too_long
    }

    /// Returns the reason why an address fails, with its status code.
    pub(crate) fn reason(&self) -> String {
        format!("{} {self}", Status::BAD_SYNTAX)
    }
}
