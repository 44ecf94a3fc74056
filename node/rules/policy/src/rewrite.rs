//! Rewriting rules for addresses, with the flags and the order of evaluation of Exim.
//!
//! Each `rewrite` block of the policy is a [`RuleSet`]. The block without a name is the default,
//! and ACLs and transports can name the others. The rules of a block are tried in order, each on
//! the result of the one before. Their [`Flags`] select the positions in the envelope and the header
//! to which they apply, and can repeat a rule or end the block.
//!
//! Before its first rule, the default block decodes a recipient that is one of our SRS or BATV
//! addresses.
//!
//! Addresses are matched as [`Span`]s of [`Filled`] texts, which remember the characters that came
//! from the client. A [`Misfit`] is such input that is not allowed where a replacement puts it.

mod compile;
mod lineage;
mod maps;

use std::{borrow::Cow, cell::RefCell, fmt};

use ppsw_base::Glob;
use ppsw_mail::{
    AddrSpec, canonical,
    local_part::unquoted,
    message::{
        AddressField, Recipients, Replacement, qualified_header, replace_addresses,
        replace_bare_names,
    },
    smtp::mailbox_fault,
};
use regex::Regex;

#[cfg(test)]
pub(crate) use self::compile::{WORDS, flag_letters};
pub(crate) use self::{compile::compile, maps::Replacer};
pub use crate::language::rule_set::RuleSet;
use crate::{
    language::{
        definitions::Definitions,
        diagnostic::Place,
        filled::{Filled, Origin, Role, Span},
        list::{List, Subject},
        listing::ROUTE_MARKS,
        slots::{Misfit, NewAddress, OneAddress},
        template::{Facts, Placeholder, Template},
    },
    return_path::{ReturnPaths, TagKind},
    tables::line::folded,
    tables::{Search, Tables, spellings::Spellings},
};

/// Maximum number of rules in a block. Each is tried for each address of each message.
const REWRITE_RULES_MAX: usize = 64;

/// Maximum number of times that a rule with the flag `R` is applied to its own result, as in Exim.
const REWRITE_REPEATS_MAX: usize = 10;

/// The size of the largest header in which addresses without a domain are completed. This bounds
/// its growth, since every second byte could be such an address.
const QUALIFIED_BYTES_MAX: usize = 128 * 1024;

/// The value of [`Rewriting::rule`] for an address that only lost its SRS or BATV encoding.
const RETURN_PATH_RULE: usize = 0;

/// The position of an address in a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressPlace {
    EnvelopeSender,
    EnvelopeRecipient,
    Header(AddressField),
}

/// Whether the rules for recipients have already changed an address to which this cluster writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressForm {
    /// They have not, as with an address from the policy or from a DMARC record.
    Original,
    /// They may have, because a rule can apply to senders and recipients alike.
    Rewritten,
}

/// An address that rewriting has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rewriting {
    pub place: AddressPlace,
    pub old: String,
    pub new: String,
    /// Number of the last rule that changed it, starting at 1. It is 0 if the only change was to
    /// decode an SRS or BATV address.
    pub rule: usize,
    /// In a header, also remove the display name and the comments.
    pub whole: bool,
    /// The old address is one of our SRS addresses, so the message is relayed to another domain.
    pub reverses_srs: bool,
    /// It is an envelope sender, and a rule for recipients makes one of the same changes.
    pub is_by_recipient_rule: bool,
}

/// The rewriting rules of a policy.
#[derive(Debug, Default)]
pub(crate) struct Rewrites {
    /// The rules of all blocks, beginning with the one without a name.
    pub(crate) rules: Vec<Rule>,
    /// The domains for the addresses in a header that have none.
    qualify: Vec<(RuleSet, String)>,
}

#[derive(Debug)]
pub(crate) struct Rule {
    pub(crate) set: RuleSet,
    /// The position of the rule in the policy file.
    pub(crate) place: Place,
    pub(crate) pattern: Pattern,
    /// The replacement for a pattern, or `None` if a match leaves the address as it is.
    pub(crate) to: Option<Template<OneAddress>>,
    flags: Flags,
    /// `open=#true`: a stranger may choose the new domain.
    pub(crate) is_open: bool,
}

/// The addresses that a rule matches.
#[derive(Debug)]
pub(crate) enum Pattern {
    /// `LOCAL@DOMAIN`, where each `*` captures a text.
    Parts { local: Glob, domain: DomainPattern },
    /// A regular expression for the whole address.
    Whole(Regex, Box<Spellings>),
    /// A rule `map` or `masquerade`, which also provides the new address.
    Replacer(Replacer),
}

#[derive(Debug)]
pub(crate) enum DomainPattern {
    /// A domain that may contain `*`.
    Wild(Glob),
    /// `+NAME`, a named list of domains.
    Listed(List),
}

#[derive(Debug, Default)]
struct Flags {
    /// One bit for each position of an address.
    places: u8,
    /// `q`: try no further rule after this one has matched.
    quit: bool,
    /// `R`: apply the rule again to its own result.
    repeat: bool,
    /// `w`: see [`Rewriting::whole`].
    whole: bool,
}

/// The bits of all positions in a header. The two lowest bits are those of the envelope.
const HEADER_PLACES: u8 = 0b1111_1100;

/// The bits of all positions, which is the default.
const ALL_PLACES: u8 = u8::MAX;

/// Flags that select positions, with their bits as in [`AddressPlace::bit`].
const PLACES: [(char, u8); 10] = [
    ('E', 0b11),
    ('F', 0b01),
    ('T', 0b10),
    ('h', HEADER_PLACES),
    ('f', 1 << 2),
    ('s', 1 << 3),
    ('r', 1 << 4),
    ('t', 1 << 5),
    ('c', 1 << 6),
    ('b', 1 << 7),
];

impl AddressPlace {
    /// Returns the bit of this position in [`Flags::places`].
    fn bit(self) -> u8 {
        match self {
            Self::EnvelopeSender => 1,
            Self::EnvelopeRecipient => 1 << 1,
            Self::Header(AddressField::From) => 1 << 2,
            Self::Header(AddressField::Sender) => 1 << 3,
            Self::Header(AddressField::ReplyTo) => 1 << 4,
            Self::Header(AddressField::To) => 1 << 5,
            Self::Header(AddressField::Cc) => 1 << 6,
            Self::Header(AddressField::Bcc) => 1 << 7,
        }
    }
}

/// Uses the names in Exim's log.
impl fmt::Display for AddressPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::EnvelopeSender => "env-from",
            Self::EnvelopeRecipient => "env-to",
            Self::Header(AddressField::From) => "from",
            Self::Header(AddressField::Sender) => "sender",
            Self::Header(AddressField::ReplyTo) => "reply-to",
            Self::Header(AddressField::To) => "to",
            Self::Header(AddressField::Cc) => "cc",
            Self::Header(AddressField::Bcc) => "bcc",
        })
    }
}

impl Rewrites {
    /// Applies the block without a name to an address. Returns `None` if it does not change.
    pub(crate) fn apply(
        &self,
        definitions: &Definitions,
        address: &str,
        place: AddressPlace,
    ) -> Option<Rewriting> {
        self.apply_set(&RuleSet::default(), definitions, address, place)
    }

    /// Applies the block `set` to an address. Returns `None` if it does not change. A rule that
    /// results in a [`Misfit`] leaves the address as it is.
    pub(crate) fn apply_set(
        &self,
        set: &RuleSet,
        definitions: &Definitions,
        address: &str,
        place: AddressPlace,
    ) -> Option<Rewriting> {
        self.apply_noting_misfit(set, definitions, Draft::new(address), place, &mut None)
    }

    /// Applies a block to a recipient, and fails if a rule results in an evasive [`Misfit`]. The mail
    /// must not go to the unchanged address then, because the rule may exist to prevent just that.
    pub(crate) fn apply_to_recipient(
        &self,
        set: &RuleSet,
        definitions: &Definitions,
        address: &str,
    ) -> Result<Option<Rewriting>, Misfit> {
        let mut misfit = None;
        let place = AddressPlace::EnvelopeRecipient;
        let draft = Draft::new(address);
        let rewriting = self.apply_noting_misfit(set, definitions, draft, place, &mut misfit);
        misfit.map_or(Ok(rewriting), Err)
    }

    /// Applies the block without a name to the recipient of a bounce or a notice. Returns `None` if
    /// it does not change.
    ///
    /// Routers expect rewritten addresses. If a site turns `anna@` into `Anna.Smith@` in senders,
    /// and back in recipients, they know no `Anna.Smith@`, and so her bounces would be lost.
    pub(crate) fn apply_to_own_mail(
        &self,
        definitions: &Definitions,
        address: &str,
        form: AddressForm,
    ) -> Option<String> {
        // The address may come from a stranger, who must not use source routes.
        if AddrSpec::new(address).local().contains(ROUTE_MARKS) {
            return None;
        }
        let mut draft = Draft::new(address);
        // If the rules for senders would change their own result, repeating them could turn the
        // address into somebody else's.
        draft.skips_sender_rules = form == AddressForm::Rewritten
            && self.apply(definitions, address, AddressPlace::EnvelopeSender).is_some();
        let set = RuleSet::default();
        let place = AddressPlace::EnvelopeRecipient;
        let rewriting = self.apply_noting_misfit(&set, definitions, draft, place, &mut None)?;
        Some(rewriting.new)
    }

    /// Applies the rules of a block in order. `misfit` receives the first evasive one.
    fn apply_noting_misfit(
        &self,
        set: &RuleSet,
        definitions: &Definitions,
        mut draft: Draft<'_>,
        place: AddressPlace,
        misfit: &mut Option<Misfit>,
    ) -> Option<Rewriting> {
        // A bounce comes back to the encoded sender that we sent out. The default block, whose name
        // is `None`, decodes it first, so that rules and routers see the real address.
        if place == AddressPlace::EnvelopeRecipient && set.0.is_none() {
            draft.decode_return_path(definitions);
        }
        for (index, rule) in self.rules.iter().enumerate() {
            if !rule.applies_to(place) || rule.set != *set {
                continue;
            }
            let before = draft.clone();
            let matched = draft.apply_rule(rule, index + 1, definitions, misfit);
            if place == AddressPlace::EnvelopeSender && draft.current != before.current {
                draft.is_by_recipient_rule |=
                    self.has_recipient_rule_for(definitions, &before, &draft.current);
            }
            if matched && rule.flags.quit {
                break;
            }
        }
        draft.finish(place)
    }

    /// Whether a single rule for the recipients of incoming mail turns `before` into `after`. This
    /// compares results instead of rules, because a named block may contain a copy of such a rule.
    fn has_recipient_rule_for(
        &self,
        definitions: &Definitions,
        before: &Draft<'_>,
        after: &str,
    ) -> bool {
        for (index, rule) in self.rules.iter().enumerate() {
            if !rule.applies_to(AddressPlace::EnvelopeRecipient) || rule.set.0.is_some() {
                continue;
            }
            let mut trial = before.clone();
            trial.apply_rule(rule, index + 1, definitions, &mut None);
            if trial.current == after {
                return true;
            }
        }
        false
    }

    /// Whether any rule of a block applies to headers.
    pub(crate) fn are_for_headers(&self, set: &RuleSet) -> bool {
        self.qualify.iter().any(|(block, _)| block == set)
            || self
                .rules
                .iter()
                .any(|rule| rule.flags.places & HEADER_PLACES != 0 && rule.set == *set)
    }

    /// Returns the tables in which the rules of a block look up the addresses of a header.
    pub(crate) fn header_tables(&self, set: &RuleSet) -> Vec<&str> {
        let mut tables = Vec::new();
        let rules = self.rules.iter().filter(|rule| rule.set == *set);
        for rule in rules.filter(|rule| rule.flags.places & HEADER_PLACES != 0) {
            if let Pattern::Replacer(Replacer::Map(mapping)) = &rule.pattern {
                tables.extend(mapping.search.tables.iter().map(|table| &**table));
            }
            tables.extend(rule.to.iter().flat_map(Template::table_names));
        }
        tables
    }

    /// Applies the rule `qualify` of a block to a header. Returns `None` if nothing changes.
    pub(crate) fn qualified(&self, set: &RuleSet, header: &[u8]) -> Option<Vec<u8>> {
        let (_, domain) = self.qualify.iter().find(|(block, _)| block == set)?;
        edited_within_limit(header, || {
            qualified_header(header, domain, Recipients::MayHaveUnquotedNames)
        })
    }

    /// Looks up the addresses without a domain in those maps of a block that apply to the whole
    /// header. Returns `None` if nothing changes.
    pub(crate) fn mapped_names(
        &self,
        set: &RuleSet,
        definitions: &Definitions,
        header: &[u8],
    ) -> Option<Vec<u8>> {
        edited_within_limit(header, || {
            replace_bare_names(header, |name| self.mapped_name(set, definitions, name))
        })
    }

    /// Looks up an address without a domain in the `map` rules of a block that apply to the whole
    /// header, and returns the first usable result.
    fn mapped_name(&self, set: &RuleSet, definitions: &Definitions, name: &str) -> Option<String> {
        let name = Filled::of_address(name, Origin::OTHER);
        let candidate = Match::new(definitions, name.span());
        for rule in &self.rules {
            if rule.set != *set || rule.flags.places & HEADER_PLACES != HEADER_PLACES {
                continue;
            }
            let Pattern::Replacer(map @ Replacer::Map(_)) = &rule.pattern else { continue };
            let Some(Ok(new)) = map.apply(&candidate) else { continue };
            let new = new.text(&definitions.options.qualify_domain);
            if may_replace(&new, name.shown()) {
                return Some(new);
            }
        }
        None
    }

    /// Rewrites the addresses in a header block, which must not include the body. Returns the new
    /// header and the changes, or `None` if nothing changes.
    ///
    /// `is_allowed` can veto each change, for example to spare a field that DKIM has signed.
    pub(crate) fn apply_to_header(
        &self,
        set: &RuleSet,
        definitions: &Definitions,
        header: &[u8],
        mut is_allowed: impl FnMut(&Rewriting) -> bool,
    ) -> Option<(Vec<u8>, Vec<Rewriting>)> {
        let mut changes = Vec::new();
        let new = replace_addresses(header, |field, address| {
            let rewriting = self.apply_set(set, definitions, address, AddressPlace::Header(field));
            let rewriting = rewriting.filter(&mut is_allowed)?;
            let replacement =
                Replacement { address: rewriting.new.clone(), whole: rewriting.whole };
            changes.push(rewriting);
            Some(replacement)
        })?;
        Some((new, changes))
    }

    /// The tables of the rules `map`.
    pub(crate) fn searches(&self) -> impl Iterator<Item = &Search> {
        self.rules.iter().filter_map(|rule| match &rule.pattern {
            Pattern::Replacer(Replacer::Map(mapping)) => Some(&mapping.search),
            _ => None,
        })
    }

    /// Position of a rule in the policy. `number` starts at 1.
    pub(crate) fn place_of(&self, number: usize) -> Place {
        let rule = number.checked_sub(1).and_then(|at| self.rules.get(at));
        rule.map(|rule| rule.place.clone()).unwrap_or_default()
    }
}

/// An address on its way through the rules of a block, from which a [`Rewriting`] is made.
#[derive(Clone)]
struct Draft<'a> {
    original: &'a str,
    current: Cow<'a, str>,
    /// The number of the last rule that has changed the address, if any has.
    last_rule: Option<usize>,
    whole: bool,
    reverses_srs: bool,
    is_by_recipient_rule: bool,
    /// Rules that also apply to envelope senders change nothing. A match still ends the block if
    /// the rule has the flag `q`.
    skips_sender_rules: bool,
    /// Receives each change, if that was requested.
    steps: Option<&'a RefCell<Vec<lineage::Step>>>,
}

impl<'a> Draft<'a> {
    const fn new(original: &'a str) -> Self {
        let current = Cow::Borrowed(original);
        Self {
            original,
            current,
            last_rule: None,
            whole: false,
            reverses_srs: false,
            is_by_recipient_rule: false,
            skips_sender_rules: false,
            steps: None,
        }
    }

    /// Decodes the address if it is one of our SRS or BATV addresses.
    fn decode_return_path(&mut self, definitions: &Definitions) {
        let Some(restored) = definitions.restore(self.original) else { return };
        self.current = Cow::Owned(restored);
        self.last_rule = Some(RETURN_PATH_RULE);
        let srs_domain = definitions.options.srs_domain.as_deref();
        self.reverses_srs = ReturnPaths::tag_kind(self.original, srs_domain) == Some(TagKind::Srs);
    }

    /// Applies a rule, repeatedly if it has the flag `R`. Returns whether its pattern has matched.
    fn apply_rule(
        &mut self,
        rule: &Rule,
        rule_number: usize,
        definitions: &Definitions,
        first_misfit: &mut Option<Misfit>,
    ) -> bool {
        if self.skips_sender_rules && rule.applies_to(AddressPlace::EnvelopeSender) {
            return rule.apply(&self.current, definitions).is_some();
        }
        let mut matched = false;
        let rounds = if rule.flags.repeat { REWRITE_REPEATS_MAX } else { 1 };
        for _ in 0..rounds {
            let Some(replaced) = rule.apply(&self.current, definitions) else { break };
            matched = true;
            let made = match replaced {
                Ok(Some(made)) => made,
                Ok(None) => break,
                Err(misfit) if misfit.is_evasive() => {
                    first_misfit.get_or_insert(misfit);
                    break;
                }
                // The rule is not meant for this address, as when `*+*@*` meets `+15550100@`.
                Err(_) => break,
            };
            let new = made.text(&definitions.options.qualify_domain);
            if !may_replace(&new, self.original) || *new == *self.current {
                break;
            }
            if let Some(steps) = self.steps {
                steps.borrow_mut().push(lineage::Step::new(rule, &self.current, made));
            }
            self.current = Cow::Owned(new);
            self.last_rule = Some(rule_number);
            self.whole |= rule.flags.whole;
        }
        matched
    }

    /// Returns `None` if the address has ended up as it began.
    fn finish(self, place: AddressPlace) -> Option<Rewriting> {
        let Self {
            original, current, last_rule, whole, reverses_srs, is_by_recipient_rule, ..
        } = self;
        let rule = last_rule?;
        let new = current.into_owned();
        if new == original {
            return None;
        }
        let old = original.to_owned();
        Some(Rewriting { place, old, new, rule, whole, reverses_srs, is_by_recipient_rule })
    }
}

/// Returns the header that `edit` makes, unless it is unchanged, or the old or the new header
/// exceeds [`QUALIFIED_BYTES_MAX`].
fn edited_within_limit(header: &[u8], edit: impl FnOnce() -> Vec<u8>) -> Option<Vec<u8>> {
    if header.len() > QUALIFIED_BYTES_MAX {
        return None;
    }
    let new = edit();
    if new.len() <= QUALIFIED_BYTES_MAX && new != header { Some(new) } else { None }
}

/// Whether `new` may replace `old`: it must be a valid address, and must not require SMTPUTF8 if
/// `old` does not.
fn may_replace(new: &str, old: &str) -> bool {
    // A header may have a malformed local part, which must not be made valid by quoting it. The
    // dummy domain `x` lets the old local part be checked on its own.
    let quotes_malformed = new.starts_with('"')
        && mailbox_fault(&format!("{}@x", AddrSpec::new(old).local())).is_some();
    mailbox_fault(new).is_none() && (new.is_ascii() || !old.is_ascii()) && !quotes_malformed
}

/// The result of a rule that matches. `Ok(None)` leaves the address as it is, but still counts as a
/// match, so that `to="*"` with the flag `q` exempts an address from the later rules.
type Replaced = Result<Option<NewAddress>, Misfit>;

impl Rule {
    pub(crate) fn applies_to(&self, place: AddressPlace) -> bool {
        self.flags.places & place.bit() != 0
    }

    /// Applies the rule once. Returns `None` if the pattern does not match. Each spelling of the
    /// address is tried, so that a client cannot evade the rule by quoting the local part.
    fn apply(&self, address: &str, definitions: &Definitions) -> Option<Replaced> {
        let (local, domain) = AddrSpec::new(address).parts()?;
        // Most addresses are in other domains, and then need no copy.
        if let Pattern::Parts { domain: DomainPattern::Wild(pattern), .. } = &self.pattern
            && domain.is_ascii()
            && !pattern.matches(&folded(domain))
        {
            return None;
        }

        // Up to three spellings are tried. Dropping needless quotes lets `"anna"@x` match `anna@x`.
        // The address as given matches a pattern that has those quotes itself. Dropping even the
        // necessary quotes lets `"list-a b"@x` match `list-*@x`.
        let origin = Origin::of_recipient(Role::At);
        let normalized = AddrSpec::new(address).without_needless_quotes();
        let replaced =
            self.apply_to_spelling(Filled::of_address(&normalized, origin).span(), definitions);
        if replaced.is_some() || !local.starts_with('"') {
            return replaced;
        }
        let replaced =
            self.apply_to_spelling(Filled::of_address(address, origin).span(), definitions);
        // The third spelling is only for patterns that match the two parts separately. Given
        // `"a@b"@c` as `a@b@c`, a regular expression could not tell where the local part ends.
        if replaced.is_some() || !matches!(self.pattern, Pattern::Parts { .. }) {
            return replaced;
        }
        let mut bare = Filled::default();
        bare.push(&unquoted(local), Some(Origin::of_recipient(Role::Local)));
        bare.push_address(&format!("@{domain}"), origin);
        self.apply_to_spelling(bare.span(), definitions)
    }

    /// Matches one spelling of an address, and fills in the replacement with its captures.
    pub(crate) fn apply_to_spelling(
        &self,
        address: Span<'_>,
        definitions: &Definitions,
    ) -> Option<Replaced> {
        let mut spelled_out = Filled::default();
        let mut candidate = Match::new(definitions, address);
        // Patterns contain the canonical form of domains, and ignore case.
        let mut ascii_domain = Filled::default();
        if !candidate.domain.shown().is_ascii() {
            ascii_domain.push(
                &canonical(candidate.domain.shown()),
                Some(Origin::of_recipient(Role::Domain)),
            );
            candidate.domain = ascii_domain.span();
        }
        match &self.pattern {
            Pattern::Parts { local, domain: DomainPattern::Wild(domain) } => {
                let domain_captures = captures(domain, candidate.domain)?;
                candidate.captures = captures(local, candidate.local)?;
                candidate.captures.extend(domain_captures);
            }
            Pattern::Parts { local, domain: DomainPattern::Listed(list) } => {
                if !list.holds(
                    Subject::Domain(candidate.domain.shown()),
                    &definitions.world(&candidate),
                ) {
                    return None;
                }
                candidate.captures = captures(local, candidate.local)?;
            }
            Pattern::Replacer(replacer) => {
                return replacer.apply(&candidate).map(|new| new.map(Some));
            }
            Pattern::Whole(regex, spellings) => {
                let groups = regex.captures(address.shown())?;
                if spellings.has_any_capture() {
                    spelled_out.push_spelled_out(address);
                }
                for (number, group) in groups.iter().enumerate().skip(1) {
                    let is_spelled_out = group.is_some_and(|it| spellings.has(number, it.as_str()));
                    let source = if is_spelled_out { spelled_out.span() } else { address };
                    candidate.captures.push(source.slice(group.map_or(0..0, |it| it.range())));
                }
            }
        }
        Some(self.replacement(&candidate))
    }

    /// Fills in the replacement. The address stays if there is none, or a table entry is missing.
    fn replacement(&self, matched: &Match<'_>) -> Replaced {
        let Some(template) = &self.to else { return Ok(None) };
        let Some(new) = template.value(matched) else { return Ok(None) };
        new.map(OneAddress::valid)
    }
}

/// Returns the text that each `*` stands for, or `None` if the pattern does not match.
fn captures<'t>(pattern: &Glob, text: Span<'t>) -> Option<Vec<Span<'t>>> {
    Some(pattern.captures(text.shown())?.into_iter().map(|range| text.slice(range)).collect())
}

/// An address that is being matched against a rule, with the texts that wildcards have captured.
struct Match<'a> {
    definitions: &'a Definitions,
    address: Span<'a>,
    local: Span<'a>,
    domain: Span<'a>,
    /// The captures, which a template calls `{1}`, `{2}` and so on. `{0}` is the whole address.
    captures: Vec<Span<'a>>,
}

impl<'a> Match<'a> {
    fn new(definitions: &'a Definitions, address: Span<'a>) -> Self {
        let (local, domain) = match AddrSpec::new(address.shown()).parts() {
            Some((local, _)) => address.around(local.len(), '@'),
            None => (address, Span::default()),
        };
        Self { definitions, address, local, domain, captures: Vec::new() }
    }

    fn part(&self, field: Placeholder) -> Span<'a> {
        match field {
            Placeholder::Domain => self.domain,
            Placeholder::LocalPart => self.local,
            Placeholder::Address => self.address,
            Placeholder::QualifyDomain => self.definitions.options.qualify_domain.as_str().into(),
            // Templates of rewriting rules cannot contain the fields of rules and routers.
            _ => Span::default(),
        }
    }
}

impl Facts for Match<'_> {
    fn placeholder(&self, field: Placeholder) -> Cow<'_, str> {
        self.part(field).shown().into()
    }

    fn fill_slot(&self, field: Placeholder, out: &mut Filled) {
        out.push_span(self.part(field));
    }

    fn wildcard(&self, number: usize) -> Span<'_> {
        match number.checked_sub(1) {
            None => self.address,
            Some(at) => self.captures.get(at).copied().unwrap_or_default(),
        }
    }

    fn parameter(&self, _: &str) -> Option<&str> {
        None
    }

    fn tables(&self) -> &Tables {
        &self.definitions.tables
    }
}

#[cfg(test)]
mod tests;
