//! The explanation of a result, as a sentence for people and as fields for programs.

use std::{fmt, sync::Arc};

use ppsw_base::Reason;
use ppsw_mail::{message::Status, smtp::ServerReply};

/// Why a recipient has its result. No decision depends on `text`, so it can be reworded freely.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnostic {
    pub text: String,
    pub status: Option<Status>,
    /// The reply that `text` quotes. All recipients of a transaction may share it.
    pub reply: Option<Arc<ServerReply>>,
}

impl Diagnostic {
    /// Describes a failure that this node has found itself. The text will begin with the code.
    pub fn local(status: Status, text: &str) -> Self {
        Self { text: format!("{status} {text}"), status: Some(status), reply: None }
    }

    pub fn with_reply(reply: ServerReply, text: String) -> Self {
        Self { text, status: Some(reply.status), reply: Some(Arc::new(reply)) }
    }

    /// Parses a refusal from a table or list, which may begin with a reply code (`550`) or an
    /// enhanced status code (`5.1.1`).
    pub fn from_coded_text(text: impl Into<String>) -> Self {
        let text = text.into();
        let code = text.split(' ').next().and_then(|word| word.parse().ok());
        let status = match code {
            Some(code @ 400..600) => Some(Status::of_reply(code, &text, false)),
            _ => Status::split(&text).0,
        };
        Self { text, status, reply: None }
    }

    /// Returns the facts that the queue keeps.
    pub fn reason(&self) -> Reason {
        match (&self.reply, self.status) {
            (Some(reply), _) => Reason::Reply { code: reply.code, status: reply.status },
            (None, Some(status)) => Reason::Local { status },
            (None, None) => Reason::Other,
        }
    }
}

impl From<String> for Diagnostic {
    fn from(text: String) -> Self {
        Self { text, status: None, reply: None }
    }
}

impl From<&str> for Diagnostic {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
