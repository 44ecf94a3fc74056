//! Questions about one text that a stranger chooses, and their answers for an example.
//!
//! In the search for open relays, a *question* is a yes-or-no test that a rule makes on one of the
//! stranger's inputs, such as whether the sender is in a list.

use crate::{
    acl::{
        access::{
            action::{Action, Effect},
            source::Key,
        },
        condition::{Condition, ListSubject},
        connection::{Connection, Transaction},
        context::Context,
        decision::Stage,
        evaluate::{Acls, Evaluation},
    },
    language::{
        example::{Example, Suffixes},
        fact::Fact,
        list::{Matcher, domain_literal},
        personality::Personality,
        template::Template,
    },
    tables::Search,
};

/// Identifies an input that the client chooses, such as a sender. A command can be repeated with
/// another argument, so `number` distinguishes the inputs for the same fact.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct ClientInputId {
    pub(super) fact: Fact,
    pub(super) number: u32,
    /// Only names in domains that a stranger can own count.
    pub(super) is_foreign: bool,
}

/// The action of an entry in an access table, as far as that matters for relaying.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum AccessRuling<'a> {
    Accept,
    Refuse,
    Defer,
    DeferIfPermit,
    DeferIfReject,
    Discard,
    /// The entry makes no decision.
    NoDecision,
    /// A list of built-in restrictions or ACL names, which run in order.
    Restrictions(&'a str),
}

impl<'a> AccessRuling<'a> {
    pub(super) fn of(action: &'a str) -> Self {
        match Action::parse(action) {
            Ok(Action::Permit) => Self::Accept,
            Ok(Action::Reject(_) | Action::Reply(500.., _)) => Self::Refuse,
            Ok(Action::Defer(_) | Action::Reply(..)) | Err(_) => Self::Defer,
            Ok(Action::DeferIfPermit(_)) => Self::DeferIfPermit,
            Ok(Action::DeferIfReject(_)) => Self::DeferIfReject,
            Ok(Action::Effect(Effect::Discard(_))) => Self::Discard,
            Ok(Action::Dunno | Action::Effect(_) | Action::Prepend(_)) => Self::NoDecision,
            Ok(Action::Restrictions(list)) => Self::Restrictions(list),
        }
    }
}

/// The test that a question makes.
#[derive(Clone, Copy, Debug)]
pub(super) enum QuestionSubject<'a> {
    /// Whether a plain condition holds.
    Condition(&'a Condition),
    /// Whether one item of a list matches.
    Item(ListSubject, &'a Matcher),
    /// Whether access tables have an entry for a key, and with `Some` whether it gives this ruling.
    Entry(Key, &'a Search, Option<AccessRuling<'a>>),
    /// Whether the HELO name is one that a stranger cannot point at its own address.
    OtherHostsName,
}

/// Identifies a subject by the memory address of its condition, matcher or search, together with
/// its parameters. Equal subjects in different rules therefore count as different.
pub(super) type QuestionSubjectId<'a> = (usize, Option<ListSubject>, Option<AccessRuling<'a>>);

impl<'a> QuestionSubject<'a> {
    /// Returns the tables in which the subject itself looks.
    pub(super) fn tables(self) -> &'a [Box<str>] {
        match self {
            Self::Item(_, matcher) => matcher.tables(),
            Self::Entry(_, search, _) => &search.tables,
            Self::Condition(_) | Self::OtherHostsName => &[],
        }
    }

    pub(super) fn id(self) -> QuestionSubjectId<'a> {
        match self {
            Self::Condition(condition) => (std::ptr::from_ref(condition).addr(), None, None),
            Self::Item(list_subject, matcher) => {
                (std::ptr::from_ref(matcher).addr(), Some(list_subject), None)
            }
            Self::Entry(_, search, ruling) => (std::ptr::from_ref(search).addr(), None, ruling),
            Self::OtherHostsName => (0, None, None),
        }
    }
}

/// A subject in a stage, with the values that its variables have there.
#[derive(Clone, Debug)]
pub(super) struct Question<'a> {
    pub(super) subject: QuestionSubject<'a>,
    pub(super) stage: Stage,
    pub(super) variables: Vec<(&'a str, Template)>,
    /// The templates of the subject, with the variables replaced.
    pub(super) templates: Vec<Template>,
    /// The steps that an answer takes. A lookup in a pattern table may try all its rules.
    pub(super) cost: usize,
}

/// A stranger's connection, for which questions are answered by the code that decides real
/// sessions.
pub(super) struct UntrustedClient<'a> {
    pub(super) acls: Acls<'a>,
    pub(super) personality: &'a Personality,
    pub(super) connection: Connection,
    pub(super) context: Context<'a>,
    pub(super) suffixes: Suffixes,
}

impl UntrustedClient<'_> {
    /// Answers a question. If it reads a fact that the stranger chooses, `client_input` has that
    /// fact and the value to try.
    pub(super) fn answer(
        &self,
        question: &Question<'_>,
        client_input: Option<(Fact, &Example)>,
    ) -> bool {
        // Build a session that has the example as its input, and the variables of the question.
        let mut connection = self.connection.clone();
        let mut transaction = Transaction::default();
        if let Some((fact, example)) = client_input {
            let text = example.text().to_owned();
            match fact {
                Fact::Helo => connection.helo = Some(text),
                Fact::Sender => transaction.sender = text,
                Fact::Recipient => transaction.recipient = Some(text),
                // The remaining input is the client's name. An empty text means that it has none.
                _ if text.is_empty() => connection.client_name = None,
                _ => connection.client_name = Some(text),
            }
        }
        for (name, template) in &question.variables {
            let evaluation = self.evaluation(question.stage, &mut connection, &transaction);
            let value = template.fill_variable(&evaluation);
            connection.variables.insert((*name).to_owned(), value);
        }

        let evaluation = self.evaluation(question.stage, &mut connection, &transaction);
        match question.subject {
            QuestionSubject::Condition(condition) => {
                evaluation.evaluate_simple_condition(condition)
            }
            QuestionSubject::Item(list_subject, matcher) => {
                evaluation.matches_item(list_subject, matcher)
            }
            QuestionSubject::Entry(key, search, ruling) => {
                let tables = &self.acls.definitions.tables;
                let keys = evaluation.given_keys(key);
                let Some(hit) = keys.iter().find_map(|key| tables.search(search, key)) else {
                    return false;
                };
                ruling.is_none_or(|expected| expected == AccessRuling::of(&hit.found.value))
            }
            QuestionSubject::OtherHostsName => {
                let Some((_, name)) = client_input else { return false };
                match domain_literal(name.text()) {
                    Some(address) => address != self.connection.client.ip(),
                    None => !name.is_foreign_below(self.suffixes),
                }
            }
        }
    }

    /// Fills in a template that reads nothing that the stranger chooses.
    pub(super) fn fill(&self, stage: Stage, template: &Template) -> Option<String> {
        let mut connection = self.connection.clone();
        template.fill(&self.evaluation(stage, &mut connection, &Transaction::default()))
    }

    fn evaluation<'e>(
        &'e self,
        stage: Stage,
        connection: &'e mut Connection,
        transaction: &'e Transaction,
    ) -> Evaluation<'e> {
        Evaluation::new(self.acls, self.personality, stage, connection, transaction, self.context)
    }
}
