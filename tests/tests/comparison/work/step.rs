//! The steps that the work consists of.

use super::mail::Mail;
use crate::pages::Choices;

pub(crate) enum Step {
    Send(Box<Mail>),
    /// Replaces or removes the line of a key in the policy directory.
    Set {
        table: String,
        key: String,
        line: Option<String>,
    },
    /// Changes the policy directory as the recipe with this heading says.
    Recipe(String),
    Push,
    /// Returns to the version before the last push.
    RollBack,
    /// Gives a domain its DKIM key.
    Sign(&'static str),
    /// The arguments of `ppswctl`.
    Command(String),
    /// Cancels the standing rules that have this reason.
    Cancel(String),
    Choose(Choices),
    /// A user returns to the pages, after all that the story says.
    Return {
        user: String,
        story: String,
    },
    MailboxesFull(bool),
    /// From now on, a look records roughly when a recipient will be tried again, but does
    /// not repeat what an earlier look has recorded.
    ShowRetryTimes,
    /// Gives the node time to notice changed routes, and the ends of locks and suspensions.
    AwaitWakeUps,
    /// Waits for the queue to rest, and records what has happened. The text names this moment.
    Look(&'static str),
    /// Retries all mail before such a look.
    Retry(&'static str),
    EmptyQueue,
}

impl Step {
    pub(crate) fn description(&self) -> String {
        match self {
            Self::Send(mail) => mail.description(),
            Self::Set { table, line: Some(line), .. } => format!("write `{line}` into {table}"),
            Self::Set { table, key, line: None } => format!("remove {key} from {table}"),
            Self::Recipe(heading) => format!("follow the recipe \"{heading}\""),
            Self::Push => "push the policy".to_owned(),
            Self::RollBack => "roll back the last push".to_owned(),
            Self::Sign(domain) => format!("add a DKIM key for {domain}"),
            Self::Command(line) => format!("ppswctl {line}"),
            Self::Cancel(reason) => format!("cancel the rules for {reason}"),
            Self::Choose(choices) => format!("{} makes choices on the pages", choices.user),
            Self::Return { user, story } => {
                format!("{user} returns to the pages\noperator: {story}")
            }
            Self::ShowRetryTimes => "show the times of retries".to_owned(),
            Self::AwaitWakeUps => "wait for the mail whose pause has ended".to_owned(),
            Self::MailboxesFull(true) => "all mailboxes are full".to_owned(),
            Self::MailboxesFull(false) => "the mailboxes have room again".to_owned(),
            Self::Look(when) => format!("look {when}"),
            Self::Retry(when) => format!("retry, and look {when}"),
            Self::EmptyQueue => "empty the queue".to_owned(),
        }
    }
}
