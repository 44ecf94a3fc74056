//! An address on its way through the routers.
//!
//! A redirection replaces an [`Address`] by its children, and becomes their [`Ancestor`]. Each
//! router sees the address through a [`View`], which also fills the placeholders of its templates.
//!
//! An *affix* is a prefix or suffix of the local part, such as `+tag`, which a router removes
//! before its lookups.

use std::{borrow::Cow, sync::Arc};

use compact_str::CompactString;
use ppsw_mail::{
    AddrSpec, canonical, canonical_address,
    local_part::{unquoted, without_needless_quotes},
};

use super::{
    notes::{Keys, Notes},
    router::{Affix, Prefix, Router, Suffix},
    target::MessageContext,
};
use crate::{
    language::{
        definitions::Definitions,
        filled::{Filled, Origin, Role},
        guard::Lineage,
        listing::{Listing, ROUTE_MARKS},
        template::{Facts, Placeholder},
    },
    tables::{Tables, local_part::split_suffix},
};

/// An address with its history, which determines the routers that it skips.
#[derive(Clone, Debug)]
pub(crate) struct Address {
    /// Local part as given.
    pub(crate) local: CompactString,
    /// Domain in its canonical form, which every host understands.
    pub(super) domain: CompactString,
    /// Local part in lower case, without unnecessary quotes.
    pub(super) folded: CompactString,
    /// The address that was redirected to this one.
    pub(super) from: Option<Arc<Ancestor>>,
    /// The envelope sender that an earlier router has set with `errors-to`.
    pub(super) errors_to: Option<Arc<str>>,
    /// Indexes of routers that are not asked again about this address.
    pub(super) skip: Vec<usize>,
    /// Index of the trace step of the address that this one was made from.
    pub(super) step: Option<usize>,
    /// Index of the router whose blind copy has led to this address.
    pub(super) blind: Option<usize>,
    /// Whether the local part contains a source route that the rules for recipients have not seen.
    ///
    /// Many servers read `user%b@a` or `b!user@a` as a request to relay to `user@b`. Recipients are
    /// checked for this when they are accepted, but a redirection can build an address from other
    /// client input, such as `{sender_local_part}`. Routing refuses to send a stranger's mail to
    /// such an address by SMTP.
    pub(super) has_unchecked_route: bool,
    /// The line of the router that has made that route, or 0 if the recipient came with it.
    pub(super) route_line: u32,
    /// It is kept up to date only for mail that the relay guard examines.
    pub(super) lineage: Lineage,
}

/// An address that a router has replaced by others.
#[derive(Debug)]
pub(super) struct Ancestor {
    text: String,
    /// See [`Address::key`].
    key: String,
    /// Routers that took the address.
    routers: Vec<usize>,
    /// The length of the chain of ancestors, including this one.
    depth: usize,
    has_unchecked_route: bool,
    from: Option<Arc<Self>>,
}

impl Address {
    /// Parses the address of a recipient. A bare local part gets `default_domain`. Returns `None`
    /// if the address is invalid.
    pub(crate) fn new(text: &str, default_domain: &str) -> Option<Self> {
        let (local, domain) = AddrSpec::new(text).parts_or(default_domain);
        if local.is_empty()
            || domain.is_empty()
            || text.len() > crate::limits::ROUTE_ADDRESS_BYTES_MAX
        {
            return None;
        }
        Some(Self::from_parts(local, domain))
    }

    fn from_parts(local: &str, domain: &str) -> Self {
        let mut folded = CompactString::from(unquoted(local));
        folded.make_ascii_lowercase();
        Self {
            local: local.into(),
            domain: canonical(domain).into(),
            folded,
            from: None,
            errors_to: None,
            skip: Vec::new(),
            step: None,
            blind: None,
            has_unchecked_route: false,
            route_line: 0,
            lineage: Lineage::default(),
        }
    }

    /// Restores the history of an address that a `one-time` router made in an earlier delivery
    /// attempt. `ancestors` are the addresses that were expanded then, oldest first.
    pub(super) fn expanded(mut self, ancestors: &[&str], routers: &[Router]) -> Self {
        if ancestors.is_empty() {
            return self;
        }
        // The queue records which addresses were expanded, but not by which router. We assume that
        // every router for which it matters has taken them. Otherwise, a `one-time` router would
        // expand a list that contains itself again, and a router with `repeat-use=#false` could
        // handle the descendants of an address that it has handled already.
        let taken: Vec<usize> = (0..routers.len())
            .filter(|&index| routers[index].expands_once() || !routers[index].repeat_use)
            .collect();

        for text in ancestors {
            let depth = self.depth() + 1;
            let key = canonical_address(&AddrSpec::new(text).meaning()).to_ascii_lowercase();
            let from = self.from.take();
            let text = (*text).to_owned();
            let routers = taken.clone();
            let ancestor = Ancestor { text, key, routers, depth, has_unchecked_route: false, from };
            self.from = Some(Arc::new(ancestor));
        }
        self.skip = self.routers_to_skip(routers);
        self
    }

    pub(super) fn text(&self) -> String {
        [self.local.as_str(), "@", &self.domain].concat()
    }

    /// Returns a key that is equal for addresses that tables do not distinguish.
    pub(super) fn key(&self) -> String {
        let mut key = self.text();
        if let Cow::Owned(meaning) = AddrSpec::new(&key).meaning() {
            key = meaning;
        }
        key.make_ascii_lowercase();
        key
    }

    /// Describes this address as the ancestor of those that routers make from it.
    pub(super) fn ancestor(&self, routers: &[usize]) -> Arc<Ancestor> {
        Arc::new(Ancestor {
            text: self.text(),
            key: self.key(),
            routers: routers.to_vec(),
            depth: self.depth() + 1,
            has_unchecked_route: self.has_unchecked_route,
            from: self.from.clone(),
        })
    }

    /// Makes this address a descendant of `from`.
    pub(super) fn child_of(mut self, from: &Arc<Ancestor>, routers: &[Router]) -> Self {
        self.from = Some(Arc::clone(from));
        // A further redirection may copy the unchecked local part, so the mark is inherited for as
        // long as the new local part still has one of the characters that can form a route.
        self.has_unchecked_route |= from.has_unchecked_route && self.local.contains(ROUTE_MARKS);
        self.skip = self.routers_to_skip(routers);
        self
    }

    /// Copies the address without its history, optionally with another domain.
    pub(super) fn without_history(&self, domain: Option<&str>) -> Self {
        let copy = Self::from_parts(&self.local, domain.unwrap_or(&self.domain));
        Self { lineage: self.lineage.clone(), ..copy }
    }

    /// Whether a client's text may be part of this address.
    pub(super) fn has_client_text(&self) -> bool {
        !self.lineage.is_written(&self.folded)
    }

    /// Number of redirections that led to this address.
    pub(super) fn depth(&self) -> usize {
        self.from.as_ref().map_or(0, |from| from.depth)
    }

    /// Whether `other` is equal to one of the ancestors.
    pub(super) fn has_ancestor(&self, other: &Self) -> bool {
        let key = other.key();
        self.ancestors().any(|ancestor| ancestor.key == key)
    }

    /// Whether an address with another local part has led to this one.
    pub(super) fn has_changed_local_part(&self) -> bool {
        self.ancestors().any(|ancestor| {
            !unquoted(AddrSpec::new(&ancestor.text).local()).eq_ignore_ascii_case(&self.folded)
        })
    }

    /// The addresses between the recipient and this one, recipient first. Empty if no router
    /// changed the address.
    pub(super) fn parents(&self) -> Vec<String> {
        if self.from.is_none() {
            return Vec::new();
        }
        let mut child_text = self.text();
        let mut parents = Vec::new();
        for ancestor in self.ancestors() {
            // An alias that lists itself appears twice in a row, but is reported only once.
            if ancestor.text != child_text {
                parents.push(ancestor.text.clone());
            }
            child_text.clone_from(&ancestor.text);
        }
        parents.reverse();
        parents
    }

    /// The last address of [`Self::parents`].
    pub(super) fn parent(&self) -> Option<&str> {
        let text = self.text();
        let mut texts = self.ancestors().map(|ancestor| ancestor.text.as_str());
        texts.find(|ancestor| *ancestor != text)
    }

    /// The ancestors, most recent first.
    fn ancestors(&self) -> impl Iterator<Item = &Ancestor> {
        std::iter::successors(self.from.as_deref(), |ancestor| ancestor.from.as_deref())
    }

    /// The routers that must not be asked again: those that took an equal ancestor, and those with
    /// `repeat-use=#false` that took any ancestor.
    ///
    /// This is how loops of aliases end. If `anna` is redirected to `anna` and `anna@home.example`,
    /// the new `anna` skips the router for aliases, and goes on to the one for her mailbox.
    fn routers_to_skip(&self, routers: &[Router]) -> Vec<usize> {
        let key = self.key();
        let mut skipped = Vec::new();
        for ancestor in self.ancestors() {
            let taken = ancestor.routers.iter().copied();
            skipped.extend(taken.filter(|index| {
                ancestor.key == key || routers.get(*index).is_some_and(|router| !router.repeat_use)
            }));
        }
        skipped.sort_unstable();
        skipped.dedup();
        skipped
    }
}

/// Returns the text of a recipient, marked as client input so that it cannot act as syntax.
pub(super) fn as_value(address: &Address) -> Filled {
    Filled::of_address(&address.text(), Origin::of_recipient(Role::At))
}

/// An address as a router sees it, without the affixes that this router removes.
pub(crate) struct View<'a> {
    pub(super) definitions: &'a Definitions,
    pub(super) context: &'a MessageContext<'a>,
    pub(super) address: &'a Address,
    /// Local part in lower case, without quotes and affixes.
    pub(crate) local: &'a str,
    pub(crate) prefix: &'a str,
    pub(crate) suffix: &'a str,
    /// Whether the prefix matched without a wildcard, so that it counts as text of the policy and
    /// not as client input.
    pub(super) is_prefix_written: bool,
    /// Whether the suffix matched exactly, so that it counts as text of the policy.
    pub(super) is_suffix_written: bool,
    /// The number of bytes at the start of `suffix` that the policy spells out.
    pub(super) delimiter_bytes: usize,
    /// Records lookups for a route trace, if one was requested.
    pub(super) notes: Option<&'a Notes>,
    /// Records whether a table or list has the address, if that was requested.
    pub(super) listing: Option<&'a Listing>,
    /// Records the entries that name the address, if that was requested.
    pub(super) keys: Option<&'a Keys>,
}

impl<'a> View<'a> {
    /// Creates a view that keeps all affixes.
    pub(crate) fn whole(
        definitions: &'a Definitions,
        context: &'a MessageContext<'a>,
        address: &'a Address,
        notes: Option<&'a Notes>,
    ) -> Self {
        let local = address.folded.as_str();
        View {
            definitions,
            context,
            address,
            local,
            prefix: "",
            suffix: "",
            is_prefix_written: false,
            is_suffix_written: false,
            delimiter_bytes: 0,
            notes,
            listing: None,
            keys: None,
        }
    }

    /// Returns a view that records its table lookups in `keys`.
    pub(crate) const fn recording(self, keys: &'a Keys) -> Self {
        Self { keys: Some(keys), ..self }
    }

    /// Removes the affixes that the router defines. Returns `None` if a required one is missing.
    pub(crate) fn without(mut self, affix: Option<&Affix>) -> Option<Self> {
        let Some(affix) = affix else { return Some(self) };
        let has_prefix = self.remove_prefix(&affix.prefixes);
        if !has_prefix && !affix.prefixes.is_empty() && !affix.optional {
            return None;
        }
        let has_suffix = self.remove_suffix(&affix.suffixes);
        if !has_suffix && !affix.suffixes.is_empty() && !affix.optional {
            return None;
        }
        Some(self)
    }

    /// Splits the first matching prefix off the local part, and returns whether there was one.
    fn remove_prefix(&mut self, prefixes: &[Prefix]) -> bool {
        for prefix in prefixes {
            if let Some(length) = prefix.length(self.local) {
                (self.prefix, self.local) = self.local.split_at(length);
                self.is_prefix_written = matches!(prefix, Prefix::Exact(_));
                return true;
            }
        }
        false
    }

    /// Splits the first matching suffix off the local part, and returns whether there was one.
    fn remove_suffix(&mut self, suffixes: &[Suffix]) -> bool {
        for suffix in suffixes {
            if let Some(start) = suffix.start(self.local) {
                (self.local, self.suffix) = self.local.split_at(start);
                self.is_suffix_written = matches!(suffix, Suffix::Exact(_));
                self.delimiter_bytes = suffix.delimiter_bytes(self.suffix);
                return true;
            }
        }
        false
    }
}

impl Prefix {
    /// Returns the length of the prefix in a local part. The rest must not be empty.
    fn length(&self, local: &str) -> Option<usize> {
        // `UpTo` is a prefix with a wildcard, which takes as much as it can: `*-` removes `a-b-`
        // from `a-b-c`.
        let length = match self {
            Self::Exact(start) => local.strip_prefix(start.as_str()).map(|_| start.len()),
            Self::UpTo(end) => local.rfind(end.as_str()).map(|at| at + end.len()),
        };
        length.filter(|length| *length < local.len())
    }
}

impl Suffix {
    /// Returns the position of the suffix in a local part. The rest must not be empty.
    fn start(&self, local: &str) -> Option<usize> {
        let start = match self {
            Self::Exact(end) => local.strip_suffix(end.as_str()).map(str::len),
            Self::From(start) => local.find(start.as_str()),
            Self::Delimited(delimiters) => {
                split_suffix(local, delimiters).map(|(base, _)| base.len())
            }
        };
        start.filter(|start| *start > 0)
    }

    /// Returns the length of the fixed text with which a suffix that has matched begins.
    fn delimiter_bytes(&self, suffix: &str) -> usize {
        match self {
            Self::Exact(text) | Self::From(text) => text.len(),
            Self::Delimited(_) => suffix.chars().next().map_or(0, char::len_utf8),
        }
    }
}

impl Facts for View<'_> {
    fn placeholder(&self, field: Placeholder) -> Cow<'_, str> {
        match field {
            Placeholder::Domain => Cow::Borrowed(&self.address.domain),
            Placeholder::LocalPart => Cow::Borrowed(self.local),
            Placeholder::Prefix => Cow::Borrowed(self.prefix),
            Placeholder::Suffix => Cow::Borrowed(self.suffix),
            // Needless quotes are removed, so that a client cannot use them to evade a table entry.
            Placeholder::Address => Cow::Owned(
                AddrSpec::new(&self.address.text()).without_needless_quotes().into_owned(),
            ),
            Placeholder::QualifyDomain => (&*self.definitions.options.qualify_domain).into(),
            Placeholder::Sender => AddrSpec::new(self.context.sender).without_needless_quotes(),
            Placeholder::SenderDomain => AddrSpec::new(self.context.sender).canonical_domain(),
            Placeholder::SenderLocalPart => {
                without_needless_quotes(AddrSpec::new(self.context.sender).local())
            }
            // Templates of routers cannot contain the fields of rules.
            _ => Cow::Borrowed(""),
        }
    }

    /// Appends the value of a placeholder, marked with its origin.
    ///
    /// Text with an origin is client input, in which a comma or a quote cannot act as syntax. The
    /// origin `None` marks text that the administrator has written. An affix that has matched
    /// exactly, such as `-request`, counts as written, because the policy spells it out.
    fn fill_slot(&self, field: Placeholder, out: &mut Filled) {
        let is_affix = matches!(field, Placeholder::Prefix | Placeholder::Suffix);
        // The policy allows an optional affix to be absent, so the text around it stands alone.
        if is_affix && self.placeholder(field).is_empty() {
            return;
        }
        let is_of_local_part = is_affix || field == Placeholder::LocalPart;
        if is_of_local_part && self.address.local.starts_with('"') {
            // This empty piece marks the local part as quoted, so that an address that is made from
            // it is quoted too, if the standard requires that.
            out.push("", Some(Origin::of_recipient(Role::Quoting)));
        }
        match field {
            // Routers have removed its quotes already.
            Placeholder::LocalPart => out.push(self.local, Some(Origin::of_recipient(Role::Local))),
            Placeholder::Prefix if self.is_prefix_written => out.push(self.prefix, None),
            Placeholder::Suffix if self.is_suffix_written => out.push(self.suffix, None),
            // A program may be given this hyphen. The delimiter remains a value, and is no syntax.
            Placeholder::Suffix if self.suffix.starts_with('-') => {
                let (delimiter, rest) = self.suffix.split_at(self.delimiter_bytes);
                out.push(delimiter, Some(Origin::of_recipient(Role::Delimiter)));
                field.push_value(rest, out);
            }
            _ => field.push_value(&self.placeholder(field), out),
        }
    }

    fn parameter(&self, _: &str) -> Option<&str> {
        None
    }

    fn tables(&self) -> &Tables {
        &self.definitions.tables
    }

    fn found_entry(&self, key: &str) {
        if let Some(keys) = self.keys {
            // The table name is left empty, because the match may be an item of a policy list.
            keys.add("", key, &self.address.folded, &self.address.domain);
        }
        if let Some(listing) = self.listing {
            let has_affix = !(self.prefix.is_empty() && self.suffix.is_empty());
            listing.note(key, self.local, &self.address.domain, has_affix);
        }
    }

    fn looked_up(&self, table: &str, key: &str, found: Option<&str>) {
        if let Some(keys) = self.keys {
            keys.add_table(table);
            if found.is_some() && self.tables().get(table, key).is_some() {
                keys.add(table, key, &self.address.folded, &self.address.domain);
            }
        }
        if let Some(listing) = self.listing.filter(|_| found.is_some()) {
            listing.note_hit(table, key);
        }
        if let Some(notes) = self.notes {
            let found = found.map_or_else(|| "no entry".to_owned(), |value| format!("{value:?}"));
            notes.add(format!("{table}: {key}: {found}"));
        }
    }
}
