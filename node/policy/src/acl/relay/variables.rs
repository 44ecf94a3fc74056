//! The values that variables have in a stranger's sessions.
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

    fn values_of(&self, name: &str) -> Vec<(usize, SessionSet)> {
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
                for (number, having) in self.variables.values_of(name) {
                    let values = match case.values.clone() {
                        Some(mut values) if self.is_current(number) => {
                            values.push((name, number));
                            Some(values)
                        }
                        _ => None,
                    };
                    divided.push(Case { sessions: self.sets.and(case.sessions, having), values });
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
        let Value::Text(_, slots) = &self.variables.values[number] else { return false };
        slots.iter().all(|input| {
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
        let mut values = self.variables.values_of(name);
        for (_, having) in &mut values {
            *having = self.sets.minus(*having, sessions);
        }
        for case in self.cases(&[text], sessions) {
            let value = match &case.values {
                Some(known) => {
                    self.value_of(&text.with_variables(&self.variables.templates(known)))
                }
                None => Value::Any,
            };
            let number = self.variables.intern_value(value);
            match values.iter_mut().find(|(known, _)| *known == number) {
                Some((_, having)) => self.sets.add(having, case.sessions),
                None => values.push((number, case.sessions)),
            }
        }
        values.retain(|(_, having)| *having != SessionSet::NONE);
        self.variables.assigned.insert(name, values);
    }

    /// Fills in what is known about a template now, and keeps the stranger's choices open.
    fn value_of(&self, text: &Template) -> Value {
        /// A variable that is set to itself repeatedly must not grow without end.
        const PIECES_MAX: usize = 64;
        let mut pieces = Vec::new();
        for piece in text.pieces() {
            let alone = Template::of_piece(piece.clone());
            if alone.facts().chosen_in(self.stage).is_empty() {
                let known = self.stranger.fill(self.stage, &alone).unwrap_or_default();
                if !known.is_empty() {
                    pieces.push(Piece::Text(known.into()));
                }
            } else if self.may_be_filled(&alone) {
                pieces.push(piece.clone());
            }
        }
        let template = Template::of_pieces(pieces);

        // Record which inputs the remaining placeholders refer to, for `is_current`.
        let mut slots = Vec::new();
        for fact in template.facts().iter().filter(|fact| fact.is_chosen()) {
            match self.latest_inputs.input(fact) {
                Some(input) if fact.is_known_in(self.stage) => slots.push(input),
                _ => return Value::Any,
            }
        }
        if template.all_pieces().len() > PIECES_MAX {
            return Value::Any;
        }
        Value::Text(template, slots)
    }
}
