//! Rules with the verb `check`, which take their action from a table or a policy service, as
//! Postfix's access tables, header checks and policy delegation do.

pub(crate) mod action;
pub(crate) mod content_tables;
pub(crate) mod header_action;
pub(crate) mod pending;
pub(crate) mod restriction;
pub(crate) mod service;
pub(crate) mod source;
