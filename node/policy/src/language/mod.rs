//! The language of `policy.kdl`: statements, lists, templates, options, and error reports. Rules
//! and routers are built from these.

pub(crate) mod compiler;
mod conventions;
mod dead_items;
pub(crate) mod dead_keys;
pub(crate) mod definitions;
pub(crate) mod diagnostic;
pub(crate) mod endpoints;
pub(crate) mod escapes;
pub(crate) mod example;
pub(crate) mod extensions;
pub(crate) mod fact;
pub(crate) mod filled;
pub(crate) mod filter;
pub(crate) mod item_syntax;
pub(crate) mod label;
pub(crate) mod list;
pub(crate) mod listing;
pub(crate) mod lookup;
pub(crate) mod mapping;
pub(crate) mod nesting;
pub(crate) mod options;
pub(crate) mod organisation;
pub(crate) mod people_tables;
pub(crate) mod personality;
pub(crate) mod probe;
pub(crate) mod rule_set;
pub(crate) mod selector;
pub(crate) mod server;
pub(crate) mod slots;
pub(crate) mod source;
pub(crate) mod stage;
pub(crate) mod subaddress;
pub(crate) mod template;
pub(crate) mod text_syntax;
pub(crate) mod texts;
mod unreachable_keys;
