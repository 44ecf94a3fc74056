//! Tries the rules that add or replace recipients, to find the domains that a client can choose.
//!
//! A redirection or copy makes an open relay if the client controls the domain of the new address.
//! To detect that, the address is filled in from a [`Probe`], a made-up envelope in which the
//! characters that the client chooses are marked. A [`Choice`] reports that they reach the domain.
//!
//! For example, take the table entry `/^(.+)=(.+)@example\.org$/ REDIRECT $1@$2`. The domain of the
//! new address consists of characters from the local part, so anybody can reach `bob@example.net`
//! by writing to `bob=example.net@example.org`. The action `REDIRECT $1@example.org` would leave
//! the client no choice of domain.

use std::{borrow::Cow, collections::BTreeMap};

use super::{
    access::{
        action::{Action, Effect},
        restriction::EnvelopeRole,
        source::{Key, Source},
    },
    condition::{Condition, ListSubject},
    connection::{Connection, Transaction},
    context::Context,
    evaluate::{self, Acls},
    rule::{Acl, Rule, Step},
    settings::Settings,
};
use crate::{
    language::{
        example::Example,
        fact::Fact,
        filled::{Filled, Origin, Span},
        probe::{Choice, Chosen, DOMAIN, Probe, Probed, Trial, examples_of, matching_keys},
        slots::{Meaning as _, OneAddress},
        template::{Facts, Placeholder, Template, entry},
    },
    tables::{PatternRule, Search, Tables},
};

/// The number of times that the variables are set, so that one can pass a value to another.
const ASSIGNMENT_ROUNDS: usize = 3;

/// A rule, with the other rules that may set its variables.
pub(crate) struct ProbedRule<'a> {
    pub(crate) acls: Acls<'a>,
    pub(crate) rule: &'a Rule,
    pub(crate) connection: &'a Connection,
    pub(crate) context: Context<'a>,
}

impl Probed for ProbedRule<'_> {
    fn examples(&self) -> Vec<Example> {
        if self.redirects() || self.address_tables().is_some() {
            envelope_examples(self.acls, &[self.rule])
        } else {
            Vec::new()
        }
    }

    fn try_probe(&self, probe: &Probe) -> Trial {
        let mut trial = Trial::default();
        let may_change_recipients = self.redirects() || self.address_tables().is_some();
        if !may_change_recipients || self.excludes(Some(probe)) {
            return trial;
        }

        self.try_address_tables(probe, &mut trial);
        self.try_redirects(probe, &mut trial);
        trial
    }
}

/// Returns texts that the conditions of rules on senders and recipients name.
pub(crate) fn envelope_examples(acls: Acls<'_>, rules: &[&Rule]) -> Vec<Example> {
    use ListSubject::{Domain, LocalPart, Sender, SenderDomain};
    let mut examples = Vec::new();
    for test in rules.iter().flat_map(|rule| rule.all_tests()) {
        if let Condition::InList(Domain | LocalPart | Sender | SenderDomain, list) = &test.condition
        {
            examples.extend(examples_of(list, &acls.definitions.lists, &acls.definitions.tables));
        }
    }
    examples
}

impl<'a> ProbedRule<'a> {
    fn redirects(&self) -> bool {
        self.rule.steps.iter().any(|step| matches!(step, Step::Redirect(_)))
    }

    /// Tries the access tables, whose entries may put captures into a `REDIRECT` or `BCC` action.
    fn try_address_tables(&self, probe: &Probe, trial: &mut Trial) {
        let Some((role, search)) = self.address_tables() else { return };
        let key = if role == EnvelopeRole::Sender { &probe.sender } else { &probe.recipient };
        if let Some(hit) = self.acls.definitions.tables.search(search, key.shown())
            && let Some(choice) = domain_choice_in_action(entry(&hit, key.span()).span())
        {
            trial.choices.push((choice, probe.clone()));
        }
        // This probe may have matched no entry. Naming the tables lets the caller derive further
        // probes from their patterns.
        let patterns = search.tables.iter().filter(|table| self.may_add_recipients(table));
        trial.tables.extend(patterns.map(ToString::to_string));
    }

    /// Tries the `redirect` modifiers, which may use the envelope directly, or through variables
    /// and settings.
    fn try_redirects(&self, probe: &Probe, trial: &mut Trial) {
        for step in &self.rule.steps {
            let Step::Redirect(template) = step else { continue };
            let facts = self.facts_for(probe, &mut trial.tables);
            trial.tables.extend(names_of_tables(template));
            if let Ok(address) = template.lenient_value(&facts)
                && let Some(choice) = chosen_domain(address)
            {
                trial.choices.push((choice, probe.clone()));
            }
        }
    }

    /// Returns the tables in which the rule looks up an address, if their captures may become
    /// recipients.
    fn address_tables(&self) -> Option<(EnvelopeRole, &'a Search)> {
        let Source::Table(Key::Address(role), search) = &self.rule.check.as_ref()?.source else {
            return None;
        };
        let may_capture_recipient =
            search.tables.iter().any(|table| self.may_add_recipients(table));
        if may_capture_recipient { Some((*role, search)) } else { None }
    }

    fn may_add_recipients(&self, table: &str) -> bool {
        let tables = &self.acls.definitions.tables;
        tables.is_patterns(table)
            && tables.values(table).any(|(_, value, _)| may_capture_recipient(value))
    }

    /// Whether a condition of the rule fails for this client, or for the envelope of `probe`.
    fn excludes(&self, probe: Option<&Probe>) -> bool {
        let envelope = probe.map(|probe| Transaction {
            sender: probe.sender.shown().to_owned(),
            recipient: Some(probe.recipient.shown().to_owned()),
            ..Transaction::default()
        });
        evaluate::excludes(self.acls, self.rule, self.connection, envelope.as_ref(), self.context)
    }

    /// Applies the assignments of all rules to a probe, ignoring their conditions. Values that the
    /// client controls take precedence. The tables that the assignments read are added to `tables`.
    fn facts_for(&self, probe: &'a Probe, tables: &mut Vec<String>) -> ProbeFacts<'a> {
        let variables = BTreeMap::new();
        let mut facts = ProbeFacts { acls: self.acls, probe, variables, settings: Vec::new() };
        let rules: Vec<&Rule> = self.acls.list.iter().flat_map(Acl::rules).collect();
        for step in (0..ASSIGNMENT_ROUNDS).flat_map(|_| &rules).flat_map(|rule| &rule.steps) {
            match step {
                Step::Set(name, template) => {
                    tables.extend(names_of_tables(template));
                    let value = template.fill_variable(&facts);
                    // Several rules may set this variable, and we do not know which of them would
                    // run. To keep the worst case, a constant never replaces an earlier value.
                    let has_client_text = !value.span().has_only_empty_values();
                    if has_client_text || facts.variable(name).is_none() {
                        facts.variables.insert(name, value);
                    }
                }
                Step::Settings(template) => {
                    tables.extend(names_of_tables(template));
                    let settings = template.lenient_value(&facts);
                    facts.settings.extend(settings);
                }
                _ => {}
            }
        }
        facts
    }

    /// Returns the name of a table and the line of an entry whose `REDIRECT` or `BCC` takes its
    /// domain from a text other than the envelope, such as a header field.
    pub(crate) fn open_entry(&self) -> Option<(&'a str, usize, Choice)> {
        let source = &self.rule.check.as_ref()?.source;
        if self.excludes(None) {
            return None;
        }
        for table in searches_outside_envelope(source).into_iter().flat_map(|search| &search.tables)
        {
            for entry in self.acls.definitions.tables.pattern_rules(table) {
                if let Some(choice) = domain_choice_for_any_key(&entry) {
                    return Some((table, entry.line, choice));
                }
            }
        }
        None
    }
}

/// Returns the searches in access and content tables, except those for an address or a login.
///
/// Searches for an address are covered by `try_address_tables`, and a stranger has no login.
fn searches_outside_envelope(source: &Source) -> Vec<&Search> {
    match source {
        Source::Table(Key::Login | Key::Address(_), _) => Vec::new(),
        Source::Table(_, search) => vec![search],
        Source::Content(tables) => {
            let searches = [&tables.primary, &tables.mime, &tables.nested, &tables.body];
            searches.into_iter().flatten().collect()
        }
        _ => Vec::new(),
    }
}

/// Tries examples of the keys that a pattern entry matches, until one chooses a recipient's domain.
fn domain_choice_for_any_key(entry: &PatternRule<'_>) -> Option<Choice> {
    if !may_capture_recipient(entry.value) {
        return None;
    }
    let keys = matching_keys(entry);
    keys.iter().flat_map(key_variants).find_map(|key| domain_choice_in_entry(entry, key.span()))
}

fn names_of_tables<M>(template: &Template<M>) -> impl Iterator<Item = String> {
    template.table_names().into_iter().map(str::to_owned)
}

fn chosen_domain(address: OneAddress) -> Option<Choice> {
    Choice::first_of(Chosen::Domain, &address.valid()?.open_names)
}

/// Whether an action may make a recipient from a capture such as `$1`. This cheap test avoids
/// generating example keys for most entries.
fn may_capture_recipient(action: &str) -> bool {
    let keyword = action.split_whitespace().next().unwrap_or_default().to_ascii_uppercase();
    // If the keyword itself has a capture, as in `/^X-Action: (.*)/ $1`, the client can turn it
    // into `REDIRECT`.
    keyword.contains('$') || ["REDIRECT", "BCC"].contains(&&*keyword) && action.contains('$')
}

/// Returns three variants of a key, in which the client supplies a domain, an address or a whole
/// action.
///
/// We do not know how much of the action a capture provides. The variants suit `REDIRECT x@$1`,
/// `REDIRECT $1` and a bare `$1` respectively.
fn key_variants(key: &Example) -> Vec<Filled> {
    let mut key_variants = Vec::new();
    for filler in [DOMAIN.to_owned(), format!("x@{DOMAIN}"), format!("REDIRECT x@{DOMAIN}")] {
        let mut variant = Filled::default();
        for (_, text, is_chosen) in key.runs() {
            variant.push(&text.replacen(DOMAIN, &filler, 1), origin_of(is_chosen));
        }
        key_variants.push(variant);
    }
    key_variants
}

/// Returns the mark for a piece of a probe. Only text that the client chooses has an origin.
const fn origin_of(is_chosen: bool) -> Option<Origin> {
    if is_chosen { Some(Origin::OTHER) } else { None }
}

/// Applies a pattern entry to `key`, and reports if the client chooses a recipient's domain.
fn domain_choice_in_entry(entry: &PatternRule<'_>, key: Span<'_>) -> Option<Choice> {
    let mut action = Filled::default();
    action.push_entry(&entry.apply(key.shown())?, key);
    domain_choice_in_action(action.span())
}

/// Reports if the action is a `REDIRECT` or `BCC` to a domain that the client chooses.
fn domain_choice_in_action(action: Span<'_>) -> Option<Choice> {
    let Ok(Action::Effect(Effect::Redirect(address) | Effect::Bcc(address))) =
        Action::parse(action)
    else {
        return None;
    };
    // A client that supplies the whole action can name any domain.
    if action.has_only_values() {
        return Some(Choice { kind: Chosen::Domain, name: DOMAIN.to_owned(), is_doubtful: false });
    }
    chosen_domain(OneAddress::read(address).ok()?)
}

/// A session in which a stranger has chosen everything that a client can.
///
/// The envelope comes from the probe. Other facts that a client chooses, such as its HELO name, are
/// all [`DOMAIN`]. Facts that the site controls are all `qualify_domain`, so that an address built
/// from them stays in one of the site's own domains.
struct ProbeFacts<'a> {
    acls: Acls<'a>,
    probe: &'a Probe,
    variables: BTreeMap<&'a str, Filled>,
    settings: Vec<Settings>,
}

impl Facts for ProbeFacts<'_> {
    fn placeholder(&self, placeholder: Placeholder) -> Cow<'_, str> {
        match self.probe.part(placeholder) {
            Some(part) => part.shown().into(),
            None if placeholder.facts().iter().any(Fact::is_chosen) => DOMAIN.into(),
            None => self.acls.definitions.options.qualify_domain.as_str().into(),
        }
    }

    fn fill_slot(&self, placeholder: Placeholder, out: &mut Filled) {
        let is_chosen = placeholder.facts().iter().any(Fact::is_chosen);
        match self.probe.part(placeholder) {
            Some(part) => out.push_span(part),
            None => out.push(&self.placeholder(placeholder), origin_of(is_chosen)),
        }
    }

    fn variable(&self, name: &str) -> Option<&Filled> {
        self.variables.get(name)
    }

    fn setting(&self, name: &str) -> Option<&Filled> {
        // No policy contains `DOMAIN`, so a value that ends with it comes from the probe.
        let mut values = self.settings.iter().filter_map(|it| it.value(name));
        values.find(|value| value.shown().ends_with(DOMAIN))
    }

    fn parameter(&self, _: &str) -> Option<&str> {
        Some(&self.acls.definitions.options.qualify_domain)
    }

    fn tables(&self) -> &Tables {
        &self.acls.definitions.tables
    }
}
