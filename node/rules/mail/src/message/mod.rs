//! Reads, changes and creates the content of messages.

mod address_list;
mod addresses;
mod authors;
pub mod bounce;
mod boundaries;
mod builder;
pub mod change;
mod clean;
pub mod compose;
pub mod date;
mod edit;
mod excerpts;
mod file_names;
mod fixups;
mod flawed_words;
mod fold;
mod foldable;
mod header;
mod mime;
#[cfg(test)]
mod mime_peer_tests;
mod parameters;
mod reader;
mod received;
mod text;
mod transfer;
mod values;
mod xtext;

pub use address_list::{Recipients, listed_addresses, qualified_header, replace_bare_names};
pub use addresses::{AddressField, Replacement, replace_addresses};
pub use authors::{Authors, FromForm};
pub use builder::{HeaderBuilder, OwnMessage, copied_field, local_origin, plain, tagged_subject};
pub use clean::clean;
pub use edit::{claimed_server, field, verbatim_field};
pub use excerpts::{EXCERPT_BODY_BYTES, Excerpts, Section};
pub use fixups::{
    HeaderFacts, STAMP_FIELD, Submitter, TICKET_FIELD, UNSENT_FIELDS, fix_up, scan_header,
};
pub use fold::LineFolder;
pub use foldable::{LongLineScan, SignatureScan};
pub use header::Header;
pub use mime::{MimeScan, Part, Parts};
pub use ppsw_base::Status;
pub use reader::{
    HeaderEnd, HeaderScan, RawField, field_values, fields, header_and_body, name_and_value,
};
pub use received::{Trace, rfc5322_date};
pub use text::{delivery_status, files, first_text};
pub use values::{Mailbox, MediaType, decoded, field_texts, mailboxes, without_open_words};
pub use xtext::orcpt;
