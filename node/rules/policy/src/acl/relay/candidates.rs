//! Derives the texts that could answer a question from the lists, tables and patterns that it
//! reads.
//!
//! The search for open relays asks questions about the inputs of a stranger.
//!
//! A *candidate* is a host name or an address that a stranger might give. It is made in three
//! steps:
//!
//! 1. Each key or pattern that the question reads gives some [`Example`]s.
//! 2. If a template puts literal text around the client's input, the examples are cut into
//!    *fragments* at that text.
//! 3. A fragment that is only a local part or a domain is completed to an address.
//!
//! It produces too many candidates rather than too few, because the caller tests each of them.
//!
//! An example remembers which of its characters are fixed by the policy and which are chosen by the
//! stranger, such as those that fill a wildcard. It is foreign if the fixed end does not cover the
//! name that has to be registered. Thus `*example.edu` gives foreign examples, because anybody can
//! register `badexample.edu`, but `*.example.edu` gives none.
//!
//! In [`CandidateVisitor`], the methods from `visit_condition` to `visit_regex` are step 1,
//! `visit_with_fragments` is step 2, and `visit_completions` is step 3. Every candidate leaves
//! through `pass_to_visitor`.

use std::rc::Rc;

use ppsw_mail::AddrSpec;

use super::question::{AccessRuling, ClientInputId, Question, QuestionSubject, UntrustedClient};
use crate::{
    acl::{
        condition::{Condition, ListSubject},
        decision::Stage,
    },
    language::{
        example::{Example, Suffixes},
        fact::Fact,
        list::{Item, Matcher},
        template::{Piece, Placeholder, Template},
    },
    tables::{Expression, NULL_SENDER, PatternRule, Tables},
};

/// Domains that no policy names, below different top-level domains.
const DOMAINS: [&str; 8] = [
    "relay-test.example",
    "ppswitch-relay-test.com",
    "ppswitch-relay-test.net",
    "ppswitch-relay-test.org",
    "mail.x7-relay-test.de",
    "relay-test.co.nz",
    "relay-test.museum",
    "[9.9.9.9]",
];

const LOCAL_PARTS: [&str; 2] = ["victim", "x7"];

const SENDERS: [&str; 5] = [
    "stranger@sender-test.example",
    "",
    "x7@mail.ppswitch-sender-test.com",
    "First.Last+7@x7-sender-test.de",
    "stranger@[9.9.9.9]",
];

/// Maximum number of fragments into which the literal parts of a template cut one text.
const FRAGMENTS_MAX: usize = 32;

/// The part of a fact that a question compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AddressPart {
    Whole,
    Local,
    Domain,
}

/// The roles in which a text without `@` is tried when a whole address is needed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BareText {
    Domain,
    DomainOrLocalPart,
}

/// How well the candidates of a question represent the texts for which its answer is yes.
///
/// It tells the caller how much follows if no candidate fits. The solver proves a contradiction
/// only from `Complete` candidates. `Partial` ones still suffice to conclude that no foreign name
/// gets a yes, and `Uncombined` ones prove nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Coverage {
    /// The candidates represent all such texts.
    Complete,
    /// There may be others, but none in a foreign domain unless a candidate is.
    Partial,
    /// A rule needs several patterns to match at once. Each has candidates, but they are not
    /// combined.
    Uncombined,
}

/// Returns the texts that a stranger can give without knowing the policy.
pub(super) fn default_texts(fact: Fact, stranger: &UntrustedClient<'_>) -> Vec<Example> {
    let client = stranger.connection.client.ip();
    let tag = if client.is_ipv6() { "IPv6:" } else { "" };
    // The last of the domains is a literal, which cannot be part of a name.
    let names = DOMAINS[..DOMAINS.len() - 1].iter().map(|domain| format!("client.{domain}"));
    let texts: Vec<String> = match fact {
        Fact::Sender | Fact::Recipient => default_addresses(fact),
        Fact::Helo => {
            names.chain(["x7".to_owned(), client.to_string(), format!("[{tag}{client}]")]).collect()
        }
        // The empty text stands for a client without a name.
        _ => names.chain([String::new()]).collect(),
    };
    texts.iter().map(|text| chosen_or_empty(text)).collect()
}

fn chosen_or_empty(text: &str) -> Example {
    if text.is_empty() { Example::default() } else { Example::chosen(text) }
}

fn default_addresses(fact: Fact) -> Vec<String> {
    if fact == Fact::Sender {
        return SENDERS.map(str::to_owned).into();
    }
    let mut addresses = Vec::with_capacity(LOCAL_PARTS.len() * DOMAINS.len());
    for local_part in LOCAL_PARTS {
        for domain in DOMAINS {
            addresses.push(format!("{local_part}@{domain}"));
        }
    }
    addresses
}

/// Passes the candidates for a question to `visit` until that returns false.
pub(super) fn visit(
    question: &Question<'_>,
    input: ClientInputId,
    stranger: &UntrustedClient<'_>,
    visit: &mut dyn FnMut(&Example) -> bool,
) -> Coverage {
    let mut visitor = CandidateVisitor::new(input, &stranger.acls.definitions.tables, visit);
    visitor.qualify_domain = &stranger.acls.definitions.options.qualify_domain;
    visitor.suffixes = stranger.suffixes;
    for example in default_texts(input.fact, stranger) {
        visitor.pass_to_visitor(&example);
    }
    match question.subject {
        QuestionSubject::Item(list_subject, matcher) => {
            visitor.part = part_of_list_subject(list_subject);
            visitor.visit_matcher(matcher);
            visitor.is_complete &=
                question.templates.iter().all(|text| is_fixed_in_stage(text, question.stage));
            visitor.visit_templates(question, stranger);
        }
        QuestionSubject::Entry(_, search, ruling) => {
            for table in &search.tables {
                visitor.visit_table(table, ruling);
            }
        }
        QuestionSubject::Condition(condition) => {
            visitor.visit_condition(condition, question, stranger)
        }
        QuestionSubject::OtherHostsName => visitor.is_complete = false,
    }
    visitor.coverage()
}

/// Returns the default senders or foreign recipients, and up to `count` others that these items of
/// lists may match.
pub(crate) fn addresses(
    list_subject: ListSubject,
    items: &[&Item],
    tables: &Tables,
    count: usize,
) -> Vec<String> {
    let is_foreign = list_subject == ListSubject::Domain;
    let fact = if is_foreign { Fact::Recipient } else { Fact::Sender };
    let mut found = default_addresses(fact);
    let max = found.len() + count;
    let mut visit = |example: &Example| {
        if !found.iter().any(|known| known.eq_ignore_ascii_case(example.text())) {
            found.push(example.text().to_owned());
        }
        found.len() < max
    };
    let mut visitor =
        CandidateVisitor::new(ClientInputId { fact, number: 0, is_foreign }, tables, &mut visit);
    visitor.part = part_of_list_subject(list_subject);
    for item in items {
        visitor.visit_matcher(&item.matcher);
    }
    found
}

/// Whether a template reads nothing that the stranger chooses in a stage.
fn is_fixed_in_stage(text: &Template, stage: Stage) -> bool {
    text.facts().chosen_in(stage).is_empty()
}

const fn part_of_list_subject(list_subject: ListSubject) -> AddressPart {
    match list_subject {
        ListSubject::Domain | ListSubject::SenderDomain => AddressPart::Domain,
        ListSubject::LocalPart => AddressPart::Local,
        _ => AddressPart::Whole,
    }
}

const fn part_of_placeholder(placeholder: Placeholder) -> AddressPart {
    match placeholder {
        Placeholder::Domain | Placeholder::SenderDomain => AddressPart::Domain,
        Placeholder::LocalPart | Placeholder::SenderLocalPart => AddressPart::Local,
        _ => AddressPart::Whole,
    }
}

/// Generates the candidates for one question, and tracks their [`Coverage`].
struct CandidateVisitor<'v> {
    /// The input of the client for which candidates are wanted.
    input: ClientInputId,
    part: AddressPart,
    tables: &'v Tables,
    qualify_domain: &'v str,
    suffixes: Suffixes,
    /// The literal parts of the templates, which surround the stranger's text in a key.
    separators: Vec<&'v str>,
    visit: &'v mut dyn FnMut(&Example) -> bool,
    /// `visit` has returned false, so it wants no more candidates.
    has_stopped: bool,
    /// So far, the coverage is [`Coverage::Complete`].
    is_complete: bool,
    /// See [`Coverage::Uncombined`].
    is_uncombined: bool,
    /// Patterns see exactly `part` of the input, without any surrounding text from a template.
    compares_part_alone: bool,
    origin: Option<PatternOrigin<'v>>,
}

/// The rule of a pattern table that the current candidates come from. Testing them with this rule
/// first spares a lookup in the whole table for most of them.
struct PatternOrigin<'v> {
    table: String,
    rule: Rc<PatternRule<'v>>,
    expression: &'v Expression,
    /// Some candidate has matched the expression.
    has_matched: bool,
}

impl<'v> CandidateVisitor<'v> {
    fn new(
        input: ClientInputId,
        tables: &'v Tables,
        visit: &'v mut dyn FnMut(&Example) -> bool,
    ) -> Self {
        Self {
            input,
            part: AddressPart::Whole,
            tables,
            qualify_domain: "",
            suffixes: Suffixes::Icann,
            separators: Vec::new(),
            visit,
            has_stopped: false,
            is_complete: true,
            is_uncombined: false,
            compares_part_alone: true,
            origin: None,
        }
    }

    const fn coverage(&self) -> Coverage {
        if self.is_uncombined {
            Coverage::Uncombined
        } else if self.is_complete && !self.has_stopped {
            Coverage::Complete
        } else {
            Coverage::Partial
        }
    }

    fn visit_condition(
        &mut self,
        condition: &Condition,
        question: &'v Question<'_>,
        stranger: &UntrustedClient<'_>,
    ) {
        let mut parts = Vec::new();
        for piece in question.templates.iter().flat_map(Template::all_pieces) {
            match piece {
                Piece::Text(text) => self.separators.push(text),
                Piece::Placeholder(placeholder) if placeholder.facts().has(self.input.fact) => {
                    parts.push(part_of_placeholder(*placeholder));
                }
                _ => {}
            }
        }
        if let Some(first) = parts.first()
            && parts.iter().all(|part| part == first)
        {
            self.part = *first;
        }
        self.compares_part_alone = self.separators.is_empty() && parts.len() <= 1;
        // If the input is read twice, each use could need another table entry. Candidates do not
        // combine entries, so they are complete only for a single use.
        self.is_complete &= match condition {
            Condition::Lookup(_)
            | Condition::Matches(..)
            | Condition::HasLines(_)
            | Condition::Variable { .. } => parts.len() == 1,
            Condition::HeloEquals(_) => parts.is_empty(),
            _ => false,
        };
        match condition {
            Condition::Matches(_, regex) => {
                self.visit_regex(regex.as_str(), &|text| regex.is_match(text))
            }
            Condition::HasLines(_) => self.visit_table_names(),
            _ => {}
        }
        self.visit_templates(question, stranger);
    }

    /// Visits the texts with which templates could compare the fact, or in which they look it up.
    fn visit_templates(&mut self, question: &Question<'_>, stranger: &UntrustedClient<'_>) {
        for template in &question.templates {
            if is_fixed_in_stage(template, question.stage) {
                let value = stranger.fill(question.stage, template).unwrap_or_default();
                self.visit_with_fragments(&Example::fixed(&value), BareText::DomainOrLocalPart);
                continue;
            }
            for piece in template.all_pieces() {
                self.visit_lookup(piece, question.stage, stranger);
            }
        }
    }

    /// Visits the table names or keys among which the stranger can choose, if `piece` is a lookup.
    fn visit_lookup(&mut self, piece: &Piece, stage: Stage, stranger: &UntrustedClient<'_>) {
        match piece {
            Piece::Table { table, .. } if !is_fixed_in_stage(table, stage) => {
                self.visit_table_names()
            }
            Piece::Table { table, key } if !is_fixed_in_stage(key, stage) => {
                let name = stranger.fill(stage, table).unwrap_or_default();
                self.visit_table(&name, None);
            }
            Piece::Search { search, key } if !is_fixed_in_stage(key, stage) => {
                for table in &search.tables {
                    self.visit_table(table, None);
                }
            }
            _ => {}
        }
    }

    fn visit_matcher(&mut self, matcher: &Matcher) {
        match matcher {
            Matcher::Glob(pattern) => self.visit_glob(&pattern.example("*")),
            Matcher::Address(local, domain) => {
                self.visit_glob(&format!("{}@{}", local.example("*"), domain.example("*")));
            }
            Matcher::Expression(expression) => self.visit_expression(expression),
            Matcher::Table { .. } | Matcher::Search(_) => {
                for table in matcher.tables() {
                    self.visit_table(table, None);
                }
            }
            // These name only the site's own domains, but they are not spelled out here.
            Matcher::Own | Matcher::Created(_) => self.is_complete = false,
            Matcher::Net(_) | Matcher::Named(_) | Matcher::Placeholder(_) => {}
        }
    }

    /// Visits the names of all tables, for a template in which the client chooses the table.
    fn visit_table_names(&mut self) {
        for name in self.tables.names() {
            if self.has_stopped {
                return;
            }
            self.visit_with_fragments(&Example::fixed(name), BareText::DomainOrLocalPart);
        }
    }

    /// Visits the patterns and keys of a table. With `ruling`, only the entries that give it count.
    fn visit_table(&mut self, table: &str, ruling: Option<AccessRuling<'_>>) {
        for rule in self.tables.pattern_rules(table) {
            if !self.has_stopped
                && ruling.is_none_or(|ruling| ruling == AccessRuling::of(rule.value))
            {
                self.visit_pattern_rule(table, &Rc::new(rule));
            }
        }
        for (key, value, _) in self.tables.entries(table) {
            if self.has_stopped {
                return;
            }
            if self.may_yield_candidate(key)
                && ruling.is_none_or(|ruling| ruling == AccessRuling::of(value))
            {
                self.visit_key(key);
            }
        }
    }

    /// Visits the examples of each expression in a rule of a pattern table. They are generated
    /// separately, so a rule with several expressions lowers the coverage.
    fn visit_pattern_rule(&mut self, table: &str, rule: &Rc<PatternRule<'v>>) {
        let mut can_each_match = true;
        for (expression, must_match) in rule.expressions.iter().copied() {
            // An origin filters out the candidates that do not match the rule. That would be wrong
            // for a negated expression, whose examples are meant to be those that escape the rule.
            // An expression with assertions, which are its further sources, is not filtered either.
            let is_positive = must_match && expression.sources().count() == 1;
            self.origin = if is_positive {
                Some(PatternOrigin {
                    table: table.to_owned(),
                    rule: Rc::clone(rule),
                    expression,
                    has_matched: false,
                })
            } else {
                None
            };
            self.visit_expression(expression);
            can_each_match &= self.origin.take().is_none_or(|origin| origin.has_matched);
        }
        if rule.expressions.len() > 1 {
            self.is_complete = false;
            // Take `/^sales/` inside `if /\.com$/`. Some address matches both, although no example
            // of either pattern need do so. That is no concern if one of the patterns has not even
            // matched a usable candidate of its own.
            let positive = rule.expressions.iter().filter(|(_, must_match)| *must_match);
            self.is_uncombined |= can_each_match && positive.count() > 1;
        }
    }

    /// Quickly rules out the keys that name the site's own domains, of which there may be millions.
    fn may_yield_candidate(&self, key: &str) -> bool {
        if !self.input.is_foreign || self.part == AddressPart::Local || !self.separators.is_empty()
        {
            return true;
        }
        // The key `anna@` matches in every domain, whereas `anna@example.org` names its domain.
        if key.contains('@') {
            return key.ends_with('@');
        }
        // A key may also match its subdomains. A stranger can get one below a public suffix such as
        // `ac.uk`, but not below `example.org`.
        let subdomain = Example::fixed(&format!(".{}", key.trim_start_matches(['*', '.'])));
        key == "*" || Example::chosen("x").followed_by(&subdomain).is_foreign_below(self.suffixes)
    }

    /// Visits what a key may stand for in any kind of search.
    fn visit_key(&mut self, key: &str) {
        if key == NULL_SENDER {
            return;
        }
        let name = key.trim_start_matches(['*', '.']);
        let bare_text =
            if self.input.is_foreign { BareText::Domain } else { BareText::DomainOrLocalPart };
        self.visit_with_fragments(&Example::fixed(name), bare_text);
        if self.part != AddressPart::Local && !name.contains('@') {
            for subdomain in Example::of_glob(&format!("*.{name}")) {
                self.visit_with_fragments(&subdomain, BareText::Domain);
            }
        }
    }

    fn visit_glob(&mut self, pattern: &str) {
        for example in Example::of_glob(pattern) {
            self.visit_with_fragments(&example, BareText::Domain);
        }
    }

    fn visit_expression(&mut self, expression: &Expression) {
        for source in expression.sources() {
            self.visit_regex(source, &|text| expression.is_match(text));
        }
    }

    fn visit_regex(&mut self, source: &str, matches: &dyn Fn(&str) -> bool) {
        if self.has_stopped {
            return;
        }
        let (examples, is_complete) = Example::of_regex(source);
        self.is_complete &= is_complete && examples.iter().any(|example| matches(example.text()));
        for mut example in examples {
            // Whoever registers `smtp-partner.com` could relay everything through
            // `^smtp.partner.com$`.
            if self.input.fact == Fact::ClientName {
                example = example.with_open_dot();
            }
            self.visit_with_fragments(&example, BareText::DomainOrLocalPart);
        }
    }

    /// Visits a text and the fragments into which the separators cut it.
    ///
    /// If a rule looks up `from:{sender}`, the key `from:anna@example.org` is not itself a sender.
    /// Cutting it at the separator `from:` gives the sender that finds this key.
    fn visit_with_fragments(&mut self, example: &Example, bare_text: BareText) {
        let mut fragments = vec![example.clone()];
        for separator in &self.separators {
            let pieces: Vec<Example> =
                fragments.iter().flat_map(|it| split_at_separator(it, separator)).collect();
            fragments.extend(pieces);
            fragments.truncate(FRAGMENTS_MAX);
        }
        for fragment in fragments.iter().filter(|fragment| !fragment.text().is_empty()) {
            self.visit_completions(fragment, bare_text);
        }
    }

    /// Makes whole names or addresses of a text.
    fn visit_completions(&mut self, example: &Example, bare_text: BareText) {
        if !matches!(self.input.fact, Fact::Sender | Fact::Recipient) {
            return self.visit_spellings(example);
        }
        let length = example.text().len();
        let at_sign = AddrSpec::new(example.text()).parts().map(|(local, _)| local.len());
        match (self.part, at_sign) {
            (AddressPart::Local, _) => self.visit_with_domains(example),
            (AddressPart::Domain, _) => self.visit_with_local_parts(example),
            (AddressPart::Whole, Some(at)) if at + 1 == length => {
                self.visit_with_domains(&example.slice(0..at))
            }
            (AddressPart::Whole, Some(0)) => self.visit_with_local_parts(&example.slice(1..length)),
            (AddressPart::Whole, Some(at)) => {
                self.visit_spellings(example);
                // A search also finds an address with a suffix.
                let tagged = example.slice(0..at).followed_by(&Example::chosen("+x7"));
                self.pass_to_visitor(&tagged.followed_by(&example.slice(at..length)));
            }
            (AddressPart::Whole, None) => {
                self.visit_with_local_parts(example);
                if bare_text == BareText::DomainOrLocalPart {
                    self.visit_with_domains(example);
                }
            }
        }
    }

    fn visit_with_local_parts(&mut self, domain: &Example) {
        let rest = Example::fixed("@").followed_by(domain);
        for local_part in LOCAL_PARTS {
            self.visit_spellings(&Example::chosen(local_part).followed_by(&rest));
        }
    }

    fn visit_with_domains(&mut self, local_part: &Example) {
        if local_part.text().is_empty() {
            return;
        }
        let start = local_part.followed_by(&Example::fixed("@"));
        for domain in DOMAINS {
            self.visit_spellings(&start.followed_by(&Example::chosen(domain)));
        }
        self.pass_to_visitor(&start.followed_by(&Example::fixed(self.qualify_domain)));
    }

    /// Visits a candidate and, unless it is a client name, its upper-case form. Lists and tables
    /// ignore case, but a regular expression may not.
    fn visit_spellings(&mut self, example: &Example) {
        self.pass_to_visitor(example);
        if self.input.fact != Fact::ClientName {
            self.pass_to_visitor(&example.in_upper_case());
        }
    }

    /// Hands over a finished candidate, unless a stranger cannot use it or its own rule rejects it.
    fn pass_to_visitor(&mut self, example: &Example) {
        let is_usable = !self.input.is_foreign
            || example.text().is_empty()
            || example.is_foreign_below(self.suffixes);
        if is_usable && !self.has_stopped && self.matches_origin(example) {
            self.has_stopped = !(self.visit)(example);
        }
    }

    /// Whether a candidate may match the pattern rule that it comes from, if there is one. This
    /// also updates `has_matched` and `is_complete`.
    fn matches_origin(&mut self, example: &Example) -> bool {
        let Some(origin) = &mut self.origin else { return true };
        if !self.compares_part_alone {
            // The pattern sees more than the candidate, so a match cannot be ruled out here.
            origin.has_matched = true;
            return true;
        }
        let address = AddrSpec::new(example.text());
        let key = match self.part {
            AddressPart::Whole => example.text(),
            AddressPart::Local => address.local(),
            AddressPart::Domain => address.domain(),
        };
        if !origin.expression.is_match(key) {
            return false;
        }
        origin.has_matched = true;
        for (expression, must_match) in &origin.rule.expressions {
            if expression.is_match(key) != *must_match {
                return false;
            }
        }
        // The first matching rule of a table wins. If an earlier rule happens to catch this
        // example, other texts that fit the same wildcards may still reach our rule. The example
        // then fails to represent them, so the candidates are no longer complete.
        if self.is_complete && !self.input.is_foreign && !example.is_exact() {
            let found = self.tables.lookup(&origin.table, key);
            self.is_complete = found.is_some_and(|found| found.value == origin.rule.value);
        }
        true
    }
}

/// Returns the texts around the occurrences of a separator, or nothing if it does not occur.
fn split_at_separator(example: &Example, separator: &str) -> Vec<Example> {
    let mut pieces = Vec::new();
    let mut start = 0;
    for (at, _) in example.text().match_indices(separator) {
        pieces.push(example.slice(start..at));
        start = at + separator.len();
    }
    if start > 0 {
        pieces.push(example.slice(start..example.text().len()));
    }
    pieces
}
