//! A text for the body of a message, and the reasons for leaving it out.

/// A text that is added to the body: a banner at its top, or a footer or disclaimer at its bottom.
#[derive(Clone, Copy, Debug)]
pub struct Addition<'a> {
    pub purpose: Purpose,
    pub plain: &'a str,
    /// The form for HTML parts. If it is `None`, the HTML is made from the plain text.
    pub html: Option<&'a str>,
}

/// The kind of an addition, which decides where it goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A warning at the top, which the sender may want to suppress.
    Banner,
    /// A text at the end, unless the message quotes it already.
    Disclaimer,
    /// A text at the end of each post to a list.
    Footer,
}

/// The reason why a message keeps its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdditionError {
    #[error("the message is signed or encrypted")]
    Protected,
    #[error("the message is an invitation")]
    Invitation,
    #[error("the message is a report")]
    Report,
    #[error("the message is a fragment of a larger one")]
    Fragment,
    #[error("the message contains it already")]
    Present,
    #[error("the next hop does not accept a copy of that size")]
    TooLarge,
    #[error("the message has {0}")]
    Structure(&'static str),
    #[error("the text of the message has {0}")]
    Text(&'static str),
}

impl Addition<'_> {
    /// Returns the plain text with CRLF after each line.
    pub(super) fn lines(&self) -> String {
        self.plain.lines().flat_map(|line| [line, "\r\n"]).collect()
    }
}
