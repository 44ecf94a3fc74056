//! The statements that adapt the SMTP server to a connection: `personality` and
//! `smtp_hide_extensions`.
//!
//! Each statement has a [`Selector`] for the connections to which it applies. The first matching
//! `personality` wins, whereas the hidden extensions of all matching statements add up.
//!
//! In this example, `hosts` is the selector and `smart` is the ACL:
//!
//! ```text
//! personality "smart" hosts="192.0.2.0/24" name="relay.example.org"
//! ```

use std::net::{IpAddr, SocketAddr};

use kdl::KdlNode;
use ppsw_mail::{canonical, smtp::address::is_domain};

use super::{
    compiler::{Compiler, NameSpan},
    diagnostic::Errors,
    endpoints::{Endpoints, Service},
    extensions::{Extension, Extensions},
    list::{List, World},
    personality::{Personality, Qualify, Role},
    selector::{self, ELSEWHERE, Selector, words},
    source::{Setting, place, size},
};

/// The names of the statements.
pub(crate) const STATEMENTS: [&str; 2] = [PERSONALITY, "smtp_hide_extensions"];
const PERSONALITY: &str = "personality";

/// The settings of a personality besides its selector.
const SETTINGS: [&str; 6] = ["name", "role", "domain", "size-limit", "qualify", "reinjection"];

/// Maximum number of these statements. They are tried for each SMTP command.
const STATEMENTS_MAX: usize = 64;

const SMTP_PORT: u16 = 25;

/// A `personality` statement: the connections that it selects, and the personality that they get.
#[derive(Debug)]
pub(crate) struct Choice {
    pub(crate) selector: Selector,
    pub(crate) personality: Personality,
    pub(crate) line: u32,
}

impl Choice {
    /// Whether users are expected to log in here.
    ///
    /// They are if the role says so, or if the statement selects only submission services. An empty
    /// list of services selects all of them, including plain SMTP.
    pub(crate) fn is_for_users(&self) -> bool {
        let services = &self.selector.services;
        self.personality.role == Role::Submission
            || !services.is_empty() && !services.contains(&Service::Smtp)
    }
}

/// An `smtp_hide_extensions` statement.
#[derive(Debug)]
struct HiddenExtensions {
    selector: Selector,
    extensions: Vec<Extension>,
}

/// The compiled statements, in the order of the policy.
#[derive(Debug, Default)]
pub(crate) struct Server {
    pub(crate) choices: Vec<Choice>,
    hidden: Vec<HiddenExtensions>,
}

impl Server {
    /// Compiles the statements. `size_limit` is the default maximum size of messages.
    pub(crate) fn compile(
        nodes: &[&KdlNode],
        named_lists: &[List],
        size_limit: u64,
        compiler: &mut Compiler<'_>,
    ) -> Self {
        let mut server = Self::default();
        if let Some(node) = nodes.get(STATEMENTS_MAX) {
            let what = format!(
                "a policy has at most {STATEMENTS_MAX} statements {STATEMENTS:?}; merge some of them"
            );
            compiler.errors.at(node.name().span(), what);
        }
        for node in nodes.iter().take(STATEMENTS_MAX) {
            if node.name().value() == PERSONALITY {
                server.add_choice(node, named_lists, size_limit, compiler);
            } else {
                let (selector, _) = parse_settings(node, &[], named_lists, compiler);
                let extensions = parse_extensions(node, &mut compiler.errors);
                server.hidden.push(HiddenExtensions { selector, extensions });
            }
        }
        server
    }

    /// Returns the personality of the first statement that matches.
    pub(super) fn choose(&self, endpoints: Endpoints, world: &World<'_>) -> Option<&Personality> {
        let choice = self.choices.iter().find(|choice| choice.selector.matches(endpoints, world));
        choice.map(|choice| &choice.personality)
    }

    /// Returns the extensions that a client must not see.
    pub(super) fn hidden_from(&self, endpoints: Endpoints, world: &World<'_>) -> Extensions {
        let matching =
            self.hidden.iter().filter(|hidden| hidden.selector.matches(endpoints, world));
        matching.flat_map(|hidden| hidden.extensions.iter().copied()).collect()
    }

    /// Whether a statement gives a personality to some clients of a listener.
    ///
    /// An address or port that is `None` can be any. Statements with the ACL `local` do not count,
    /// because that is the ACL which connections without a personality get anyway.
    pub(crate) fn serves(
        &self,
        server: Option<IpAddr>,
        port: Option<u16>,
        service: Service,
    ) -> bool {
        let mut public = self.choices.iter().filter(|choice| !choice.personality.is_local());
        public.any(|choice| choice.selector.matches_listener(server, port, service))
    }

    /// Returns addresses and ports at which clients may get an ACL. The last is [`ELSEWHERE`],
    /// which stands for all those that no statement names.
    pub(crate) fn entrances(&self, acl: &str) -> Vec<SocketAddr> {
        let with_acl = self.choices.iter().filter(|choice| choice.personality.acl == acl);
        with_acl.flat_map(|choice| choice.selector.examples()).chain([ELSEWHERE]).collect()
    }

    /// Returns the server addresses that the statements name. Loopback addresses are left out,
    /// because they lead to a different machine on each node.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let all = self.choices.iter().flat_map(|choice| &choice.selector.servers);
        all.copied().filter(|address| !address.is_loopback())
    }

    /// Whether a statement says that the cluster receives mail at this address and port.
    ///
    /// Routing asks this to avoid sending mail to the cluster itself. A statement without ports
    /// counts only for port 25, so that a route can still lead to another program on the same
    /// machine, such as a message store.
    pub(crate) fn receives_at(&self, address: IpAddr, port: u16) -> bool {
        let address = address.to_canonical();
        self.choices.iter().any(|Choice { selector, .. }| {
            !address.is_loopback()
                && selector.servers.contains(&address)
                && (selector.ports.contains(&port)
                    || selector.ports.is_empty() && port == SMTP_PORT)
        })
    }

    /// Whether a next hop has the host name of one of our personalities. Only MX hosts and port 25
    /// count, because a route may lead to another port on purpose, such as that of a message store.
    pub(crate) fn is_named(&self, host: &str, port: u16, is_mx: bool) -> bool {
        let mut public = self.choices.iter().filter(|choice| !choice.personality.is_local());
        (is_mx || port == SMTP_PORT) && public.any(|it| it.personality.name == canonical(host))
    }

    /// Compiles a `personality` statement, and adds it unless its settings have errors.
    fn add_choice(
        &mut self,
        node: &KdlNode,
        named_lists: &[List],
        size_limit: u64,
        compiler: &mut Compiler<'_>,
    ) {
        let errors_before = compiler.errors.len();
        let Some(acl) = compiler.name(node) else { return };
        if !compiler.acl_names.contains_key(acl) {
            let known = compiler.acl_names.keys().map(String::as_str);
            compiler.errors.unknown(node.span_of_name(), "acl", acl, known);
        }
        let (selector, settings) = parse_settings(node, &SETTINGS, named_lists, compiler);
        let errors = &mut compiler.errors;
        check_acl_and_name(node, &settings, errors);

        let personality = parse_personality(acl, &selector, &settings, size_limit, errors);
        // Reinjection is how a content filter hands mail back. That mail is not filtered again, so
        // any other client that got this personality could bypass the filter.
        if personality.is_reinjection && (selector.hosts.is_none() || personality.is_local()) {
            let what = "reinjection needs `hosts`, and another ACL than \"local\"";
            let help =
                "its mail is not filtered, so admit only the filter, as in hosts=\"127.0.0.1\"";
            errors.help(node.span_of_name(), what, help);
        }

        // A selector with errors matches too much, and would hide the statements after it.
        if errors.len() > errors_before {
            return;
        }
        self.check_reachable(node, &selector, named_lists, errors);
        self.choices.push(Choice { selector, personality, line: place(node, errors).line });
    }

    /// Reports a new `personality` statement if an earlier one takes all its clients.
    fn check_reachable(
        &self,
        node: &KdlNode,
        selector: &Selector,
        named_lists: &[List],
        errors: &mut Errors,
    ) {
        if let Some(earlier) =
            self.choices.iter().find(|it| it.selector.covers(selector, named_lists))
        {
            let what = format!(
                "this personality is never chosen, because the one in line {} takes all its clients",
                earlier.line
            );
            errors.help(node.span_of_name(), what, "put the more specific one first");
        }
    }
}

/// Reports a `personality` statement that has several ACLs, or no host name.
fn check_acl_and_name(node: &KdlNode, settings: &[Setting<'_>], errors: &mut Errors) {
    if let Some(extra) = Setting::node(node).values.get(1) {
        errors.at(extra.span(), "a personality has one ACL; write other settings as name=value");
    }
    if find_setting(settings, "name").is_none() {
        let help = "add the host name for the greeting, as in name=\"mail.example.org\"";
        errors.help(node.span_of_name(), "a personality needs a name", help);
    }
}

/// Builds a personality from the settings of its statement, with defaults for the missing ones.
fn parse_personality(
    acl: &str,
    selector: &Selector,
    settings: &[Setting<'_>],
    default_size_limit: u64,
    errors: &mut Errors,
) -> Personality {
    let role = find_setting(settings, "role").and_then(|setting| parse_role(setting, errors));
    let role = role.unwrap_or_else(|| Role::of_acl(acl));
    let is_for_own_hosts = role == Role::Smarthost && selector.hosts.is_some();
    Personality {
        name: find_setting(settings, "name")
            .and_then(|setting| parse_domain(setting, errors))
            .unwrap_or_default(),
        acl: acl.to_owned(),
        role,
        domain: find_setting(settings, "domain").and_then(|setting| parse_domain(setting, errors)),
        size_limit: find_setting(settings, "size-limit")
            .and_then(|setting| size(setting.value("a size", errors)?, errors))
            .unwrap_or(default_size_limit),
        qualify: match find_setting(settings, "qualify") {
            Some(setting) => parse_qualify(setting, errors),
            None => Qualify { senders: is_for_own_hosts, recipients: is_for_own_hosts },
        },
        hidden: Extensions::default(),
        is_reinjection: find_setting(settings, "reinjection")
            .is_some_and(|setting| setting.flag(errors)),
    }
}

fn find_setting<'s, 'a>(settings: &'s [Setting<'a>], name: &str) -> Option<&'s Setting<'a>> {
    settings.iter().find(|setting| setting.name == name)
}

/// Returns the selector of a statement, and those of its other settings that are `known`.
fn parse_settings<'a>(
    node: &'a KdlNode,
    known: &[&str],
    named_lists: &[List],
    compiler: &mut Compiler<'_>,
) -> (Selector, Vec<Setting<'a>>) {
    let mut selector = Selector::default();
    let mut others = Vec::new();
    let mut seen = Vec::new();
    for setting in Setting::inner(node, &mut compiler.errors) {
        let Setting { name, span, .. } = setting;
        setting.only(&[], &mut compiler.errors);
        if seen.contains(&name) {
            compiler.errors.at(span, format!("{name:?} is given twice; merge the two"));
        } else if selector::WORDS.contains(&name) {
            selector.set(&setting, named_lists, compiler);
        } else if known.contains(&name) {
            others.push(setting);
        } else {
            let known = known.iter().copied().chain(selector::WORDS);
            compiler.errors.unknown(span, "setting", name, known);
        }
        seen.push(name);
    }
    (selector, others)
}

fn parse_extensions(node: &KdlNode, errors: &mut Errors) -> Vec<Extension> {
    let expected = format!("one of {}", Extension::WORDS.map(|(word, _)| word).join(", "));
    words(&Setting::node(node), &expected, errors, |word| {
        let found = Extension::WORDS.iter().find(|(name, _)| name.eq_ignore_ascii_case(word));
        found.map(|(_, extension)| *extension)
    })
}

fn parse_domain(setting: &Setting<'_>, errors: &mut Errors) -> Option<String> {
    let text = setting.text("a domain name", errors)?;
    let name = canonical(text);
    if !is_domain(&name) {
        errors.at(setting.span, format!("expected a name like mail.example.org, found {text:?}"));
    }
    Some(name.into_owned())
}

fn parse_role(setting: &Setting<'_>, errors: &mut Errors) -> Option<Role> {
    let role = Role::parse(setting.text("a role", errors)?);
    role.map_err(|error| errors.at(setting.span, error.to_string())).ok()
}

fn parse_qualify(setting: &Setting<'_>, errors: &mut Errors) -> Qualify {
    let known = ["senders", "recipients", "none"];
    let given = words(setting, "senders, recipients or none", errors, |word| {
        known.into_iter().find(|name| *name == word)
    });
    if given.len() > 1 && given.contains(&"none") {
        errors.at(setting.span, "\"none\" must stand alone");
    }
    Qualify { senders: given.contains(&"senders"), recipients: given.contains(&"recipients") }
}
