//! Reads the files of Postfix as Postfix does. Nothing here knows the policy language.

pub(crate) mod cidr;
mod expand;
mod expression;
pub(crate) mod groups;
pub(crate) mod list;
pub(crate) mod master;
pub(crate) mod parameters;
pub(crate) mod source;
pub(crate) mod spamc;
pub(crate) mod table;
pub(crate) mod text;
