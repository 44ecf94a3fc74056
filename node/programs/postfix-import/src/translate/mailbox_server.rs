//! Recognizes a Postfix that is a part of a mailbox server, for which an import is seldom the best
//! way.

use super::site::Site;

/// These parameters say where mailboxes are. The default of the first is `virtual_mailbox_maps`.
const MAILBOX_PARAMETERS: [&str; 4] =
    ["virtual_mailbox_domains", "mailbox_transport", "mailbox_command", "home_mailbox"];

const RECOMMENDATION: &str = "This Postfix seems to be a part of a mailbox server. \
    You can keep it, and put ppswitch in front of it, which needs neither this import nor any tables. \
    See \"In front of a mailbox server\" in docs/guides/from-postfix.md.";

impl Site<'_> {
    /// Points to the guide if there are mailboxes. This must come after the report of leftovers,
    /// because a parameter counts as translated once it has been read.
    pub(super) fn review_mailboxes(&self) {
        let has_accounts = !self.choices.no_local_mailboxes && self.classes.local.is_some();
        let names = if has_accounts { &MAILBOX_PARAMETERS[..] } else { &MAILBOX_PARAMETERS[..1] };
        if names.iter().any(|name| !self.main.text(name).is_empty()) {
            self.report.recommend(RECOMMENDATION);
        }
    }
}
