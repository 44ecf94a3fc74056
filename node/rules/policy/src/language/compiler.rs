//! Compiles the lists, tables and templates that statements refer to. Names are resolved here, so
//! that nothing is looked up by name at run time.
//!
//! Faults are collected in [`Errors`], so a method that returns `None` has already reported why.
//!
//! There are three entry points for most callers. [`Compiler::named_lists`] compiles definitions
//! such as `domains "local" { … }`, [`Compiler::list_of`] compiles a list inside a condition or an
//! option, and [`Compiler::template`] compiles a text with placeholders. All of them note in
//! [`TableUses`] how each table is read, so that keys which can never match are reported later.

use std::{collections::HashMap, sync::Arc};

use ipnet::IpNet;
use kdl::{KdlDocument, KdlEntry, KdlNode};
use miette::SourceSpan;
use ppsw_mail::AddrSpec;

use super::{
    dead_items,
    dead_keys::TableUses,
    diagnostic::Errors,
    filter::Filter,
    item_syntax,
    list::{Item, Kind, List, Matcher, NamePattern},
    lookup::Use,
    people_tables::RouterReferences,
    source::{Setting, flag, text},
    template::{Key, Placeholder, Scope, Template},
    text_syntax,
};
use crate::tables::{Expression, Order, Search, Tables, line::net};

/// The state of a compilation.
pub(crate) struct Compiler<'t> {
    pub(crate) errors: Errors,
    pub(crate) tables: &'t Tables,
    /// The index of each ACL, by its name.
    pub(crate) acl_names: HashMap<String, usize>,
    /// The names of the `rewrite` blocks that have one.
    pub(crate) rewrite_names: Vec<String>,
    pub(crate) text_names: Vec<String>,
    pub(crate) recipient_delimiter: String,
    pub(crate) filters: Vec<Arc<Filter>>,
    pub(crate) table_uses: TableUses,
    /// Collects the tables and lists that routers and rewriting rules use, while they are compiled.
    pub(crate) of_routers: Option<RouterReferences>,
    /// Whether some template contains `{text}`, the TXT record of a DNS list.
    pub(crate) uses_dns_text: bool,
    /// Set while the items of `authenticated` are compiled.
    pub(crate) is_list_of_logins: bool,
    /// The index of each named list. Each kind of list has its own namespace.
    list_names: HashMap<(Kind, String), usize>,
}

/// Statements that define a list.
pub(crate) const LISTS: [(&str, Kind); 4] = [
    ("domains", Kind::Domains),
    ("hosts", Kind::Hosts),
    ("local-parts", Kind::LocalParts),
    ("addresses", Kind::Addresses),
];

impl<'t> Compiler<'t> {
    pub(crate) fn new(errors: Errors, tables: &'t Tables) -> Self {
        Self {
            errors,
            tables,
            acl_names: HashMap::new(),
            rewrite_names: Vec::new(),
            text_names: Vec::new(),
            recipient_delimiter: String::new(),
            filters: Vec::new(),
            table_uses: TableUses::default(),
            of_routers: None,
            uses_dns_text: false,
            is_list_of_logins: false,
            list_names: HashMap::new(),
        }
    }

    /// Compiles all named lists. Collects their names first, because a list may be used before its
    /// definition.
    pub(crate) fn named_lists(&mut self, nodes: &[(Kind, &KdlNode)]) -> Vec<List> {
        for (index, (kind, node)) in nodes.iter().enumerate() {
            if let Some(name) = self.name(node)
                && self.list_names.insert((*kind, name.to_owned()), index).is_some()
            {
                self.errors.at(node.span_of_name(), format!("list {name:?} is defined twice"));
            }
        }
        let lists: Vec<List> =
            nodes.iter().map(|(kind, node)| self.named_list(*kind, node)).collect();
        self.refuse_list_cycles(nodes, &lists);
        lists
    }

    /// Returns the name that a statement defines.
    pub(crate) fn name<'a>(&mut self, node: &'a KdlNode) -> Option<&'a str> {
        let first = node.entries().iter().find(|entry| entry.name().is_none());
        let name = first.and_then(|entry| entry.value().as_string());
        if name.is_none() {
            let what = format!("{:?} needs a name in quotes", node.name().value());
            self.errors.at(node.name().span(), what);
        }
        name
    }

    /// Compiles a statement that defines a list: first its values, then the items in its block.
    fn named_list(&mut self, kind: Kind, node: &KdlNode) -> List {
        let setting = Setting::node(node);
        for (name, entry) in &setting.options {
            self.errors.unknown(entry.span(), "option", name, []);
        }
        let mut items = Vec::new();
        // The first value is the name of the list.
        for entry in setting.values.iter().skip(1) {
            self.words(kind, entry, &mut items);
        }
        for child in setting.children.into_iter().flat_map(KdlDocument::nodes) {
            self.add_block_items(kind, &Setting::node(child), &mut items);
        }
        self.finish_list(kind, items, node.span_of_name())
    }

    /// Compiles one statement in the block of a list.
    fn add_block_items(&mut self, kind: Kind, child: &Setting<'_>, items: &mut Vec<Item>) {
        match child.name {
            "table" => items.extend(self.table_item(kind, child)),
            "list" => {
                child.only(&[], &mut self.errors);
                for entry in &child.values {
                    items.extend(self.list_reference(kind, entry));
                }
            }
            "item" => {
                child.only(&[], &mut self.errors);
                for entry in &child.values {
                    self.words(kind, entry, items);
                }
            }
            // `helpdesk "*.example.edu"` does not match every such domain, but only those that the
            // help desk has created.
            "helpdesk" if kind == Kind::Domains => {
                child.only(&[], &mut self.errors);
                let patterns = child.text("patterns like \"*.example.edu\"", &mut self.errors);
                items.extend(patterns.unwrap_or_default().split_whitespace().map(|pattern| {
                    let text = format!("helpdesk {pattern}");
                    Item::new(&text, Matcher::Created(NamePattern::new(pattern)))
                }));
            }
            other => {
                let known = ["table", "list", "item"];
                self.errors.unknown(child.span, "kind of list item", other, known);
            }
        }
    }

    /// Compiles one name of `list "NAME"` in the block of a list.
    fn list_reference(&mut self, kind: Kind, entry: &KdlEntry) -> Option<Item> {
        let word = text(entry, "a list's name", &mut self.errors)?;
        let (negated, name) = negation(word);
        let matcher = self.resolve_list_name(kind, name, entry.span())?;
        let item_text = format!("{}+{name}", if negated { "!" } else { "" });
        Some(Item::new(&item_text, matcher))
    }

    /// Makes a list, and reports its items that can have no effect.
    fn finish_list(&mut self, kind: Kind, items: Vec<Item>, span: SourceSpan) -> List {
        dead_items::shadowed(kind, &items).for_each(|what| self.errors.doubt(span, what));
        List { items }
    }

    /// Compiles `table "NAME"` in the block of a list.
    fn table_item(&mut self, kind: Kind, child: &Setting<'_>) -> Option<Item> {
        child.only(&["partial", "search"], &mut self.errors);
        let name = child.text("a table's name", &mut self.errors)?;
        let partial = child.option("partial").is_some_and(|entry| flag(entry, &mut self.errors));
        let (negated, name) = negation(name);
        let span = child.values.first().map_or(child.span, |entry| entry.span());
        let item_text = format!("{}table {name}", if negated { "!" } else { "" });

        // There are two kinds of table items. A search tries the forms of the subject in one of
        // Postfix's orders, and is also used for a table of patterns. A plain item looks the
        // subject up in a map, where `partial` lets keys such as `*.example.org` act as wildcards.
        if child.option("search").is_some() || self.tables.is_patterns(name) {
            if partial {
                self.errors.at(child.span, "partial is only for a map without search=; remove it");
            }
            let order = self.item_search_order(kind, child)?;
            let search = self.search_of_existing_tables(order, name, span)?;
            for table in &search.tables {
                self.table_uses.add_list(table, kind, Use::Search(order));
            }
            return Some(Item::new(&item_text, Matcher::Search(search)));
        }

        self.use_table(Use::List { kind, partial }, name, span)?;
        self.table_uses.add_list(name, kind, Use::List { kind, partial });
        // A table with `lines` is a list table. It has no keys, so this item would find nothing.
        if self.tables.lines(name).is_some() {
            self.errors.warn(span, text_syntax::list_table(name));
        }
        if kind == Kind::Hosts && !self.tables.is_nets(name) {
            let what = format!("table {name:?} has keys that are neither addresses nor networks");
            self.errors.help(child.span, what, "to match host names too, add search=\"host\"");
        }
        Some(Item::new(&item_text, Matcher::Table { name: name.into(), partial }))
    }

    /// Returns the order in the option `search` of a table item, if it suits the kind of list.
    fn item_search_order(&mut self, kind: Kind, child: &Setting<'_>) -> Option<Order> {
        let order = match child.option("search") {
            Some(entry) => {
                let order = text(entry, "a search order", &mut self.errors)?;
                self.order(order, entry.span())?
            }
            None => Order::Exact,
        };
        if kind == Kind::Domains
            && matches!(order, Order::Address | Order::Access(_) | Order::Transport(_))
        {
            self.errors.at(child.span, "this order is for addresses; write search=\"domain\"");
            return None;
        }
        Some(order)
    }

    /// Returns the search order with this name.
    pub(crate) fn order(&mut self, name: &str, span: SourceSpan) -> Option<Order> {
        let order = Order::named(name);
        if order.is_none() {
            self.errors.unknown(span, "search order", name, Order::NAMES.map(|(name, _)| name));
        }
        order
    }

    /// Compiles a search of the tables with these names, which must exist.
    pub(crate) fn search(&mut self, order: Order, names: &str, span: SourceSpan) -> Option<Search> {
        let search = self.search_of_existing_tables(order, names, span)?;
        for table in &search.tables {
            self.table_uses.add_search(table, order);
        }
        Some(search)
    }

    /// Builds a search, and reports tables that are missing or cannot be searched.
    fn search_of_existing_tables(
        &mut self,
        order: Order,
        names: &str,
        span: SourceSpan,
    ) -> Option<Search> {
        let search = Search::new(order, names);
        if search.tables.is_empty() {
            self.errors.at(span, "expected the names of tables, separated by spaces");
            return None;
        }
        for name in &search.tables {
            self.use_table(Use::Search(order), name, span)?;
            if self.tables.lines(name).is_some() {
                self.errors
                    .at(span, format!("{name:?} is a list table; expected a map or patterns"));
            }
        }
        Some(search)
    }

    /// Compiles a search of tables that must all consist of patterns.
    pub(crate) fn patterns(&mut self, names: &str, span: SourceSpan) -> Option<Search> {
        let search = self.search(Order::Exact, names, span)?;
        for table in search.tables.iter().filter(|table| !self.tables.is_patterns(table)) {
            let what = format!("expected a table of patterns, but {table:?} has plain keys");
            self.errors.help(span, what, "move the file into the directory patterns/");
        }
        Some(search)
    }

    /// Notes the use of a table, which must exist.
    fn use_table(&mut self, usage: Use, name: &str, span: SourceSpan) -> Option<()> {
        self.note_use(name, usage);
        self.table(name, span)
    }

    fn note_use(&mut self, table: &str, usage: Use) {
        self.table_uses.add(table, usage);
        if let Some(references) = &mut self.of_routers
            && usage.finds_recipients()
        {
            references.tables.insert(table.into());
        }
    }

    /// Checks that a table exists. Otherwise, reports an error and returns `None`.
    pub(crate) fn table(&mut self, name: &str, span: SourceSpan) -> Option<()> {
        if self.tables.has(name) {
            return Some(());
        }
        let known: Vec<&str> = self.tables.names().collect();
        self.errors.unknown(span, "table", name, known);
        None
    }

    /// Compiles the values of a condition or option into a list.
    pub(crate) fn list_of(&mut self, kind: Kind, setting: &Setting<'_>) -> List {
        let mut items = Vec::new();
        if setting.values.is_empty() {
            self.errors.at(setting.span, format!("{:?} needs a list", setting.name));
        }
        for entry in &setting.values {
            self.words(kind, entry, &mut items);
        }
        self.finish_list(kind, items, setting.span)
    }

    /// Compiles items that are separated by blanks. An empty text is the empty item: `senders=""`
    /// matches the sender of a bounce.
    pub(crate) fn words(&mut self, kind: Kind, entry: &KdlEntry, items: &mut Vec<Item>) {
        let Some(list_text) = text(entry, "a list", &mut self.errors) else { return };
        if list_text.trim().is_empty() {
            items.push(Item::new("", Matcher::Glob(NamePattern::new(""))));
            if kind == Kind::Hosts {
                let what = "an empty item matches no client; for this machine, write \"@[]\"";
                self.errors.warn(entry.span(), what.to_owned());
            }
        }
        let mut words = list_text.split_whitespace().peekable();
        while let Some(word) = words.next() {
            let (_, without_negation) = negation(word);
            // A final `!` in an address list is valid: it negates the empty sender of a bounce.
            if without_negation.is_empty() && words.peek().is_none() && kind == Kind::Addresses {
                let note = "a final \"!\" excludes bounces, whereas 0.5.0 ignored it".to_owned();
                self.errors.note(entry.span(), note);
                items.push(Item::new(word, Matcher::Glob(NamePattern::new(""))));
                return;
            }
            if without_negation.is_empty() {
                self.errors.warn(entry.span(), item_syntax::lone_negation(words.peek().copied()));
            }
            let matcher = match without_negation.strip_prefix('+') {
                Some(name) => self.resolve_list_name(kind, name, entry.span()),
                None => self.literal_matcher(kind, without_negation, entry),
            };
            items.extend(matcher.map(|matcher| Item::new(word, matcher)));
        }
    }

    /// Returns an item that refers to a named list.
    pub(crate) fn named(&mut self, kind: Kind, name: &str, span: SourceSpan) -> Option<Item> {
        let matcher = self.resolve_list_name(kind, name, span)?;
        Some(Item::new(&format!("+{name}"), matcher))
    }

    /// Resolves the name of a list, or reports that there is no such list.
    fn resolve_list_name(&mut self, kind: Kind, name: &str, span: SourceSpan) -> Option<Matcher> {
        if let Some(index) = self.list_names.get(&(kind, name.to_owned())) {
            if let Some(references) = &mut self.of_routers {
                references.add_list(kind, *index);
            }
            return Some(Matcher::Named(*index));
        }
        let known: Vec<&str> = self
            .list_names
            .keys()
            .filter(|(list_kind, _)| *list_kind == kind)
            .map(|(_, name)| name.as_str())
            .collect();
        let word =
            LISTS.iter().find(|(_, list_kind)| *list_kind == kind).map_or("list", |(word, _)| word);
        self.errors.unknown(span, &format!("list of {word}"), name, known);
        None
    }

    /// Compiles an item that is written out: an expression, a template, a network or a pattern.
    fn literal_matcher(&mut self, kind: Kind, word: &str, entry: &KdlEntry) -> Option<Matcher> {
        // Expressions come first, because their braces, as in `^a{2}`, are no placeholders. An
        // invalid expression has been reported as a doubt, and falls through to the other forms.
        if word.starts_with('^')
            && let Some(expression) = self.item_expression(kind, word, entry.span())
        {
            return Some(Matcher::Expression(expression));
        }

        if word.contains('{') {
            if kind == Kind::Hosts {
                let what = format!("{word:?} never matches: a host list cannot have a placeholder");
                self.errors.doubt(entry.span(), what);
            }
            let template = self.template(entry.span(), word, Scope::Rule)?;
            let fault = text_syntax::literal_star(&template);
            self.warn(entry.span(), word, fault);
            return Some(Matcher::Placeholder(template));
        }

        // Unlike a local part, a login may have a domain, as in `anna@example.org` and `DOMAIN\anna`.
        if self.is_list_of_logins && item_syntax::is_valid(kind, &word.replace('\\', "@")) {
            return Some(Matcher::Glob(NamePattern::new(word)));
        }

        self.check_plain_item(kind, word, entry);
        Some(self.plain_matcher(kind, word, entry))
    }

    /// Compiles a regular expression. An invalid one is only a doubt, because stored policies may
    /// contain such an item, and must still load.
    fn item_expression(&mut self, kind: Kind, word: &str, span: SourceSpan) -> Option<Expression> {
        let expression = match Expression::new(word) {
            Ok(expression) => expression,
            Err(error) => {
                self.errors.doubt(span, format!("{word:?} never matches: {error}"));
                return None;
            }
        };
        let fault = item_syntax::expression_fault(kind, &expression);
        let fault = fault.map(str::to_owned).or_else(|| item_syntax::loose_dot(&expression));
        self.warn(span, word, fault);
        Some(expression)
    }

    /// Reports a network or pattern that does not match what its author probably meant.
    fn check_plain_item(&mut self, kind: Kind, word: &str, entry: &KdlEntry) {
        let has_special_syntax = word == "@[]" || word.starts_with('^') || net(word).is_some();
        if !has_special_syntax && let Some(what) = dead_items::fault(kind, word) {
            self.errors.doubt(entry.span(), what);
        } else if !word.is_empty()
            && let Some(what) = item_syntax::fault(kind, word)
        {
            self.errors.warn(entry.span(), what);
        }
    }

    /// Compiles an item that is `@[]`, a network, or a name or address with wildcards.
    fn plain_matcher(&mut self, kind: Kind, word: &str, entry: &KdlEntry) -> Matcher {
        match kind {
            Kind::Domains | Kind::Hosts if word == "@[]" => Matcher::Own,
            Kind::Hosts => {
                if let Ok(net) = word.parse::<IpNet>() {
                    return Matcher::Net(net);
                }
                if let Ok(address) = word.parse::<std::net::IpAddr>() {
                    return Matcher::Net(IpNet::from(address));
                }
                if word.contains('/') {
                    self.errors.at(entry.span(), format!("{word:?} is not a network"));
                }
                Matcher::Glob(NamePattern::new(word))
            }
            Kind::Addresses => match AddrSpec::new(word).parts() {
                Some((local, domain)) => {
                    Matcher::Address(NamePattern::new(local), NamePattern::new(domain))
                }
                // An item without `@` is a domain, so `example.org` means `*@example.org`. A lone
                // star is compared with the whole address instead, and thus matches the null sender
                // too.
                None if word == "*" => Matcher::Glob(NamePattern::new("*")),
                None => Matcher::Address(NamePattern::new("*"), NamePattern::new(word)),
            },
            Kind::Domains | Kind::LocalParts => Matcher::Glob(NamePattern::new(word)),
        }
    }

    /// Compiles a template. Tables with fixed names must exist.
    pub(crate) fn template(
        &mut self,
        span: SourceSpan,
        source: &str,
        scope: Scope,
    ) -> Option<Template> {
        match Template::parse(source, scope) {
            Ok(template) => {
                for name in template.table_names() {
                    self.table(name, span)?;
                }
                self.note_uses_in_template(&template);
                self.warn(span, source, text_syntax::fault(&template, scope, self.tables));
                self.uses_dns_text |= template.uses(Placeholder::DnsText);
                Some(template)
            }
            Err(error) => {
                match &error.unknown {
                    Some((word, known)) => {
                        self.errors.unknown(span, "placeholder", word, known.iter().copied());
                    }
                    None => self.errors.at(span, error.what),
                }
                None
            }
        }
    }

    fn note_uses_in_template(&mut self, template: &Template) {
        for (name, key) in template.table_uses() {
            let usage = match key {
                Key::Placeholder(placeholder) => Use::Key(placeholder),
                Key::Search(order) => Use::Search(order),
                Key::Other => Use::Unknown,
            };
            self.note_use(name, usage);
        }
        self.table_uses.add_lookups(template);
    }

    /// Adds a warning about a text, if it has a fault.
    pub(crate) fn warn(&mut self, span: SourceSpan, text: &str, fault: Option<String>) {
        if let Some(fault) = fault {
            self.errors.warn(span, format!("{text:?}: {fault}"));
        }
    }

    /// Reports each list that includes itself, directly or through other lists.
    fn refuse_list_cycles(&mut self, nodes: &[(Kind, &KdlNode)], lists: &[List]) {
        for (start, (_, node)) in nodes.iter().enumerate() {
            let mut seen = vec![false; lists.len()];
            let mut waiting: Vec<usize> = lists[start].named().collect();
            while let Some(index) = waiting.pop() {
                if index == start {
                    self.errors.at(node.span_of_name(), "this list names itself");
                    break;
                }
                if !seen[index] {
                    seen[index] = true;
                    waiting.extend(lists[index].named());
                }
            }
        }
    }
}

/// Returns whether an item is negated, and its text without the `!`.
pub(crate) fn negation(word: &str) -> (bool, &str) {
    word.strip_prefix('!').map_or((false, word), |word| (true, word.trim_start()))
}

/// Finds the position of the name that a statement defines.
pub(crate) trait NameSpan {
    fn span_of_name(&self) -> SourceSpan;
}

impl NameSpan for KdlNode {
    fn span_of_name(&self) -> SourceSpan {
        let first = self.entries().iter().find(|entry| entry.name().is_none());
        first.map_or_else(|| self.name().span(), KdlEntry::span)
    }
}
