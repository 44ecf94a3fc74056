//! The things that a template can stand for, and the values that fit their slots.
//!
//! Each type reads a [`Span`]. The written text decides how many addresses, hosts or arguments there
//! are, and what each of them is. A value only ever fills the slot in which it stands.

mod address;
mod address_field;
mod argument;
mod name;
mod table_name;
mod wording;

pub(crate) use address::{LocalSource, NewAddress, OneAddress, bracketed};
pub(crate) use address_field::field_text;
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
    is_evasive: bool,
}

impl Misfit {
    /// `slot` describes what was expected, such as "a domain".
    pub(crate) fn new(value: &str, slot: &'static str) -> Self {
        let value = value.chars().take(limits::DOMAIN_TEXT_SHOWN).collect();
        Self { value, slot, is_evasive: false }
    }

    /// Like [`Self::new`], for a misfit that any recipient can be made to cause.
    fn evasive(value: &str, slot: &'static str) -> Self {
        Self { is_evasive: true, ..Self::new(value, slot) }
    }

    /// Whether the cause is the length of the address or its domain, and not a piece of its local
    /// part. Ignoring such a misfit would let mail get past a rule that is meant for all addresses.
    pub(crate) const fn is_evasive(&self) -> bool {
        self.is_evasive
    }

    /// Returns the reason why an address fails, with its status code.
    pub(crate) fn reason(&self) -> String {
        format!("{} {self}", Status::BAD_SYNTAX)
    }
}
