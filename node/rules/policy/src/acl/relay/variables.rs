//! The values that variables have in the sessions of a stranger, as the search for open relays
//! models them.
//!
//! The search follows many sessions at once, so a variable has several values, each in its own set
//! of sessions. The values are symbolic: inputs that the stranger chooses stay placeholders. Before
//! a template reads variables, the sessions are split into one [`Case`] per combination of values.

use std::collections::{BTreeMap, BTreeSet};

use super::{question::ClientInputId, sets::SessionSet, walk::RelaySearch};
use crate::{
    acl::connection::MESSAGE_VARIABLE,
    language::template::{Piece, Template},
};

/// Maximum number of combinations of values for one condition. Beyond it, any result is possible.
const CASES_MAX: usize = 64;

/// The value of a variable.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Value {
    /// A template without variables, and the texts that its placeholders stand for.
    Text(Template, Vec<ClientInputId>),
    /// Something that the stranger chooses in another way.
    Any,
}

/// Sessions in which the variables of some templates have the same values.
pub(super) struct Case<'a> {
    pub(super) sessions: SessionSet,
    /// Each variable with the number of its value, or `None` if one of them may be anything.
    pub(super) values: Option<Vec<(&'a str, usize)>>,
}

pub(super) struct Variables<'a> {
    /// All values by their numbers. The first is that of a variable which no rule has set.
    values: Vec<Value>,
    /// The values of each variable that has been set, and the sessions in which it has them.
    assigned: BTreeMap<&'a str, Vec<(usize, SessionSet)>>,
    /// The variables that some condition or value has read.
    pub(super) read_variables: BTreeSet<&'a str>,
}

impl<'a> Variables<'a> {
    /// Returns the variables of a new connection.
    pub(super) fn unset() -> Self {
        Self::with_default(Value::Text(Template::of_pieces(Vec::new()), Vec::new()))
    }

    /// Returns variables that may contain anything at any time.
    pub(super) fn unknown() -> Self {
        Self::with_default(Value::Any)
    }

    fn with_default(default: Value) -> Self {
        Self { values: vec![default], assigned: BTreeMap::new(), read_variables: BTreeSet::new() }
    }

    /// Resolves pairs of a variable name and a value number to templates, skipping [`Value::Any`].
    pub(super) fn templates(&self, values: &[(&'a str, usize)]) -> Vec<(&'a str, Template)> {
        let mut templates = Vec::new();
        for (name, number) in values {
            if let Value::Text(template, _) = &self.values[*number] {
                templates.push((*name, template.clone()));
            }
        }
        templates
    }

    /// Removes the variables that last only for one message.
    pub(super) fn forget_message(&mut self) {
        self.assigned.retain(|name, _| !name.starts_with(MESSAGE_VARIABLE));
    }

    /// Returns the number of each value of a variable, with the sessions in which it has that
    /// value.
    fn sessions_by_value(&self, name: &str) -> Vec<(usize, SessionSet)> {
        self.assigned.get(name).cloned().unwrap_or_else(|| vec![(0, SessionSet::ALL)])
    }

    fn intern_value(&mut self, value: Value) -> usize {
        if let Some(number) = self.values.iter().position(|known| *known == value) {
            return number;
        }
        self.values.push(value);
        self.values.len() - 1
    }
}

impl<'a> RelaySearch<'_, 'a> {
    /// Divides sessions by the values of the variables in some templates.
    pub(super) fn cases(&mut self, texts: &[&'a Template], sessions: SessionSet) -> Vec<Case<'a>> {
        let names: BTreeSet<&str> = texts.iter().flat_map(|text| text.variables()).collect();
        let mut cases = vec![Case { sessions, values: Some(Vec::new()) }];
        for name in names {
            self.variables.read_variables.insert(name);
            let mut divided = Vec::new();
            for case in &cases {
                for (number, value_sessions) in self.variables.sessions_by_value(name) {
                    let values = match case.values.clone() {
                        Some(mut values) if self.is_current(number) => {
                            values.push((name, number));
                            Some(values)
                        }
                        _ => None,
                    };
                    divided.push(Case {
                        sessions: self.sets.and(case.sessions, value_sessions),
                        values,
                    });
                }
            }
            divided.retain(|case| case.sessions != SessionSet::NONE);
            if divided.len() > CASES_MAX {
                return vec![Case { sessions, values: None }];
            }
            cases = divided;
        }
        cases.retain(|case| case.sessions != SessionSet::NONE);
        cases
    }

    /// Whether the placeholders in a value still mean what they did when it was set.
    fn is_current(&self, number: usize) -> bool {
        let Value::Text(_, inputs) = &self.variables.values[number] else { return false };
        inputs.iter().all(|input| {
            self.latest_inputs.input(input.fact) == Some(*input)
                && input.fact.is_known_in(self.stage)
        })
    }

    /// Sets a variable in some sessions.
    pub(super) fn assign(&mut self, name: &'a str, text: &'a Template, sessions: SessionSet) {
        // After `Variables::unknown`, assignments are not tracked.
        if self.variables.values[0] == Value::Any {
            return;
        }

        // Take these sessions away from the old values, and then add them to the new ones.
        let mut values = self.variables.sessions_by_value(name);
        for (_, value_sessions) in &mut values {
            *value_sessions = self.sets.minus(*value_sessions, sessions);
        }
        for case in self.cases(&[text], sessions) {
            let value = match &case.values {
                Some(known) => {
                    self.symbolic_value(&text.with_variables(&self.variables.templates(known)))
                }
                None => Value::Any,
            };
            let number = self.variables.intern_value(value);
            match values.iter_mut().find(|(known, _)| *known == number) {
                Some((_, value_sessions)) => self.sets.add(value_sessions, case.sessions),
                None => values.push((number, case.sessions)),
            }
        }
        values.retain(|(_, value_sessions)| *value_sessions != SessionSet::NONE);
        self.variables.assigned.insert(name, values);
    }

    /// Fills in what is known about a template now, and keeps the stranger's choices open.
    fn symbolic_value(&self, text: &Template) -> Value {
        /// A variable that is set to itself repeatedly must not grow without end.
        const PIECES_MAX: usize = 64;
        let mut pieces = Vec::new();
        for piece in text.pieces() {
            let piece_template = Template::of_piece(piece.clone());
            if piece_template.facts().chosen_in(self.stage).is_empty() {
                let literal = self.stranger.fill(self.stage, &piece_template).unwrap_or_default();
                if !literal.is_empty() {
                    pieces.push(Piece::Text(literal.into()));
                }
            } else if self.may_be_filled(&piece_template) {
                pieces.push(piece.clone());
            }
        }
        let template = Template::of_pieces(pieces);

        // Record which inputs the remaining placeholders refer to, for `is_current`.
        let mut inputs = Vec::new();
        for fact in template.facts().iter().filter(|fact| fact.is_chosen()) {
            match self.latest_inputs.input(fact) {
                Some(input) if fact.is_known_in(self.stage) => inputs.push(input),
                _ => return Value::Any,
            }
        }
        if template.all_pieces().len() > PIECES_MAX {
            return Value::Any;
        }
        Value::Text(template, inputs)
    }
}
