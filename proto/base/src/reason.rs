//! The facts behind the text that says why an address was not delivered.

use crate::{Status, UnixMs};

/// Why an address was not delivered. Programs decide by this, and the text beside it is only for
/// people.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// There are no facts beyond the text.
    #[default]
    Other,
    /// A server has refused it with these codes.
    Reply { code: u16, status: Status },
    /// No server has replied.
    Local { status: Status },
    /// No session with any of its hosts could be opened, so none of them has the message.
    Unreached { status: Status },
    /// An operator's rule with this number suspends the delivery.
    Suspended { rule: u64 },
    /// The user who sent the message is locked.
    Locked,
    /// A former leader has sent the message, and is still waiting for the answer.
    Unanswered,
    /// It would have failed, but a recent change of the configuration may be the cause. The grace
    /// period of that change ends at this time.
    Grace { until: UnixMs },
}

impl Reason {
    #[must_use]
    pub const fn status(self) -> Option<Status> {
        match self {
            Self::Reply { status, .. } | Self::Local { status } | Self::Unreached { status } => {
                Some(status)
            }
            Self::Other
            | Self::Suspended { .. }
            | Self::Locked
            | Self::Unanswered
            | Self::Grace { .. } => None,
        }
    }

    /// Whether the address waits for an operator, and not for its next hop.
    #[must_use]
    pub const fn is_pause(self) -> bool {
        matches!(self, Self::Suspended { .. } | Self::Locked | Self::Grace { .. })
    }

    /// Reads a text that version 0.4.0 or an older one has stored or sent without a reason. The
    /// words here are those of these versions, so they do not follow later changes of our texts.
    #[must_use]
    pub fn of_old_text(text: &str) -> Self {
        if let Some(rest) = text.strip_prefix("suspended by rule ") {
            let digits = rest.split(|c: char| !c.is_ascii_digit()).next().unwrap_or_default();
            return digits.parse().map_or(Self::Other, |rule| Self::Suspended { rule });
        }
        if text.starts_with("user ") && text.contains(" is locked by ") {
            return Self::Locked;
        }

        // A server's reply begins at the start of the text, or after a colon.
        let after_colons = text.match_indices(": ").map(|(at, colon)| at + colon.len());
        for start in std::iter::once(0).chain(after_colons) {
            let (context, reply) = text.split_at(start);
            if let Some(code) = reply_code(reply) {
                let status = Status::of_reply(code, reply, context.contains(" RCPT "));
                return Self::Reply { code, status };
            }
        }

        let (status, _) = Status::split(text);
        status.map_or(Self::Other, |status| Self::Local { status })
    }
}

/// Parses the three-digit SMTP reply code at the start of a text.
fn reply_code(text: &str) -> Option<u16> {
    let word = text.split(' ').next().filter(|word| word.len() == 3)?;
    word.parse().ok().filter(|code| (200..600).contains(code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_of_old_versions_are_understood() {
        let reply = |code, status| Reason::Reply { code, status: Status::parse(status).unwrap() };
        for (text, reason) in [
            ("suspended by rule 17: anna: 550 moving", Reason::Suspended { rule: 17 }),
            ("user anna is locked by bo: spam", Reason::Locked),
            ("SMTP error from remote mail server after MAIL: 451 4.7.1 No", reply(451, "4.7.1")),
            ("SMTP error from remote mail server after RCPT TO:<a@b>: 552 No", reply(552, "5.2.2")),
            ("5.1.1 there is no list", Reason::Local { status: Status::UNKNOWN_USER }),
            ("192.0.2.1:25: Connection refused (os error 111)", Reason::Other),
            ("", Reason::Other),
        ] {
            assert_eq!(Reason::of_old_text(text), reason, "{text}");
        }
    }
}
