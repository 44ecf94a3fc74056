//! The allowances for the site's own clients that concern the byte stream and the rates.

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
    /// Whether commands are read strictly. [`Self::excuse_line`] may still let one through.
    pub(super) fn is_strict(&self) -> bool {
        !self.dialogue.is_lenient(Tolerance::LineEnds)
    }

    /// Returns the line that was refused for its bare LF, if this client may send it.
    pub(super) async fn excuse_line(&mut self) -> Line {
        let Some(line) = self.wire.lines.take_refused() else { return Line::BareLineEnd };
        let is_excused = Dialogue::tolerates(self, Tolerance::LineEnds, None).await;
        if is_excused { Line::Whole(line) } else { Line::BareLineEnd }
    }

    /// Chooses how content is read. If it has bare line ends, the client is checked at its end.
    pub(super) async fn line_ends(&mut self, mail: &MailTransaction) -> LineEnds {
        if !self.wire.lines.has_seen_crlf() && Dialogue::is_own_client(self, None).await {
            LineEnds::Lf
        } else if self.is_strict() && mail.kind == SenderKind::Stranger {
            LineEnds::Refuse
        } else {
            LineEnds::Normalise
        }
    }

    /// Decides about a client that has not waited for a reply.
    pub(super) async fn excuses_haste(&mut self) -> bool {
        self.is_hasty = true;
        self.sync_off || Dialogue::tolerates(self, Tolerance::Sync, None).await
    }

    /// Returns the reply to a command for which the client has not waited.
    pub(super) async fn reply_to_haste(&mut self, reply: Reply) -> Reply {
        if self.excuses_haste().await {
            return reply;
        }
        let text = "SMTP synchronization error: wait for the reply to each command";
        let reply = self.soften(Reply::new(554, reply::PROTOCOL, text).closing());
        self.front.events.protocol_error(&self.peer(), &reply);
        reply
    }

    /// Takes back the counts after the first `kept`, whose mail was not accepted. Those of
    /// strangers stay, because their rates must also limit guessing.
    pub(super) async fn refund(&mut self, kept: usize) {
        let charges = self.charges.split_off(kept);
        if !charges.is_empty() && Dialogue::tolerates(self, Tolerance::Rates, None).await {
            charges.into_iter().for_each(|charge| self.front.eval_context.rates.refund(charge));
        }
    }
}
