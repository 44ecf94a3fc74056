//! The ways in which a message leaves: by SMTP or LMTP, to a program, or to a mailing list.

pub(crate) mod built_in;
pub(crate) mod pipe;
pub(crate) mod program;
pub(crate) mod smtp;
