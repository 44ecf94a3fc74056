//! Compiles the text of `policy.kdl`.

pub(super) mod destinations;
pub(super) mod personalities;
pub(super) mod replace_table;

use kdl::{KdlDocument, KdlNode};

use crate::{
    acl::{
        cycles, filter,
        rule::{self, Acl},
    },
    language::{
        compiler::{Compiler, LISTS, NameSpan},
        dead_keys::TableUses,
        diagnostic::{Errors, PolicyError},
        escapes,
        list::{Kind, List},
        nesting::{BLOCKS_MAX, shallow},
        options::{self, OptionLists, Options},
        people_tables::RouterReferences,
        server::{self, Server},
        source::Setting,
        texts,
    },
    retry::rules::{self, RetryRules},
    rewrite::{self, Rewrites},
    route::{self, router::Routing},
    tables::{TableError, Tables},
};

/// The compiled contents of `policy.kdl`.
#[derive(Debug, Default)]
pub(super) struct Compiled {
    pub(super) options: Options,
    pub(super) option_lists: OptionLists,
    pub(super) lists: Vec<List>,
    pub(super) server: Server,
    pub(super) acls: Vec<Acl>,
    /// Whether the ACL `local` is the policy's own.
    pub(super) defines_local: bool,
    pub(super) routing: Routing,
    pub(super) rewrites: Rewrites,
    pub(super) retry: RetryRules,
    /// Faults that fail `policy check`, but do not prevent the policy from being used.
    pub(super) doubts: Vec<PolicyError>,
    /// Faults that `policy check` mentions without failing.
    pub(super) warnings: Vec<TableError>,
    pub(super) notes: Vec<TableError>,
    pub(super) table_uses: TableUses,
    pub(super) uses_dns_text: bool,
}

/// The ACL of addresses without a personality, if the policy does not define it. It relays only for
/// this host.
const BUILT_IN_LOCAL_ACL: &str = r#"
acl "local" {
    rcpt {
        require hosts="@[]" message="No SMTP service for unauthorized users"
        require verify="recipient"
        accept
    }
}
"#;

/// Compiles a policy. Returns all errors, in the order of the text.
pub(super) fn compile(
    file: &str,
    source: &str,
    tables: &Tables,
) -> Result<Compiled, Vec<PolicyError>> {
    let mut errors = Errors::new(file, source);
    let Some(document) = document(source, &mut errors) else { return Err(errors.into_found()) };
    let mut compiler = Compiler::new(errors, tables);
    let compiled = compile_statements(&document, &mut compiler);
    let has_errors = !compiler.errors.is_empty();
    let diagnostics = compiler.errors.into_found();
    if has_errors { Err(diagnostics) } else { Ok(Compiled { doubts: diagnostics, ..compiled }) }
}

/// Parses KDL. Returns `None` after an error.
pub(crate) fn document(source: &str, errors: &mut Errors) -> Option<KdlDocument> {
    let text = match shallow(source) {
        Ok(text) => text,
        Err(at) => {
            let what = format!("more than {BLOCKS_MAX} blocks are nested here");
            errors.help((at, 1).into(), what, "close the blocks before this one with }");
            return None;
        }
    };
    let errors_before = errors.len();
    escapes::check(source, errors);
    // The parser's own errors would only be consequences of these.
    if errors.len() > errors_before {
        return None;
    }
    let parsed = KdlDocument::parse_v2(&text);
    for diagnostic in parsed.as_ref().err().into_iter().flat_map(|error| &error.diagnostics) {
        let what = diagnostic.message.as_deref().unwrap_or("this is not valid KDL");
        match diagnostic.help.as_deref() {
            Some(help) => errors.help(diagnostic.span, what, help),
            None => errors.at(diagnostic.span, what),
        }
    }
    parsed.ok()
}

/// The statements that are compiled after the options, sorted by their kind.
#[derive(Default)]
struct Blocks<'a> {
    routers: Option<&'a KdlNode>,
    transports: Option<&'a KdlNode>,
    filters: Option<&'a KdlNode>,
    rewrites: Option<&'a KdlNode>,
    retry: Option<&'a KdlNode>,
    named_rewrites: Vec<&'a KdlNode>,
    destinations: Vec<&'a KdlNode>,
    server: Vec<&'a KdlNode>,
}

/// Registers the names of the ACLs, which may be used before their definitions. Returns whether
/// the policy defines `local`.
fn declare_acls(acls: &[&KdlNode], compiler: &mut Compiler<'_>) -> bool {
    for (index, node) in acls.iter().enumerate() {
        if let Some(name) = compiler.name(node)
            && compiler.acl_names.insert(name.to_owned(), index).is_some()
        {
            compiler.errors.at(node.span_of_name(), format!("acl {name:?} is defined twice"));
        }
    }
    let defines_local = compiler.acl_names.contains_key("local");
    if !defines_local {
        compiler.acl_names.insert("local".to_owned(), acls.len());
    }
    defines_local
}

/// Compiles the options and texts among `nodes`, and returns the other statements.
fn compile_options<'a>(
    nodes: Vec<&'a KdlNode>,
    options: &mut Options,
    option_lists: &mut OptionLists,
    compiler: &mut Compiler<'_>,
) -> Blocks<'a> {
    let mut blocks = Blocks::default();
    for node in nodes {
        match node.name().value() {
            "routers" => set_once(&mut blocks.routers, node, &mut compiler.errors),
            "transports" => set_once(&mut blocks.transports, node, &mut compiler.errors),
            "filters" => set_once(&mut blocks.filters, node, &mut compiler.errors),
            "rewrite" if !node.entries().is_empty() => blocks.named_rewrites.push(node),
            "rewrite" => set_once(&mut blocks.rewrites, node, &mut compiler.errors),
            "retry" => set_once(&mut blocks.retry, node, &mut compiler.errors),
            "destination" => blocks.destinations.push(node),
            name if server::STATEMENTS.contains(&name) => blocks.server.push(node),
            name if texts::STATEMENTS.contains(&name) => {
                options.texts.compile(node, &mut compiler.errors)
            }
            name if options::NAMES.contains(&name) => {
                options::compile(&Setting::node(node), options, option_lists, compiler);
            }
            name => report_unknown_statement(node, name, &mut compiler.errors),
        }
    }
    blocks
}

fn report_unknown_statement(node: &KdlNode, name: &str, errors: &mut Errors) {
    let known = options::NAMES.into_iter().chain(LISTS.map(|(word, _)| word));
    let known =
        known.chain(["acl", "destination", "filters", "retry", "rewrite", "routers", "transports"]);
    let known = known.chain(server::STATEMENTS).chain(texts::STATEMENTS);
    errors.unknown(node.name().span(), "statement", name, known);
}

/// The top-level statements. Lists and ACLs are set apart, because their names are needed first.
struct Statements<'a> {
    lists: Vec<(Kind, &'a KdlNode)>,
    acls: Vec<&'a KdlNode>,
    rest: Vec<&'a KdlNode>,
}

fn group_statements(document: &KdlDocument) -> Statements<'_> {
    let mut lists: Vec<(Kind, &KdlNode)> = Vec::new();
    let mut acls: Vec<&KdlNode> = Vec::new();
    let mut rest: Vec<&KdlNode> = Vec::new();
    for node in document.nodes() {
        let name = node.name().value();
        match LISTS.iter().find(|(word, _)| *word == name) {
            Some((_, kind)) => lists.push((*kind, node)),
            None if name == "acl" => acls.push(node),
            None => rest.push(node),
        }
    }
    Statements { lists, acls, rest }
}

/// Compiles all statements, each kind after those to which it can refer.
fn compile_statements(document: &KdlDocument, compiler: &mut Compiler<'_>) -> Compiled {
    let local = KdlDocument::parse_v2(BUILT_IN_LOCAL_ACL).unwrap_or_default();
    let Statements { lists, acls, rest } = group_statements(document);

    let defines_local = declare_acls(&acls, compiler);
    let lists = compiler.named_lists(&lists);
    let mut options = Options::default();
    let mut option_lists = OptionLists::default();
    let blocks = compile_options(rest, &mut options, &mut option_lists, compiler);
    compiler.text_names = options.texts.names();
    compiler.recipient_delimiter.clone_from(&options.recipient_delimiter);

    let server = Server::compile(&blocks.server, &lists, options.message_size_limit, compiler);
    compiler.filters = filter::compile(blocks.filters, compiler);
    let rewrites = noting_people_tables(&mut options, &lists, compiler, |compiler| {
        rewrite::compile(blocks.rewrites, &blocks.named_rewrites, compiler)
    });
    let mut acls: Vec<Acl> = acls.iter().map(|node| rule::compile_acl(node, compiler)).collect();
    let retry = rules::compile(blocks.retry, compiler);
    options.destinations = destinations::compile(&blocks.destinations, blocks.transports, compiler);
    let routing = noting_people_tables(&mut options, &lists, compiler, |compiler| {
        route::compile::compile(blocks.routers, blocks.transports, compiler)
    });

    if !defines_local {
        // Compile this last: from here on, positions refer to the built-in text.
        compiler.errors.enter_built_in(BUILT_IN_LOCAL_ACL);
        acls.extend(local.nodes().iter().map(|node| rule::compile_acl(node, compiler)));
    }
    cycles::refuse_cycles(&acls, &mut compiler.errors);

    Compiled {
        options,
        option_lists,
        lists,
        server,
        acls,
        defines_local,
        routing,
        rewrites,
        retry,
        doubts: Vec::new(),
        warnings: compiler.errors.take_warnings(),
        notes: compiler.errors.take_notes(),
        table_uses: std::mem::take(&mut compiler.table_uses),
        uses_dns_text: compiler.uses_dns_text,
    }
}

/// Compiles statements that decide where mail goes, and notes the tables that may list people.
fn noting_people_tables<T>(
    options: &mut Options,
    lists: &[List],
    compiler: &mut Compiler<'_>,
    compile: impl FnOnce(&mut Compiler<'_>) -> T,
) -> T {
    compiler.of_routers = Some(RouterReferences::default());
    let compiled = compile(compiler);
    let references = compiler.of_routers.take().unwrap_or_default();
    options.people_tables.add_references(references, lists);
    compiled
}

/// Stores a block that may appear only once, and reports a repetition.
fn set_once<'a>(slot: &mut Option<&'a KdlNode>, node: &'a KdlNode, errors: &mut Errors) {
    if slot.replace(node).is_some() {
        let what = format!("{:?} appears twice; merge the two", node.name().value());
        errors.at(node.name().span(), what);
    }
}
