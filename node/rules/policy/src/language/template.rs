//! Texts with placeholders, such as `{domain}` or `{table:users/cyrus:{local_part}}`. They are parsed
//! once and filled in for each use.
//!
//! A template is a sequence of [`Piece`]s. Filling it in from [`Facts`] yields a [`Filled`] text,
//! which keeps values (marked with an [`Origin`]) apart from written text (pushed with the origin
//! `None`). That text is then parsed as the template's type, such as an address or a route. Only
//! written text counts as syntax, so a client cannot inject any. See [`super::slots`].
//!
//! The types and the table of placeholders come first. The methods that fill a template in follow,
//! then those with which the policy checks inspect it, and finally the [`Parser`].

use std::{borrow::Cow, marker::PhantomData};

use super::{
    fact::{Fact, FactSet},
    filled::{Filled, Origin, Role, Span},
    slots::{Meaning, Misfit, TableName, Wording},
};
use crate::{
    limits,
    tables::{Hit, Order, Search, TableMatch, Tables},
};

/// Maximum length of the text for a reply or a variable: 4 reply lines of 512 bytes (RFC 5321
/// §4.5.3.1.5).
const POLICY_TEXT_BYTES_MAX: usize = 2_048;

/// Maximum length of the name of a variable, parameter or setting.
const NAME_BYTES_MAX: usize = 64;

/// A text with placeholders that is parsed as an `M` once it is filled in. With the default,
/// `String`, it stays plain text for messages and comparisons.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Template<M = String> {
    pieces: Box<[Piece]>,
    meaning: PhantomData<fn() -> M>,
}

/// A run of literal text, or one expression in braces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Piece {
    Text(Box<str>),
    Placeholder(Placeholder),
    /// `{var:NAME}`: a variable that a rule has set.
    Variable(Box<str>),
    /// `{param:NAME}`: a parameter of the server address in `addrparams`.
    Parameter(Box<str>),
    /// A personal setting of the recipients.
    Setting(Box<str>),
    /// The text that a wildcard of a rewriting rule has matched. 0 is the whole address.
    Wildcard(usize),
    /// `{table:NAME:KEY}`: a lookup of the whole key in one table.
    Table {
        table: Template,
        key: Template,
    },
    /// `{search:ORDER:TABLES:KEY}`: a search that tries the forms of the key in the given order.
    Search {
        search: Search,
        key: Template,
    },
}

/// Defines [`Placeholder`] and [`PLACEHOLDERS`]. Each row has the variant, its name in templates,
/// its [`Availability`], and in brackets the [`Fact`] that it reads, if any.
macro_rules! placeholders {
    ($($(#[$doc:meta])* $variant:ident $name:literal $availability:ident [$($fact:ident)?];)*) => {
        /// A value that a template can contain.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Placeholder { $($(#[$doc])* $variant),* }
        const PLACEHOLDERS: &[(&str, Placeholder, Availability)] = &[$(($name, Placeholder::$variant, Availability::$availability)),*];

        impl Placeholder {
            pub(crate) const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            /// The fact of a session that this stands for. The policy itself provides the others.
            pub(crate) fn facts(self) -> FactSet {
                match self { $(Self::$variant => FactSet::of(&[$(Fact::$fact)?])),* }
            }
        }
    };
}

placeholders! {
    /// Domain of the address that is checked or routed.
    Domain "domain" All [Recipient];
    /// Its local part, without the prefix and suffix that a router has removed.
    LocalPart "local_part" All [Recipient];
    /// The prefix that a router has removed.
    Prefix "prefix" Router [Recipient];
    /// The suffix that a router has removed.
    Suffix "suffix" Router [Recipient];
    /// The whole address.
    Address "address" All [Recipient];
    QualifyDomain "qualify_domain" All [];
    Sender "sender" Message [Sender];
    SenderDomain "sender_domain" Message [Sender];
    SenderLocalPart "sender_local_part" Message [Sender];
    Helo "helo" Rule [Helo];
    /// IP address of the client.
    Client "client" Rule [Client];
    ClientName "client_name" Rule [ClientName];
    /// IP address of the server.
    Server "server" Rule [Server];
    User "user" Rule [User];
    /// The first address in `From`.
    Author "author" Rule [Content];
    AuthorDomain "author_domain" Rule [Content];
    /// Subject of the client's verified certificate.
    TlsPeer "tls_peer" Rule [Certificate];
    /// Name of the personality.
    Name "name" Rule [Server];
    /// The reason why the last verification or auxiliary ACL refused.
    Reason "reason" Rule [Finding];
    /// The DNS list that matched.
    DnsList "dnslist" Rule [Finding];
    /// The TXT record of the DNS list.
    DnsText "text" Rule [Finding];
}

/// The statements in which a placeholder is available.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Availability {
    Rule,
    Router,
    /// In rules and routers, which know the sender.
    Message,
    /// In all templates.
    All,
}

/// The kind of statement that contains a template. It determines the available placeholders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    Rule,
    Router,
    Rewrite,
}

impl Scope {
    fn allows(self, availability: Availability) -> bool {
        match self {
            Self::Rule => availability != Availability::Router,
            Self::Router => availability != Availability::Rule,
            Self::Rewrite => availability == Availability::All,
        }
    }
}

/// Provides the values of placeholders.
pub(crate) trait Facts {
    /// Returns the text of a placeholder, which is empty if it is not known.
    fn placeholder(&self, placeholder: Placeholder) -> Cow<'_, str>;
    /// Appends the value of a placeholder.
    fn fill_slot(&self, placeholder: Placeholder, out: &mut Filled) {
        placeholder.push_value(&self.placeholder(placeholder), out);
    }
    fn variable(&self, _name: &str) -> Option<&Filled> {
        None
    }
    /// The text that a wildcard has matched.
    fn wildcard(&self, _number: usize) -> Span<'_> {
        Span::default()
    }
    /// Returns a personal setting of the recipients.
    fn setting(&self, _name: &str) -> Option<&Filled> {
        None
    }
    /// Returns a parameter of the server address in `addrparams`.
    fn parameter(&self, name: &str) -> Option<&str>;
    fn tables(&self) -> &Tables;
    /// Receives the result of each table lookup, for explanations.
    fn looked_up(&self, _table: &str, _key: &str, _found: Option<&str>) {}
    /// Receives each key that a table or list has an entry for, as opposed to a pattern.
    fn found_entry(&self, _key: &str) {}
}

/// An error in a template.
#[derive(Debug)]
pub(crate) struct BadTemplate {
    pub(crate) what: String,
    /// An unknown word, and the known ones.
    pub(crate) unknown: Option<(String, Vec<&'static str>)>,
}

impl Placeholder {
    /// Appends a value of this placeholder, in which a local part has the quotes that it needs.
    pub(crate) fn push_value(self, value: &str, out: &mut Filled) {
        let is_recipient = self.facts().has(Fact::Recipient);
        let role = match self {
            // These two come from the policy and not from a client, so they count as written.
            Self::QualifyDomain | Self::Name => return out.push(value, None),
            Self::Address | Self::Sender | Self::Author | Self::User => {
                return out.push_address(value, Origin::new(Role::At, is_recipient));
            }
            Self::LocalPart | Self::SenderLocalPart => {
                return out.push_local_part(value, Origin::new(Role::Local, is_recipient));
            }
            Self::Prefix | Self::Suffix => Role::Local,
            Self::Domain | Self::SenderDomain | Self::AuthorDomain | Self::ClientName => {
                Role::Domain
            }
            Self::Reason | Self::DnsText => Role::Answer,
            Self::Helo | Self::Client | Self::Server | Self::TlsPeer | Self::DnsList => Role::Other,
        };
        let is_spelled_out = matches!(self, Self::Server | Self::DnsList);
        out.push(value, Some(Origin { is_spelled_out, ..Origin::new(role, is_recipient) }));
    }
}

impl From<Placeholder> for Template {
    fn from(placeholder: Placeholder) -> Self {
        Self::of_piece(Piece::Placeholder(placeholder))
    }
}

impl Piece {
    /// Appends this piece. Returns `None` if a table entry, parameter or setting is missing.
    fn fill(&self, facts: &dyn Facts, out: &mut Filled) -> Option<()> {
        match self {
            Self::Text(text) => out.push(text, None),
            Self::Placeholder(placeholder) => facts.fill_slot(*placeholder, out),
            // A variable that is not set is an empty value. Pushing it adds no text, but records a
            // slot, so that a parser can still see that a value stood here.
            Self::Variable(name) => match facts.variable(name) {
                Some(value) => out.push_span(value.span()),
                None => out.push("", Some(Origin::OTHER)),
            },
            Self::Parameter(name) => out.push(facts.parameter(name)?, None),
            Self::Setting(name) => match facts.setting(name)?.span() {
                value if value.is_empty() => out.push("", Some(Origin::OTHER)),
                value => out.push_span(value),
            },
            Self::Wildcard(number) => match facts.wildcard(*number) {
                capture if capture.is_empty() => out.push("", Some(Origin::OTHER)),
                capture => out.push_span(capture),
            },
            Self::Table { table, key } => fill_lookup(table, key, facts, out)?,
            Self::Search { search: tables, key } => {
                let key = key.filled(facts)?;
                let hit = search(facts, tables, key.shown())?;
                out.push_span(entry(&hit, key.span()).span());
            }
        }
        Some(())
    }
}

/// Appends the value of `{table:TABLE:KEY}`. Returns `None` if no entry is found.
fn fill_lookup(
    table: &Template,
    key: &Template,
    facts: &dyn Facts,
    out: &mut Filled,
) -> Option<()> {
    let table = match table.literal() {
        Some(name) => Cow::Borrowed(name),
        None => Cow::Owned(table.value_as::<TableName>(facts)?.0),
    };
    let key = key.filled(facts)?;
    let found = facts.tables().lookup(&table, key.shown());
    lookup_reporter(facts)(&table, key.shown(), found.as_ref());
    out.push_entry(&found?, key.span());
    Some(())
}

impl<M: Meaning> Template<M> {
    /// Fills in the placeholders. Returns `None` if a table entry, parameter or setting is missing.
    ///
    /// The inner error means that everything was found, but the text is no valid `M`.
    pub(crate) fn value(&self, facts: &dyn Facts) -> Option<Result<M, Misfit>> {
        Some(M::read(self.filled(facts)?.span()))
    }

    /// Like [`Self::value`], but whatever is missing is empty.
    pub(crate) fn lenient_value(&self, facts: &dyn Facts) -> Result<M, Misfit> {
        let mut out = Filled::default();
        for piece in &self.pieces {
            if piece.fill(facts, &mut out).is_none() {
                out.push("", Some(Origin::OTHER));
            }
        }
        M::read(out.span())
    }
}

impl Template<Wording> {
    /// Like [`Template::fill_reply`], for a text that may begin with codes.
    pub(crate) fn fill_reply(&self, facts: &dyn Facts) -> String {
        Wording::of(self.fill_bounded(facts).span()).0
    }
}

impl Template {
    pub(crate) fn parse(text: &str, scope: Scope) -> Result<Self, BadTemplate> {
        let mut parser = Parser { rest: text, scope };
        parser.parse_pieces(0, None)
    }

    /// Declares what the template stands for. From then on it yields an `M`, and never raw text.
    pub(crate) fn typed<M: Meaning>(self) -> Template<M> {
        Template { pieces: self.pieces, meaning: PhantomData }
    }

    /// Fills in the placeholders. Returns `None` if a table entry, parameter or setting is missing.
    pub(crate) fn fill(&self, facts: &dyn Facts) -> Option<String> {
        self.filled(facts).map(Filled::into_shown)
    }

    /// Fills in an untyped template and parses the result as an `M`. The templates of conditions
    /// and lookups stay untyped, because the policy checks also need their plain text.
    /// Returns `None` if something is missing or does not fit.
    pub(crate) fn value_as<M: Meaning>(&self, facts: &dyn Facts) -> Option<M> {
        M::read(self.filled(facts)?.span()).ok()
    }

    /// Fills in the placeholders, unless one is empty because it is not known yet.
    ///
    /// This tells whether the key of a rate limit can be computed before its rule runs. Any piece
    /// but text and plain placeholders, such as a lookup or a variable, counts as unknown.
    pub(crate) fn fill_known(&self, facts: &dyn Facts) -> Option<String> {
        let are_all_known = self.pieces.iter().all(|piece| match piece {
            Piece::Text(_) => true,
            Piece::Placeholder(placeholder) => !facts.placeholder(*placeholder).is_empty(),
            _ => false,
        });
        if are_all_known { self.fill(facts) } else { None }
    }

    /// Fills in the placeholders of a text for people. Omits missing values, replaces control
    /// characters and limits the length.
    pub(crate) fn fill_reply(&self, facts: &dyn Facts) -> String {
        self.fill_bounded(facts).into_shown()
    }

    /// Like [`Self::fill_reply`], but keeps client input marked, so that it cannot act as syntax
    /// where the variable is used later.
    pub(crate) fn fill_variable(&self, facts: &dyn Facts) -> Filled {
        self.fill_bounded(facts)
    }

    pub(crate) fn of_pieces(pieces: Vec<Piece>) -> Self {
        Self { pieces: pieces.into(), meaning: PhantomData }
    }

    pub(crate) fn of_piece(piece: Piece) -> Self {
        Self::of_pieces(vec![piece])
    }

    /// Creates a template that stands for a variable.
    pub(crate) fn of_variable(name: &str) -> Self {
        Self::of_piece(Piece::Variable(name.into()))
    }
}

impl<M> Template<M> {
    /// Fills in all pieces, with the values marked. Returns `None` if a piece is missing.
    fn filled(&self, facts: &dyn Facts) -> Option<Filled> {
        let mut out = Filled::default();
        for piece in &self.pieces {
            piece.fill(facts, &mut out)?;
        }
        Some(out)
    }

    /// Fills in a reply or a variable: skips missing pieces, replaces control characters, and cuts
    /// the text off at [`POLICY_TEXT_BYTES_MAX`].
    fn fill_bounded(&self, facts: &dyn Facts) -> Filled {
        let mut out = Filled::default();
        let mut bytes_left = POLICY_TEXT_BYTES_MAX;
        for piece in &self.pieces {
            let mut part = Filled::default();
            // A missing piece leaves `part` empty, so the result needs no check.
            piece.fill(facts, &mut part);
            // Only literal text and `{reason}` may have several lines.
            let keeps_line_breaks =
                matches!(piece, Piece::Text(_) | Piece::Placeholder(Placeholder::Reason));
            for run in part.span().runs() {
                let text =
                    if keeps_line_breaks { run.text.into() } else { run.text.replace('\n', " ") };
                let text = bounded_to(&text, bytes_left);
                bytes_left -= text.len();
                out.push(&text, run.origin);
            }
        }
        out.truncate(out.shown().trim_end().len());
        out
    }

    /// Returns the text if it contains no placeholders.
    pub(crate) fn literal(&self) -> Option<&str> {
        match &*self.pieces {
            [] => Some(""),
            [Piece::Text(text)] => Some(text),
            _ => None,
        }
    }

    /// Returns the name of the personal setting that the whole text stands for.
    pub(crate) fn setting(&self) -> Option<&str> {
        match &*self.pieces {
            [Piece::Setting(name)] => Some(name),
            _ => None,
        }
    }

    /// The highest wildcard number in the template.
    pub(crate) fn wildcards(&self) -> Option<usize> {
        let numbers = self.pieces.iter().filter_map(|piece| match piece {
            Piece::Wildcard(number) => Some(*number),
            Piece::Table { table, key } => table.wildcards().max(key.wildcards()),
            Piece::Search { key, .. } => key.wildcards(),
            _ => None,
        });
        numbers.max()
    }

    pub(crate) fn pieces(&self) -> &[Piece] {
        &self.pieces
    }

    /// Returns the pieces, together with those in the names and keys of lookups.
    pub(crate) fn all_pieces(&self) -> Vec<&Piece> {
        let mut all = Vec::new();
        for piece in &self.pieces {
            all.push(piece);
            if let Piece::Table { table, .. } = piece {
                all.extend(table.all_pieces());
            }
            if let Piece::Table { key, .. } | Piece::Search { key, .. } = piece {
                all.extend(key.all_pieces());
            }
        }
        all
    }

    /// Whether the template contains this placeholder.
    pub(crate) fn uses(&self, wanted: Placeholder) -> bool {
        self.all_pieces().contains(&&Piece::Placeholder(wanted))
    }

    /// The facts that the template reads, not counting those behind its variables.
    pub(crate) fn facts(&self) -> FactSet {
        let mut facts = FactSet::default();
        for piece in self.all_pieces() {
            facts = facts.union(match piece {
                Piece::Placeholder(placeholder) => placeholder.facts(),
                Piece::Parameter(_) => FactSet::of(&[Fact::Server]),
                Piece::Setting(_) => FactSet::of(&[Fact::Settings]),
                Piece::Text(_)
                | Piece::Variable(_)
                | Piece::Wildcard(_)
                | Piece::Table { .. }
                | Piece::Search { .. } => continue,
            });
        }
        facts
    }

    /// The names of the variables that the template reads.
    pub(crate) fn variables(&self) -> impl Iterator<Item = &str> {
        self.all_pieces().into_iter().filter_map(|piece| match piece {
            Piece::Variable(name) => Some(&**name),
            _ => None,
        })
    }

    /// Returns a copy in which these variables are replaced by the templates that they were set to.
    ///
    /// The check for open relays uses this to see on which facts a condition really depends. If a
    /// rule has set `who` to `{sender}`, then `{table:t:{var:who}}` becomes `{table:t:{sender}}`.
    pub(crate) fn with_variables(&self, values: &[(&str, Template)]) -> Self {
        let mut pieces = Vec::new();
        for piece in &self.pieces {
            match piece {
                Piece::Variable(name) => match values.iter().find(|(known, _)| **known == **name) {
                    Some((_, value)) => pieces.extend(value.pieces.iter().cloned()),
                    None => pieces.push(piece.clone()),
                },
                Piece::Table { table, key } => pieces.push(Piece::Table {
                    table: table.with_variables(values),
                    key: key.with_variables(values),
                }),
                Piece::Search { search, key } => pieces.push(Piece::Search {
                    search: search.clone(),
                    key: key.with_variables(values),
                }),
                _ => pieces.push(piece.clone()),
            }
        }
        Self { pieces: pieces.into(), meaning: PhantomData }
    }

    /// The tables that the template uses, except those whose names contain placeholders.
    pub(crate) fn table_names(&self) -> Vec<&str> {
        self.table_uses().into_iter().map(|(name, _)| name).collect()
    }

    /// Like [`Self::table_names`], with the key of each lookup.
    pub(crate) fn table_uses(&self) -> Vec<(&str, Key)> {
        let mut uses = Vec::new();
        for piece in &self.pieces {
            if let Piece::Table { table, key } = piece {
                let key_kind = match &*key.pieces {
                    [Piece::Placeholder(placeholder)] => Key::Placeholder(*placeholder),
                    _ => Key::Other,
                };
                uses.extend(table.literal().map(|name| (name, key_kind)));
                uses.extend(table.table_uses());
                uses.extend(key.table_uses());
            } else if let Piece::Search { search, key } = piece {
                uses.extend(search.tables.iter().map(|name| (&**name, Key::Search(search.order))));
                uses.extend(key.table_uses());
            }
        }
        uses
    }
}

/// The key with which a template looks into a table.
#[derive(Clone, Copy)]
pub(crate) enum Key {
    Placeholder(Placeholder),
    Search(Order),
    Other,
}

/// Searches tables, and tells `facts` about each lookup.
pub(crate) fn search<'a>(facts: &'a dyn Facts, search: &'a Search, key: &str) -> Option<Hit<'a>> {
    facts.tables().search_with(search, key, lookup_reporter(facts))
}

/// Returns the value of the entry that a search for `key` has found.
pub(crate) fn entry(hit: &Hit<'_>, key: Span<'_>) -> Filled {
    let mut out = Filled::default();
    if hit.found.captures.is_empty() || hit.key == key.shown() {
        out.push_entry(&hit.found, key);
        return out;
    }

    // The search has changed the quoting of an address, so the captures are positions in `hit.key`
    // rather than in `key`. Mark that text as client input, and take the captures from it.
    let is_recipient = key.values().all(|value| value.origin.is_some_and(|it| it.is_recipient));
    let origin = Origin::new(Role::Local, is_recipient);
    let mut requoted = Filled::default();
    if key.unquoted_chars().any(|(_, c)| c == '@') {
        requoted.push_address(&hit.key, origin);
    } else {
        requoted.push(&hit.key, Some(origin));
    }
    out.push_entry(&hit.found, requoted.span());
    out
}

/// Returns a function that passes the lookups of a search on to `facts`.
pub(crate) fn lookup_reporter(
    facts: &dyn Facts,
) -> impl FnMut(&str, &str, Option<&TableMatch<'_>>) {
    move |table, key, found| {
        facts.looked_up(table, key, found.map(|found| &*found.value));
        if found.is_some_and(|found| !found.is_pattern()) {
            facts.found_entry(key);
        }
    }
}

/// Limits a text to [`POLICY_TEXT_BYTES_MAX`] and replaces control characters other than line ends.
pub(crate) fn bounded(text: &str) -> String {
    bounded_to(text, POLICY_TEXT_BYTES_MAX)
}

fn bounded_to(text: &str, bytes: usize) -> String {
    let mut out = String::with_capacity(text.len().min(bytes));
    for c in text.chars() {
        let c = if c.is_control() && c != '\n' { '?' } else { c };
        if out.len() + c.len_utf8() > bytes {
            break;
        }
        out.push(c);
    }
    out
}

/// Whether the result of a lookup means yes. An empty value does, because the entry exists.
pub(crate) fn found(text: &str) -> bool {
    !matches!(text.trim(), "0" | "no" | "false")
}

/// A recursive descent parser for templates.
struct Parser<'t> {
    rest: &'t str,
    scope: Scope,
}

impl<'t> Parser<'t> {
    /// Parses up to `end`, which is consumed, or up to the end of the text.
    fn parse_pieces(&mut self, depth: usize, end: Option<char>) -> Result<Template, BadTemplate> {
        if depth > limits::POLICY_DEPTH_MAX {
            return Err(syntax_error("placeholders are nested too deeply"));
        }

        let mut pieces = Vec::new();
        let mut text = String::new();
        while let Some(c) = self.next_char_before(end)? {
            // Outside placeholders, `{{` and `}}` stand for literal braces. Inside one they cannot,
            // because the `}}` in `{table:t:{table:u:k}}` has to close two lookups.
            let is_doubled = end.is_none() && self.rest.starts_with(c);
            match c {
                '{' | '}' if is_doubled => {
                    self.rest = &self.rest[1..];
                    text.push(c);
                }
                '{' => {
                    if !text.is_empty() {
                        pieces.push(Piece::Text(std::mem::take(&mut text).into_boxed_str()));
                    }
                    pieces.push(self.parse_expression(depth)?);
                }
                '}' => {
                    return Err(syntax_error(
                        "a \"}\" is unmatched; a literal brace is written \"}}\"",
                    ));
                }
                c => text.push(c),
            }
        }

        if !text.is_empty() {
            pieces.push(Piece::Text(text.into_boxed_str()));
        }
        Ok(Template::of_pieces(pieces))
    }

    /// Consumes one character. Returns `None` at `end`, or at the end of a text that needs none.
    fn next_char_before(&mut self, end: Option<char>) -> Result<Option<char>, BadTemplate> {
        let Some(c) = self.rest.chars().next() else {
            if let Some(end) = end {
                return Err(syntax_error(format!("a placeholder is not closed: expected {end:?}")));
            }
            return Ok(None);
        };
        self.rest = &self.rest[c.len_utf8()..];
        Ok(if Some(c) == end { None } else { Some(c) })
    }

    /// Parses an expression after its opening brace, up to and including the closing one.
    fn parse_expression(&mut self, depth: usize) -> Result<Piece, BadTemplate> {
        if let Some(rest) = self.rest.strip_prefix("table:") {
            self.rest = rest;
            let table = self.parse_pieces(depth + 1, Some(':'))?;
            let key = self.parse_pieces(depth + 1, Some('}'))?;
            return Ok(Piece::Table { table, key });
        }
        if let Some(rest) = self.rest.strip_prefix("search:") {
            return self.parse_search(rest, depth);
        }

        let Some((word, rest)) = self.rest.split_once('}') else {
            return Err(syntax_error("a placeholder is not closed: expected '}'"));
        };
        self.rest = rest;
        self.parse_word(word)
    }

    /// Parses an expression that cannot contain others, such as `domain`, `1` or `var:NAME`.
    fn parse_word(&self, word: &str) -> Result<Piece, BadTemplate> {
        if self.scope == Scope::Rewrite
            && let [digit @ b'0'..=b'9'] = word.as_bytes()
        {
            return Ok(Piece::Wildcard(usize::from(digit - b'0')));
        }
        match word.split_once(':') {
            Some(("var", name)) if self.scope == Scope::Rule && is_name(name) => {
                Ok(Piece::Variable(name.into()))
            }
            Some(("setting", name)) if self.scope == Scope::Rule && is_name(name) => {
                Ok(Piece::Setting(name.into()))
            }
            Some(("param", name)) if self.scope == Scope::Rule && is_name(name) => {
                Ok(Piece::Parameter(name.into()))
            }
            _ => self.find_placeholder(word).map(Piece::Placeholder),
        }
    }

    /// Parses `ORDER:TABLES:KEY}`.
    fn parse_search(&mut self, text: &'t str, depth: usize) -> Result<Piece, BadTemplate> {
        const EXPECTED: &str = "expected {search:ORDER:TABLES:KEY}, with placeholders only in KEY";

        let (order, rest) = text.split_once(':').ok_or_else(|| syntax_error(EXPECTED))?;
        let (names, rest) = rest.split_once(':').ok_or_else(|| syntax_error(EXPECTED))?;
        let Some(order) = Order::named(order) else {
            let known = Order::NAMES.map(|(name, _)| name).join(", ");
            return Err(syntax_error(format!(
                "unknown search order {order:?}; expected one of {known}"
            )));
        };
        let search = Search::new(order, names);
        if search.tables.is_empty() || names.contains(['{', '}']) {
            return Err(syntax_error(EXPECTED));
        }
        self.rest = rest;
        Ok(Piece::Search { search, key: self.parse_pieces(depth + 1, Some('}'))? })
    }

    /// Finds a placeholder without arguments, such as `domain`, among those that the scope allows.
    fn find_placeholder(&self, word: &str) -> Result<Placeholder, BadTemplate> {
        let known =
            PLACEHOLDERS.iter().filter(|(_, _, availability)| self.scope.allows(*availability));
        if let Some((_, placeholder, _)) = known.clone().find(|(name, ..)| *name == word) {
            return Ok(*placeholder);
        }
        let known = known.map(|(name, ..)| *name).chain(["table:NAME:KEY"]).collect();
        let what = format!("unknown placeholder {word:?}");
        Err(BadTemplate { what, unknown: Some((word.to_owned(), known)) })
    }
}

/// The names of all placeholders.
#[cfg(test)]
pub(crate) fn placeholders() -> impl Iterator<Item = &'static str> {
    PLACEHOLDERS.iter().map(|(name, ..)| *name)
}

/// Whether a text is a valid name of a variable or parameter.
pub(crate) fn is_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= NAME_BYTES_MAX
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-'))
}

fn syntax_error(what: impl Into<String>) -> BadTemplate {
    BadTemplate { what: what.into(), unknown: None }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    struct Fixed(Tables);

    impl Facts for Fixed {
        fn placeholder(&self, placeholder: Placeholder) -> Cow<'_, str> {
            format!("<{placeholder:?}>").into()
        }
        fn parameter(&self, name: &str) -> Option<&str> {
            (name == "here").then_some("yes")
        }
        fn tables(&self) -> &Tables {
            &self.0
        }
    }

    #[test]
    fn fields_tables_and_braces_are_filled_in() {
        let files = BTreeMap::from([("users/t".to_owned(), b"<localpart> v\n".to_vec())]);
        let facts = Fixed(Tables::from_files(&files).unwrap());
        let fill = |text| Template::parse(text, Scope::Rule).unwrap().fill(&facts);
        assert_eq!(fill("a {domain} b").as_deref(), Some("a <Domain> b"));
        assert_eq!(fill("{{x}} {param:here}").as_deref(), Some("{x} yes"));
        assert_eq!(fill("[{table:users/t:{local_part}}]").as_deref(), Some("[v]"));
        assert_eq!(fill("{table:users/t:{domain}}"), None);
        assert_eq!(fill("{param:absent}"), None);
        let reply = Template::parse("x {table:users/t:no} {reason}\n ", Scope::Rule).unwrap();
        assert_eq!(reply.fill_reply(&facts), "x  <Reason>");
    }

    #[test]
    fn errors_are_found() {
        for (text, what) in [
            ("{domian}", "unknown placeholder"),
            ("{domain", "not closed"),
            ("a } b", "is unmatched"),
            ("{table:x}", "is unmatched"),
            ("{table:x:y", "not closed"),
            ("{helo}", "unknown placeholder"),
        ] {
            let error = Template::parse(text, Scope::Router).unwrap_err();
            assert!(error.what.contains(what), "{text}: {error:?}");
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "[{}a:table]{0,40}") {
            let _ = Template::parse(&text, Scope::Rule);
        }
    }
}
