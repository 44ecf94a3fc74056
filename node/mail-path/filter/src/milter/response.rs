//! The first byte of each packet that a milter may send. libmilter calls these `SMFIR_…`.

// Answers that decide nothing.
pub(super) const CONTINUE: u8 = b'c';
pub(super) const SKIP: u8 = b's';
pub(super) const PROGRESS: u8 = b'p';

// Decisions.
pub(super) const ACCEPT: u8 = b'a';
pub(super) const DISCARD: u8 = b'd';
pub(super) const REJECT: u8 = b'r';
pub(super) const TEMPFAIL: u8 = b't';
pub(super) const SHUTDOWN: u8 = b'4';
pub(super) const CONNECTION_FAIL: u8 = b'f';
pub(super) const REPLY_CODE: u8 = b'y';

// Changes, which come after the end of a message.
pub(super) const ADD_RECIPIENT: u8 = b'+';
pub(super) const ADD_RECIPIENT_WITH_PARAMETERS: u8 = b'2';
pub(super) const DELETE_RECIPIENT: u8 = b'-';
pub(super) const CHANGE_SENDER: u8 = b'e';
pub(super) const QUARANTINE: u8 = b'q';
pub(super) const ADD_HEADER: u8 = b'h';
pub(super) const INSERT_HEADER: u8 = b'i';
pub(super) const CHANGE_HEADER: u8 = b'm';
pub(super) const REPLACE_BODY: u8 = b'b';
