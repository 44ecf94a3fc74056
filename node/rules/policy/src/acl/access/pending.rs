//! Actions that are carried out in a later stage than the one that has ordered them.
//!
//! For example, an access table may answer `HOLD` at `HELO`, when there is no message to hold yet.
//! Such actions are recorded in [`Pending`], and picked up by the stages `rcpt` and `data`.

use std::hash::{BuildHasher, RandomState};

use super::action::Refusal;
use crate::{
    acl::decision::{Decision, Edit, Stage},
    language::{guard::Statement, slots::NewAddress},
};

/// Maximum number of changes that actions may order for one message: one for each recipient.
const EDITS_MAX: usize = 1_000;

/// The actions that wait for the recipients or the content of a message.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Pending {
    /// The actions from before `MAIL`, which concern every message of the connection.
    for_connection: Option<Box<Actions>>,
    /// The actions for the current message. They begin as a copy of `for_connection`.
    for_message: Option<Box<Actions>>,
    /// Lets policy services recognize the requests that concern the same message.
    instance: Option<u64>,
}

/// The postponed actions of one connection or one message.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Actions {
    pub(crate) edits: Vec<Edit>,
    /// See [`Decision::made_recipients`].
    pub(crate) made_recipients: Vec<MadeRecipient>,
    /// The message will be accepted, but not delivered.
    pub(crate) discards: bool,
    /// The reply to recipients that the rules accept (`DEFER_IF_PERMIT`).
    pub(crate) deferral: Option<Refusal>,
}

/// A recipient that a rule has made with a placeholder or a capture.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MadeRecipient {
    pub(crate) address: String,
    pub(crate) new: NewAddress,
    pub(crate) statement: Statement,
    /// The recipient for which the rule has run, in the stage `rcpt`.
    pub(crate) source: Option<String>,
}

impl Actions {
    /// Notes a new recipient, and forgets earlier ones that no edit adds any more.
    pub(crate) fn note_recipient(&mut self, made: &MadeRecipient) {
        let edits = &self.edits;
        self.made_recipients.retain(|earlier| {
            earlier.address != made.address && edits.iter().any(|edit| edit.adds(&earlier.address))
        });
        self.made_recipients.push(made.clone());
    }
}

impl Decision {
    /// Takes over the changes that earlier stages have ordered.
    pub(crate) fn resume(&mut self, actions: &Actions) {
        self.edits.clone_from(&actions.edits);
        self.made_recipients.clone_from(&actions.made_recipients);
    }
}

impl Pending {
    /// Whether the current message will be changed, held, labelled or redirected.
    #[must_use]
    pub fn has_edits(&self) -> bool {
        self.current().is_some_and(|actions| !actions.edits.is_empty())
    }

    /// Returns the actions for the current message.
    pub(crate) fn current(&self) -> Option<&Actions> {
        self.for_message.as_deref()
    }

    /// Drops the actions of the current message, and keeps those of the connection.
    pub(crate) fn forget_message(&mut self) {
        self.for_message.clone_from(&self.for_connection);
        self.instance = None;
    }

    /// Applies `change` to the actions of the current message, and before `MAIL` also to those of
    /// the connection.
    pub(crate) fn record(&mut self, stage: Stage, change: impl Fn(&mut Actions)) {
        if stage < Stage::Mail {
            change(self.for_connection.get_or_insert_default());
        }
        change(self.for_message.get_or_insert_default());
    }

    /// Returns the random id of the current message for policy services, creating it on first use.
    pub(crate) fn instance(&mut self) -> u64 {
        *self.instance.get_or_insert_with(|| RandomState::new().hash_one(()))
    }
}

/// Adds the change that an action orders, unless it is there already: the rules for recipients order
/// it again for each of them.
///
/// A redirection or a label replaces any earlier one. Other changes beyond [`EDITS_MAX`] are
/// dropped, and the message is held instead.
pub(crate) fn add_edit(edits: &mut Vec<Edit>, edit: &Edit) {
    match edit {
        Edit::Redirect(_) => edits.retain(|earlier| !is_redirect(earlier)),
        Edit::Label(_) => edits.retain(|earlier| !matches!(earlier, Edit::Label(_))),
        // A redirection also replaces the recipients of copies.
        Edit::AddRecipient(_) if edits.iter().any(is_redirect) => return,
        _ if edits.contains(edit) => return,
        _ if edits.len() >= EDITS_MAX => {
            let reason = format!("rules want more than {EDITS_MAX} changes");
            let hold = Edit::Hold { reason, score: None, recheck: None, is_spam: false };
            if !edits.contains(&hold) {
                edits.push(hold);
            }
            return;
        }
        _ => {}
    }
    edits.push(edit.clone());
}

fn is_redirect(edit: &Edit) -> bool {
    matches!(edit, Edit::Redirect(_))
}
