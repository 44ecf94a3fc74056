//! Splits the possible sessions of a stranger by the result of a condition. The search for open
//! relays uses this to follow all sessions at once.
//!
//! The split depends on the facts that the condition reads, which its [`Declaration`] lists:
//!
//! - If the stranger chooses none of them, it is evaluated, and all sessions get the same result.
//! - If it reads one text that the stranger gives, it becomes a numbered [`Question`] about that
//!   text. The same question always has the same number, so a session cannot answer it both ways.
//! - Anything else is a *free choice*: the stranger is assumed to get whichever result they want.
//!   That may report a relay that does not exist, which is safer than missing one.
//!
//! Two texts are restricted to foreign names: the recipient that is to be relayed, and the client's
//! verified host name. Senders and HELO names can be forged at will.

use ppsw_base::Glob;

use super::{
    candidates::{self, Coverage},
    question::{ClientInputId, Question, QuestionSubject},
    sets::SessionSet,
    walk::{RelaySearch, SessionsByResult, Verdicts},
};
use crate::{
    acl::{
        condition::{Condition, Declaration, ListSubject, ResultSource, Verify},
        rule::Test,
    },
    language::{
        fact::{Fact, FactSet},
        list::{List, Matcher},
        template::{Piece, Placeholder, Template},
    },
    tables::Tables,
};

/// How many conditions of a group must hold.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Group {
    Any,
    All,
}

/// The three ways in which a question is answered.
enum AnswerSource {
    /// All sessions get this answer.
    Certain(bool),
    /// The answer depends on this one text that the stranger gives.
    Input(ClientInputId),
    /// The stranger is assumed to get whichever answer they want.
    FreeChoice,
}

impl<'a> RelaySearch<'_, 'a> {
    pub(super) fn split_by_test(
        &mut self,
        test: &'a Test,
        sessions: SessionSet,
    ) -> SessionsByResult {
        if sessions == SessionSet::NONE {
            return SessionsByResult::default();
        }
        let split = self.split_by_condition(&test.condition, sessions);
        if test.negated { split.negated() } else { split }
    }

    fn split_by_condition(
        &mut self,
        condition: &'a Condition,
        sessions: SessionSet,
    ) -> SessionsByResult {
        let declaration = condition.declaration(&self.stranger.acls.definitions.lists);
        let has_facts = declaration.direct_facts.iter().all(|fact| fact.is_known_in(self.stage));
        match condition {
            Condition::All(tests) => self.split_by_group(tests, Group::All, sessions),
            Condition::Any(tests) => self.split_by_group(tests, Group::Any, sessions),
            Condition::Acl(index) => self.split_by_subroutine(*index, sessions),
            // A stranger has neither a login nor a verified certificate.
            Condition::InList(ListSubject::User | ListSubject::Certificate, _) => {
                SessionsByResult::of(false, sessions)
            }
            Condition::InList(list_subject, list) if has_facts => {
                self.split_by_list(*list_subject, list, sessions)
            }
            Condition::BareRecipient if self.latest_inputs.has_domain => {
                SessionsByResult::of(false, sessions)
            }
            Condition::Encrypted => self.split_by_tls(sessions),
            Condition::DeferralPending => SessionsByResult {
                yes: self.sets.and(sessions, self.defer_if_permit_sessions),
                no: self.sets.minus(sessions, self.defer_if_permit_sessions),
                deferred: SessionSet::NONE,
            },
            // Verification asks the routers. If they take no foreign domain, it cannot succeed for
            // the recipient that is to be relayed.
            Condition::Verify(Verify::Recipient, _)
                if self.latest_inputs.is_relaying && !self.routes_foreign_domains =>
            {
                self.split_by_failure(sessions)
            }
            Condition::Verify(Verify::Helo, _) if has_facts => {
                self.split_by_helo_verification(declaration.direct_facts, sessions)
            }
            _ => self.split_by_declaration(condition, &declaration, sessions),
        }
    }

    fn split_by_helo_verification(
        &mut self,
        facts: FactSet,
        sessions: SessionSet,
    ) -> SessionsByResult {
        // Another host's name never verifies. For its own names, the stranger controls the
        // DNS and thus the result.
        let other_hosts =
            self.split_by_subject(QuestionSubject::OtherHostsName, facts, &[], sessions);
        let own = self.split_by_free_choice(other_hosts.no);
        SessionsByResult { no: self.sets.or(own.no, other_hosts.yes), ..own }
    }

    /// Splits by a condition that needs no special treatment.
    fn split_by_declaration(
        &mut self,
        condition: &'a Condition,
        declaration: &Declaration<'a>,
        sessions: SessionSet,
    ) -> SessionsByResult {
        let Declaration { direct_facts, templates, nature } = declaration;
        match nature {
            ResultSource::Plain => self.split_by_subject(
                QuestionSubject::Condition(condition),
                *direct_facts,
                templates,
                sessions,
            ),
            ResultSource::NeedsLogin => SessionsByResult::of(false, sessions),
            ResultSource::Asks
                if direct_facts.has(Fact::Content) && !Fact::Content.is_known_in(self.stage) =>
            {
                self.split_by_failure(sessions)
            }
            ResultSource::Asks => {
                // The analysis cannot ask the service or the counter. A stranger can pick a sender
                // domain that is in a DNS list, so such a query may have any result. They cannot
                // pick their IP address, so a query for that is assumed to find nothing.
                let is_client_controlled = direct_facts.iter().any(Fact::is_chosen)
                    || templates.iter().any(|text| self.is_chosen_freely(text));
                if is_client_controlled {
                    self.split_by_any_result(sessions)
                } else {
                    SessionsByResult::of(false, sessions)
                }
            }
            ResultSource::Combines => self.split_by_any_result(sessions),
        }
    }

    /// Whether the stranger may be able to choose the value of a template.
    fn is_chosen_freely(&self, text: &Template) -> bool {
        for fact in text.facts().chosen_in(self.stage).iter() {
            // A text that must be foreign gives no free choice. If a DNS list that the site
            // consults names such a domain, we regard it as a partner's and no longer as a
            // stranger's.
            if self.latest_inputs.input(fact).is_none_or(|input| !input.is_foreign) {
                return true;
            }
        }
        text.variables().next().is_some()
    }

    /// Evaluates conditions until one decides. `all` is computed as "not any of the negations".
    fn split_by_group(
        &mut self,
        tests: &'a [Test],
        group: Group,
        sessions: SessionSet,
    ) -> SessionsByResult {
        let mut result = SessionsByResult::of(false, sessions);
        for test in tests {
            let split = self.split_by_test(test, result.no);
            let split = if group == Group::Any { split } else { split.negated() };
            self.sets.add(&mut result.yes, split.yes);
            self.sets.add(&mut result.deferred, split.deferred);
            result.no = split.no;
        }
        if group == Group::Any { result } else { result.negated() }
    }

    fn split_by_subroutine(&mut self, index: usize, sessions: SessionSet) -> SessionsByResult {
        let mut verdicts = Verdicts::default();
        let undecided =
            self.run_subroutine(&self.stranger.acls.list[index].body, sessions, &mut verdicts);
        let no = self.sets.or(verdicts.refused_sessions, undecided);
        SessionsByResult {
            yes: verdicts.accepted_sessions,
            no,
            deferred: verdicts.deferred_sessions,
        }
    }

    /// Splits by a list, in which the first item that matches decides.
    fn split_by_list(
        &mut self,
        list_subject: ListSubject,
        list: &'a List,
        sessions: SessionSet,
    ) -> SessionsByResult {
        let mut result = SessionsByResult::default();
        let mut unmatched = sessions;
        for item in &list.items {
            self.count_step();
            if self.is_exhausted() {
                return SessionsByResult {
                    yes: sessions,
                    no: sessions,
                    deferred: SessionSet::NONE,
                };
            }
            let split = self.split_by_item(list_subject, &item.matcher, unmatched);
            self.sets.add(if item.negated { &mut result.no } else { &mut result.yes }, split.yes);
            unmatched = split.no;
        }
        // A list that ends with a negated item contains everything that no item matches.
        let contains_unmatched = list.items.last().is_some_and(|item| item.negated);
        self.sets.add(if contains_unmatched { &mut result.yes } else { &mut result.no }, unmatched);
        result
    }

    fn split_by_item(
        &mut self,
        list_subject: ListSubject,
        matcher: &'a Matcher,
        sessions: SessionSet,
    ) -> SessionsByResult {
        let facts = match (list_subject, matcher) {
            (_, Matcher::Named(index)) => {
                let lists = &self.stranger.acls.definitions.lists;
                return self.split_by_list(list_subject, &lists[*index], sessions);
            }
            (ListSubject::Client, Matcher::Placeholder(_)) => {
                return SessionsByResult::of(false, sessions);
            }
            (ListSubject::Client, Matcher::Net(_) | Matcher::Own | Matcher::Table { .. }) => {
                FactSet::of(&[Fact::Client])
            }
            (ListSubject::Client, Matcher::Glob(_) | Matcher::Expression(_)) => {
                FactSet::of(&[Fact::ClientName])
            }
            // The value of a table entry is a domain that the site has named.
            (ListSubject::Domain, Matcher::Placeholder(text))
                if self.latest_inputs.is_relaying
                    && matches!(text.pieces(), [Piece::Table { .. }])
                    && !self.uses_patterns(text) =>
            {
                return SessionsByResult::of(false, sessions);
            }
            _ => list_subject.facts(),
        };
        let texts = Vec::from_iter(matcher.template());
        self.split_by_subject(QuestionSubject::Item(list_subject, matcher), facts, &texts, sessions)
    }

    fn uses_patterns(&self, text: &Template) -> bool {
        let tables = &self.stranger.acls.definitions.tables;
        text.table_names().into_iter().any(|table| tables.is_patterns(table))
    }

    /// Splits by a subject that reads some facts and templates, once for each value of its
    /// variables.
    pub(super) fn split_by_subject(
        &mut self,
        subject: QuestionSubject<'a>,
        direct_facts: FactSet,
        texts: &[&'a Template],
        sessions: SessionSet,
    ) -> SessionsByResult {
        let mut result = SessionsByResult::default();
        for case in self.cases(texts, sessions) {
            let split = match case.values {
                Some(values) => {
                    self.split_with_values(subject, direct_facts, texts, &values, case.sessions)
                }
                None => self.split_by_free_choice(case.sessions),
            };
            self.sets.add(&mut result.yes, split.yes);
            self.sets.add(&mut result.no, split.no);
        }
        result
    }

    /// Splits by a subject, for sessions that agree on its variables. `values` pairs the name of
    /// each variable with the number of its value.
    fn split_with_values(
        &mut self,
        subject: QuestionSubject<'a>,
        direct_facts: FactSet,
        texts: &[&'a Template],
        values: &[(&'a str, usize)],
        sessions: SessionSet,
    ) -> SessionsByResult {
        let variables = self.variables.templates(values);
        let templates: Vec<Template> =
            texts.iter().map(|text| text.with_variables(&variables)).collect();
        let mut facts = direct_facts;
        for template in &templates {
            facts = facts.union(template.facts());
        }
        let cost = self.cost(subject, &templates);
        let question = Question { subject, stage: self.stage, variables, templates, cost };

        let input = match self.answer_source(&question, facts) {
            AnswerSource::Certain(answer) => return SessionsByResult::of(answer, sessions),
            AnswerSource::FreeChoice => return self.split_by_free_choice(sessions),
            AnswerSource::Input(input) => input,
        };

        // Reuse the number of an identical question, so that both get the same answer.
        let key = (subject.id(), input, values.iter().map(|(_, value)| *value).collect());
        if let Some(&number) = self.question_numbers.get(&key) {
            return self.split_by_question(Some(number), sessions);
        }
        let number = self.sets.new_question();
        if let Some(number) = number {
            self.question_numbers.insert(key, number);
            self.questions.insert(number, (input, question));
        }
        self.split_by_question(number, sessions)
    }

    /// Finds out how far the stranger controls the answer to a question that reads `facts`.
    fn answer_source(&mut self, question: &Question<'a>, facts: FactSet) -> AnswerSource {
        let chosen_facts: Vec<Fact> = facts.chosen_in(self.stage).iter().collect();
        if chosen_facts.is_empty() {
            return AnswerSource::Certain(self.stranger.answer(question, None));
        }
        // A condition is false if its template needs a table entry that cannot exist. The test of a
        // variable is the exception: it fills in its template even if an entry is missing, so the
        // comparison can still hold.
        let needs_entries =
            !matches!(question.subject, QuestionSubject::Condition(Condition::Variable { .. }));
        if needs_entries && !question.templates.iter().all(|text| self.may_be_filled(text)) {
            return AnswerSource::Certain(false);
        }
        // The solver looks for one text at a time. It cannot handle a question that relates two of
        // them, such as the sender and the HELO name, or a fact that is not a text.
        let [fact] = chosen_facts[..] else { return AnswerSource::FreeChoice };
        let Some(input) = self.latest_inputs.input(fact) else { return AnswerSource::FreeChoice };
        if input.is_foreign && !self.may_hold_for_foreign_name(question, input, facts) {
            return AnswerSource::Certain(false);
        }
        AnswerSource::Input(input)
    }

    /// Estimates the work of answering a question once, which grows with its pattern tables.
    fn cost(&self, subject: QuestionSubject<'a>, texts: &[Template]) -> usize {
        /// The number of patterns that take as long to try as the rest of an answer.
        const PATTERNS_IN_STEP: usize = 16;
        let tables = &self.stranger.acls.definitions.tables;
        let names = texts.iter().flat_map(Template::table_names);
        let names = names.chain(subject.tables().iter().map(|name| &**name));
        let mut patterns = 0;
        for name in names {
            if tables.is_patterns(name) {
                patterns += tables.len(name);
            }
        }
        1 + patterns / PATTERNS_IN_STEP
    }

    /// Whether the answer is yes for some name that a stranger can own.
    fn may_hold_for_foreign_name(
        &mut self,
        question: &Question<'a>,
        input: ClientInputId,
        facts: FactSet,
    ) -> bool {
        // The cache is shared between connections and keyed by the subject alone. It must not hold
        // an answer that also depends on a variable or on another fact, such as the IP address.
        let is_cacheable = question.variables.is_empty() && facts.iter().all(|it| it == input.fact);
        let key = question.subject.id();
        if is_cacheable && let Some(holds) = self.table_cache.holds_for_foreign_domains.get(&key) {
            return *holds;
        }
        let mut holds = false;
        let coverage = candidates::visit(question, input, self.stranger, &mut |text| {
            holds = self.stranger.answer(question, Some((input.fact, text)));
            !holds
        });
        // A name might match several patterns at once although no candidate does, so assume the
        // worse case.
        holds |= coverage == Coverage::Uncombined;
        if is_cacheable {
            self.table_cache.holds_for_foreign_domains.insert(key, holds);
        }
        holds
    }

    /// Whether the tables may have all the entries that a template needs, whatever the stranger
    /// says.
    pub(super) fn may_be_filled(&self, text: &Template) -> bool {
        text.all_pieces().into_iter().all(|piece| self.piece_may_be_filled(piece))
    }

    fn piece_may_be_filled(&self, piece: &Piece) -> bool {
        let piece_template = Template::of_piece(piece.clone());
        if piece_template.facts().chosen_in(self.stage).is_empty() {
            return self.stranger.fill(self.stage, &piece_template).is_some();
        }
        let Piece::Table { table, key } = piece else { return true };
        let Some(name_pattern) = self.pattern_of(table) else { return false };
        let key_pattern = self.pattern_of(key);
        let tables = &self.stranger.acls.definitions.tables;
        if let Some(name) = table.literal() {
            return may_have_key(tables, name, key_pattern.as_ref());
        }
        for name in tables.names() {
            if name_pattern.matches(name) && may_have_key(tables, name, key_pattern.as_ref()) {
                return true;
            }
        }
        false
    }

    /// Returns a template as a pattern, with a star for each choice of the stranger. Returns `None`
    /// if it contains a foreign domain, which no key or name of a table spells out.
    fn pattern_of(&self, text: &Template) -> Option<Glob> {
        let mut pattern = String::new();
        for piece in text.pieces() {
            let piece_template = Template::of_piece(piece.clone());
            match piece {
                Piece::Placeholder(Placeholder::Domain | Placeholder::Address)
                    if self.latest_inputs.is_relaying =>
                {
                    return None;
                }
                Piece::Placeholder(Placeholder::ClientName) => return None,
                _ if piece_template.facts().chosen_in(self.stage).is_empty() => {
                    pattern += &self.stranger.fill(self.stage, &piece_template)?.to_lowercase();
                }
                _ => pattern.push('*'),
            }
        }
        Some(Glob::new(&pattern))
    }

    /// Splits by the use of TLS, which can change only before a new greeting.
    fn split_by_tls(&mut self, sessions: SessionSet) -> SessionsByResult {
        if let Some(&number) = self.tls_questions.get(&self.latest_inputs.helo) {
            return self.split_by_question(Some(number), sessions);
        }
        let number = self.sets.new_question();
        if let Some(number) = number {
            self.tls_questions.insert(self.latest_inputs.helo, number);
        }
        self.split_by_question(number, sessions)
    }

    /// Splits by a free choice of the stranger.
    pub(super) fn split_by_free_choice(&mut self, sessions: SessionSet) -> SessionsByResult {
        if sessions == SessionSet::NONE {
            return SessionsByResult::default();
        }
        let number = self.sets.new_question();
        self.split_by_question(number, sessions)
    }

    /// Like [`Self::split_by_free_choice`], for a condition that can also defer.
    pub(super) fn split_by_any_result(&mut self, sessions: SessionSet) -> SessionsByResult {
        let failure = self.split_by_free_choice(sessions);
        SessionsByResult { deferred: failure.yes, ..self.split_by_free_choice(failure.no) }
    }

    /// Splits by a condition that either fails or defers.
    fn split_by_failure(&mut self, sessions: SessionSet) -> SessionsByResult {
        let failure = self.split_by_free_choice(sessions);
        SessionsByResult { yes: SessionSet::NONE, no: failure.no, deferred: failure.yes }
    }

    /// Splits by the answer to a question.
    ///
    /// `number` is `None` if the limit on questions has been reached. Every session then goes into
    /// both results, so that no relay is overlooked.
    fn split_by_question(
        &mut self,
        number: Option<usize>,
        sessions: SessionSet,
    ) -> SessionsByResult {
        let Some(number) = number else {
            return SessionsByResult { yes: sessions, no: sessions, deferred: SessionSet::NONE };
        };
        let if_true = self.sets.with_answer((number, true));
        let if_false = self.sets.with_answer((number, false));
        let yes = self.sets.and(sessions, if_true);
        SessionsByResult { yes, no: self.sets.and(sessions, if_false), deferred: SessionSet::NONE }
    }
}

/// Whether a table may have an entry for a key of this form.
///
/// `key_pattern` is `None` if the key contains a foreign domain or cannot be filled in. Only a
/// pattern table is then assumed to match.
fn may_have_key(tables: &Tables, table: &str, key_pattern: Option<&Glob>) -> bool {
    if tables.is_patterns(table) {
        return true;
    }
    let Some(pattern) = key_pattern else { return false };
    // The table may compare such a key in another form.
    if pattern.stars() == 0 {
        return true;
    }
    tables.entries(table).any(|(key, ..)| pattern.matches(&key.to_lowercase()))
}
