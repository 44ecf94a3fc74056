//! Leniency towards the site's own clients. Unlike strangers, they may end lines with a bare LF,
//! may send without waiting for a reply, and are not charged against rate limits for refused mail.

use ppsw_base::SenderKind;
use ppsw_mail::smtp::{
    LineEnds,
    line::Line,
    reply::{self, Reply},
};
use ppsw_policy::{
    Tolerance,
    transaction::{Dialogue, MailTransaction},
};

use super::Session;

impl Session {
    /// Whether commands must end with CRLF. [`Self::recover_bare_lf_line`] may still let one with a
    /// bare LF through.
    pub(super) fn is_strict(&self) -> bool {
        !self.dialogue.is_lenient(Tolerance::LineEnds)
    }

    /// Returns the line that was refused for its bare LF, if this client may send it.
    pub(super) async fn recover_bare_lf_line(&mut self) -> Line {
        let Some(line) = self.wire.lines.take_refused() else { return Line::BareLineEnd };
        let is_tolerated = Dialogue::tolerates(self, Tolerance::LineEnds, None).await;
        if is_tolerated { Line::Whole(line) } else { Line::BareLineEnd }
    }

    /// Chooses how the line ends of the content are treated. If bare ones get normalised, the
    /// session checks at the end of the message whether this client may send them.
    pub(super) async fn line_ends(&mut self, mail: &MailTransaction) -> LineEnds {
        if !self.wire.lines.has_seen_crlf() && Dialogue::is_own_client(self, None).await {
            LineEnds::Lf
        } else if self.is_strict() && mail.kind == SenderKind::Stranger {
            LineEnds::Refuse
        } else {
            LineEnds::Normalise
        }
    }

    /// Notes that the client has not waited for a reply, and returns whether that is tolerated.
    pub(super) async fn tolerates_early_input(&mut self) -> bool {
        self.sync.sent_early_input = true;
        self.sync.is_check_off || Dialogue::tolerates(self, Tolerance::Sync, None).await
    }

    /// Returns the reply to a command for which the client has not waited.
    pub(super) async fn reply_to_early_input(&mut self, reply: Reply) -> Reply {
        if self.tolerates_early_input().await {
            return reply;
        }
        let text = "SMTP synchronization error: wait for the reply to each command";
        let reply = Reply::new(554, reply::PROTOCOL, text).closing();
        let reply = Dialogue::reply_to_mistake(self, reply).await;
        let reply = self.soften(reply);
        self.front.events.protocol_error(&self.peer(), &reply);
        reply
    }

    /// Takes back the rate charges from the index `start` on, because their mail was not accepted.
    /// Strangers get no refund, because their rates must also limit the guessing of addresses.
    pub(super) async fn refund(&mut self, start: usize) {
        let charges = self.charges.split_off(start);
        if !charges.is_empty() && Dialogue::tolerates(self, Tolerance::Rates, None).await {
            for charge in charges {
                self.front.eval_context.rates.refund(charge);
            }
        }
    }
}
