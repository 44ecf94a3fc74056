//! Translates lists of hosts and domains, and the address classes.
//!
//! A list of Postfix has names, networks and tables. The first item that matches decides, and one
//! with `!` is an *exception*. Each list becomes a named list of the policy, which other statements
//! refer to as `+NAME`. Items that Postfix never matches are reported and left out, so that they do
//! not begin to take effect.
//!
//! For example, `mynetworks = !10.0.0.1, 10.0.0.0/8` becomes the list `+mynetworks`:
//!
//! ```text
//! hosts "mynetworks" "!10.0.0.1" "10.0.0.0/8"
//! ```
//!
//! Postfix takes mail from anybody for the domains of its four address classes.

use std::net::IpAddr;

use ipnet::IpNet;

use super::{
    directories,
    output::{Kind, block, quoted},
    site::{Classes, Relaying, Role, Site, cite},
    tables::describe_missing,
};
use crate::read::{
    cidr,
    list::{self, Item},
    parameters::Parameters,
    table::type_and_name,
};

/// A network with a shorter prefix is a large part of the Internet.
const PREFIX_BITS_MIN: u8 = 7;
/// A public network with a shorter prefix is the likely cause if the check finds an open relay.
const NARROWED_PREFIX_BITS_MIN: u8 = 16;
/// Maximum length of a list that is written on one line.
const LINE_BYTES_MAX: usize = 100;
/// The prefix length of `::ffff:0:0/96`, the IPv4-mapped addresses.
const IPV4_MAPPED_BITS: u8 = 96;

/// The way in which a name in a list matches subdomains.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Subdomains {
    Never,
    /// `example.com` matches them.
    Bare,
    /// `.example.com` matches them.
    Dotted,
}

/// An item of a translated list.
enum Member {
    Text(String),
    /// A table, with its options.
    Table(String, &'static str),
}

/// A member, and whether the list includes or excludes what it matches.
struct ListEntry {
    member: Member,
    is_exception: bool,
}

impl ListEntry {
    /// Whether this entry gives the opposite answer for everything that a later one matches.
    ///
    /// In `10.0.0.0/8, !10.0.0.1`, for example, the first item matches before the exception is
    /// reached, so the exception has no effect.
    fn overrules(&self, later: &Self) -> bool {
        self.is_exception != later.is_exception && later.member.is_within(&self.member)
    }
}

impl Member {
    /// Whether another item matches everything that this one does.
    fn is_within(&self, other: &Self) -> bool {
        let Self::Text(own) = self else { return false };
        let Self::Text(other) = other else { return false };
        match (cidr::network(own), cidr::network(other)) {
            (Some(own), Some(other)) => other.contains(&own),
            _ => own == other || other.strip_prefix('*').is_some_and(|end| own.ends_with(end)),
        }
    }
}

impl Site<'_> {
    /// Whether `parent_domain_matches_subdomains` names a feature.
    pub(super) fn matches_subdomains(&self, feature: &str) -> bool {
        self.main.has_word("parent_domain_matches_subdomains", feature)
    }

    /// Whether `mydestination` names a domain itself.
    pub(super) fn is_local_domain(&self, domain: &str) -> bool {
        self.mydestination.iter().any(|local| local.eq_ignore_ascii_case(domain))
    }

    /// Defines a list for each address class.
    pub(super) fn define_address_classes(&mut self) {
        // The domain lists may refer to these tables.
        self.translate_tables(self.main, "virtual_alias_maps", Role::VirtualAliases);
        let relay_subdomains = self.subdomain_matching("relay_domains");
        let local = self.domain_list("mydestination", Subdomains::Never);
        let virtual_alias = self.domain_list("virtual_alias_domains", Subdomains::Never);
        let virtual_mailbox = self.domain_list("virtual_mailbox_domains", Subdomains::Never);
        let relay = self.domain_list("relay_domains", relay_subdomains);

        let members = [&local, &virtual_alias, &virtual_mailbox, &relay].into_iter().flatten();
        let members: Vec<_> = members.collect();
        let all = if members.len() > 1 {
            let body: String = members.iter().map(|list| format!(" {}", quoted(list))).collect();
            let comment = "The domains for which anybody may send mail.";
            Some(format!("+{}", self.out.define(Kind::Domains, "destinations", comment, &body)))
        } else {
            members.first().map(|list| (*list).clone())
        };
        self.classes = Classes { local, virtual_alias, virtual_mailbox, relay, all };
    }

    fn domain_list(&mut self, name: &str, subdomains: Subdomains) -> Option<String> {
        self.define_list(self.main, Kind::Domains, name, subdomains)
    }

    /// Returns a reference to the list of trusted clients, unless there are none.
    pub(super) fn mynetworks(&mut self, parameters: Parameters<'_>) -> Option<String> {
        if parameters.is_set("mynetworks") {
            parameters.mark_translated("mynetworks_style");
            return self.host_list(parameters, "mynetworks");
        }

        Some(self.default_mynetworks(parameters))
    }

    /// Defines the trusted clients according to `mynetworks_style`, and returns `+NAME`.
    ///
    /// With any style but `host`, Postfix trusts the networks of its machine's interfaces. The
    /// configuration files do not name those, so they are known only if Postfix listens on loopback
    /// alone. Otherwise only the node itself is trusted, and the report asks for the rest.
    fn default_mynetworks(&mut self, parameters: Parameters<'_>) -> String {
        let style = parameters.text("mynetworks_style");
        if style != "host"
            && self.main.words("inet_interfaces").iter().all(|word| is_loopback(word))
        {
            let comment = "mynetworks (default): the networks of inet_interfaces";
            let name =
                self.out.define(Kind::Hosts, "mynetworks", comment, r#" "127.0.0.0/8" "::1""#);
            return format!("+{name}");
        }
        if style != "host" {
            let what = "mynetworks is not set, so Postfix trusts the networks of its machine";
            let advice = "Only the nodes themselves are trusted now. \
                          Add the networks that `postconf mynetworks` prints to the list mynetworks.";
            self.report.attention(&parameters.origin("mynetworks_style"), what, advice);
        }
        let comment = "mynetworks (default): the machine itself";
        // `@[]` stands for the node's own addresses.
        let body = r#" "127.0.0.1" "::1" "@[]""#;
        format!("+{}", self.out.define(Kind::Hosts, "mynetworks", comment, body))
    }

    /// Defines the list of hosts in the parameter `name`. Returns `+NAME`, unless it is empty.
    pub(super) fn host_list(&mut self, parameters: Parameters<'_>, name: &str) -> Option<String> {
        self.define_list(parameters, Kind::Hosts, name, self.subdomain_matching(name))
    }

    /// Defines the list of local parts in the parameter `name`. Returns `+NAME`, unless it is
    /// empty.
    pub(super) fn local_parts(&mut self, name: &str) -> Option<String> {
        self.define_list(self.main, Kind::LocalParts, name, Subdomains::Never)
    }

    /// Whether a network is too wide to be that of one site.
    ///
    /// The importer checks its own result, and translates again if that is an open relay. The first
    /// round leaves out only huge public networks such as `0.0.0.0/0`. Once an open relay has been
    /// found, `corrections` says so, and every public network wider than /16 is left out.
    fn admits_strangers(&self, net: IpNet) -> bool {
        let is_public = !is_private(net.network()) || !is_private(net.broadcast());
        let prefix_bits_min = match self.corrections.relaying {
            Relaying::AsConfigured => PREFIX_BITS_MIN,
            _ => NARROWED_PREFIX_BITS_MIN,
        };
        is_public && net.prefix_len() < prefix_bits_min
    }

    fn subdomain_matching(&self, feature: &str) -> Subdomains {
        if self.matches_subdomains(feature) { Subdomains::Bare } else { Subdomains::Dotted }
    }

    /// Defines a list with the name of a parameter. Returns `+NAME`, unless it matches nothing.
    fn define_list(
        &mut self,
        parameters: Parameters<'_>,
        kind: Kind,
        name: &str,
        subdomains: Subdomains,
    ) -> Option<String> {
        let mut members = self.list_entries(parameters, kind, name, subdomains);

        // In a policy, a list that ends with an exception contains everything else. In Postfix,
        // such exceptions have no effect, so they are dropped.
        while members.pop_if(|entry| entry.is_exception).is_some() {}
        if members.is_empty() {
            return None;
        }
        let body = members_on_one_line(&members).unwrap_or_else(|| members_in_block(&members));
        Some(format!("+{}", self.out.define(kind, name, &cite(parameters, name), &body)))
    }

    /// Translates the items of a parameter, except those that an earlier item overrules.
    fn list_entries(
        &mut self,
        parameters: Parameters<'_>,
        kind: Kind,
        name: &str,
        subdomains: Subdomains,
    ) -> Vec<ListEntry> {
        let text = parameters.text(name);
        let origin = parameters.origin(name);
        let mut members: Vec<ListEntry> = Vec::new();
        let items = list::items(&text, &origin, self.directory, self.report);
        let has_exceptions = items.iter().any(|item| item.negated);
        for item in items {
            let item_members: Vec<Member> = if item.is_table() {
                self.table_member(&item, kind, name, subdomains).into_iter().collect()
            } else {
                self.text_members(&item, kind, name, subdomains)
            };
            for member in item_members {
                let entry = ListEntry { member, is_exception: item.negated };
                if has_exceptions && members.iter().any(|earlier| earlier.overrules(&entry)) {
                    let what = format!("{name}: an earlier item decides about {}", item.text);
                    let advice =
                        "It has no effect in Postfix, and was left out. Put exceptions first.";
                    self.report.note(&item.origin, &what, advice);
                } else {
                    if name == "mydestination" && !item.negated {
                        self.record_local_domains(&entry.member, &item);
                    }
                    members.push(entry);
                }
            }
        }
        members
    }

    fn record_local_domains(&mut self, member: &Member, item: &Item) {
        let domains = &mut self.out.local_domains;
        let (kind, _) = type_and_name(&item.text);
        let is_unlisted =
            matches!(kind, "regexp" | "pcre" | "static") || directories::TYPES.contains(&kind);
        match member {
            Member::Text(name) => domains.names.push(name.clone()),
            Member::Table(table, _) if is_unlisted => domains.unlisted.push(table.clone()),
            Member::Table(table, _) => domains.maps.push(table.clone()),
        }
    }

    /// Translates an item that is a table. An unreadable one is reported and left out.
    fn table_member(
        &mut self,
        item: &Item,
        kind: Kind,
        name: &str,
        subdomains: Subdomains,
    ) -> Option<Member> {
        let role = if kind == Kind::Hosts { Role::Hosts } else { Role::Members };
        let table = match self.translate_table(&item.text, role, name, &item.origin) {
            Ok(table) => table,
            Err(error) => {
                let what = describe_missing(name, &item.text, &error);
                self.report.blocker(&item.origin, &what, error.advice());
                return None;
            }
        };

        let is_cidr = type_and_name(&item.text).0 == "cidr";
        let options = match (kind, subdomains) {
            (_, Subdomains::Never) => "",
            _ if is_cidr => "",
            (Kind::Hosts, Subdomains::Bare) => r#" search="host""#,
            (Kind::Hosts, Subdomains::Dotted) => r#" search="host-dotted""#,
            (_, Subdomains::Bare) => r#" search="domain""#,
            (_, Subdomains::Dotted) => r#" search="domain-dotted""#,
        };
        Some(Member::Table(table, options))
    }

    /// Translates an item that is a name or a network. An unusable one is reported and left out.
    fn text_members(
        &self,
        item: &Item,
        kind: Kind,
        name: &str,
        subdomains: Subdomains,
    ) -> Vec<Member> {
        let text = item.text.to_lowercase();
        if kind == Kind::Hosts
            && let Some(net) = cidr::network(&text)
        {
            return Vec::from_iter(self.network_member(item, name, &text, net));
        }

        // An item must be a name or, in a list of domains, an address literal such as
        // `[192.0.2.1]`. Valid networks were handled above, so a host without any letter, such as
        // `192.168.1`, is a malformed address although it has only the characters of a name.
        let is_literal = kind == Kind::Domains && text.starts_with('[') && text.ends_with(']');
        let is_name = text.chars().all(|c| c.is_alphanumeric() || matches!(c, '.' | '-' | '_'));
        let is_number = kind == Kind::Hosts && !text.contains(char::is_alphabetic);
        if text.is_empty() || is_number || !is_literal && !is_name {
            self.report_invalid_item(item, kind, name, &text);
            return Vec::new();
        }

        if text.starts_with('.') {
            if subdomains == Subdomains::Dotted {
                return vec![Member::Text(format!("*{text}"))];
            }
            let what = format!("{name}: Postfix never matches {text}");
            let advice =
                format!("It was left out. For its subdomains, add \"*{text}\" to the list.");
            self.report.note(&item.origin, &what, &advice);
            return Vec::new();
        }
        if subdomains == Subdomains::Bare && !is_literal {
            let wildcard = Member::Text(format!("*.{text}"));
            return vec![Member::Text(text), wildcard];
        }
        vec![Member::Text(text)]
    }

    /// Translates a network, unless it would let strangers relay or never matches in Postfix.
    fn network_member(&self, item: &Item, name: &str, text: &str, net: IpNet) -> Option<Member> {
        if name == "mynetworks" && !item.negated && self.admits_strangers(net) {
            let what =
                format!("mynetworks contains {text}, which lets a part of the Internet relay");
            let advice = "It was left out. List your own networks instead.";
            self.report.attention(&item.origin, &what, advice);
            return None;
        }
        if is_ipv4_mapped(net) {
            let what = format!("{name}: Postfix never matches {text}");
            let advice = "It was left out. Clients with IPv4 have their plain addresses.";
            self.report.note(&item.origin, &what, advice);
            return None;
        }
        Some(Member::Text(cidr::to_text(net)))
    }

    fn report_invalid_item(&self, item: &Item, kind: Kind, name: &str, text: &str) {
        if kind == Kind::Domains {
            let what = format!("{name}: Postfix never matches {text:?}, which is not a domain");
            self.report.note(&item.origin, &what, "It was left out.");
            return;
        }
        let expected = if kind == Kind::Hosts {
            "a name, or a network whose host bits are zero"
        } else {
            "a name"
        };
        let what = format!("{name}: expected {expected}, found {text:?}");
        let advice = "Correct it, and import again.";
        // Leaving out an exception makes the list match more than it should, which in `mynetworks`
        // would let an excluded client relay. So it is reported as a blocker, which makes the
        // policy defer mail. Leaving out any other item only makes the list smaller.
        if item.negated {
            self.report.blocker(&item.origin, &what, advice);
        } else {
            self.report.attention(&item.origin, &what, advice);
        }
    }
}

/// Writes the members as arguments, unless one is a table or the line would be too long.
fn members_on_one_line(members: &[ListEntry]) -> Option<String> {
    let mut line = String::new();
    for ListEntry { member, is_exception } in members {
        let Member::Text(text) = member else { return None };
        line.push(' ');
        line.push_str(&quoted_item(*is_exception, text));
    }
    if line.len() <= LINE_BYTES_MAX { Some(line) } else { None }
}

fn members_in_block(members: &[ListEntry]) -> String {
    let mut statements = Vec::new();
    for ListEntry { member, is_exception } in members {
        statements.push(match member {
            Member::Text(text) => format!("item {}", quoted_item(*is_exception, text)),
            Member::Table(table, options) => {
                format!("table {}{options}", quoted_item(*is_exception, table))
            }
        });
    }
    block(&statements)
}

fn quoted_item(negated: bool, text: &str) -> String {
    if negated { quoted(&format!("!{text}")) } else { quoted(text) }
}

fn is_loopback(interface: &str) -> bool {
    matches!(interface, "loopback-only" | "localhost" | "127.0.0.1" | "[::1]" | "::1")
}

fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_private() || address.is_loopback(),
        IpAddr::V6(address) => address.is_unique_local() || address.is_unicast_link_local(),
    }
}

fn is_ipv4_mapped(net: IpNet) -> bool {
    let IpNet::V6(net) = net else { return false };
    net.prefix_len() >= IPV4_MAPPED_BITS && net.addr().to_ipv4_mapped().is_some()
}
