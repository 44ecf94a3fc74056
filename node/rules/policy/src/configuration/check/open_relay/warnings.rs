//! Warns about personalities that are no open relays, but relay for more clients or to more domains
//! than one site can have.
//!
//! The public addresses are divided into classes that the policy treats alike, and the open-relay
//! search runs for the first and last address of each. A second search finds wildcards that cover
//! a shared domain, below which anybody can get a name.

use std::{collections::BTreeMap, net::IpAddr};

use super::{
    ROUTING_STRANGER,
    wide_networks::{Relaying, warning_threshold},
};
use crate::{
    acl::{
        connection::Connection,
        context::Context,
        relay::{
            self, Path, TableCache,
            address_classes::{AddressClass, Family, classes},
            networks::{Network, networks_of},
        },
    },
    configuration::{Configuration, simulated::permissive_context},
    files::POLICY,
    language::example::Suffixes,
    route::router::Router,
    tables::TableError,
};

/// Maximum number of classes of addresses that are searched for one personality and family. Each
/// takes a pass through the rules.
const CLASSES_MAX: usize = 1_024;

impl Configuration {
    /// Returns warnings about wide networks and wildcards that let strangers relay. It leaves out
    /// the personalities that [`Self::open_relays`] reports because of their rules.
    pub async fn relay_warnings(&self) -> Vec<TableError> {
        let mut warnings = self.warnings_about_programs();
        for personality in &self.personality_names() {
            let routes_foreign_domains = self.routes_foreign_domains(personality).await;
            let mut found = self.warnings_about(personality, routes_foreign_domains);
            if !routes_foreign_domains {
                found.extend(self.warnings_about_routers(personality));
            }
            if !found.is_empty() && self.first_path(personality, routes_foreign_domains).is_none() {
                warnings.extend(found);
            }
        }
        warnings
    }

    /// Warns about programs whose name is a client's text. In a directory of the site's own, the
    /// relay guard lets strangers run each of them.
    fn warnings_about_programs(&self) -> Vec<TableError> {
        let warning = |router: &Router| TableError {
            file: POLICY.to_owned(),
            line: router.place.line as usize,
            what: format!(
                "a client's text names the program of router {}; take only listed names, with \
                 `local-parts` or `lookup`, or add open=#true if every such program is meant for mail",
                router.name
            ),
        };
        self.routers_to_any_program().map(warning).collect()
    }

    /// Warns if only the verification of recipients protects a personality, and a router may take any
    /// domain.
    fn warnings_about_routers(&self, personality: &str) -> Vec<TableError> {
        let routers = Vec::from_iter(self.unconfined_routers());
        if routers.is_empty() || self.first_path(personality, true).is_none() {
            return Vec::new();
        }
        let warning = |router: &Router| TableError {
            file: POLICY.to_owned(),
            line: router.place.line as usize,
            what: format!(
                "the personality {personality:?} accepts whatever the routers take, and router {} \
                 is not confined to listed domains, so a stranger may be able to relay; give it \
                 `domains`, or require `domains` in the acl",
                router.name
            ),
        };
        routers.into_iter().map(warning).collect()
    }

    fn warnings_about(&self, personality: &str, routes_foreign_domains: bool) -> Vec<TableError> {
        let eval_context = permissive_context(ROUTING_STRANGER);
        let verifier = self.simulated_verifier();
        let context = eval_context.context(&verifier, None);
        let search = Search { configuration: self, context, personality, routes_foreign_domains };
        let networks = networks_of(self.acls(), personality);
        let mut warnings = Vec::new();
        let mut wildcards = Wildcards::new();
        for family in [Family::V4, Family::V6] {
            let classes = classes(&networks, family);
            if let Some(class) = classes.first() {
                search.add_wildcards(class.first, &mut wildcards);
                if !routes_foreign_domains {
                    // The routers may take such a name although they take no other foreign domain.
                    let routing_all = Search { routes_foreign_domains: true, ..search };
                    routing_all.add_wildcards(class.first, &mut wildcards);
                }
            }
            warnings.extend(search.relaying(&networks, family, classes).warnings());
        }
        warnings.extend(wildcards.into_values());
        warnings
    }
}

/// The warnings about wildcards, by their line, their suffix, and whether they are for recipients.
/// Several clients and connections lead to the same ones.
type Wildcards = BTreeMap<(usize, String, bool), TableError>;

/// The search for paths through the rules of one personality.
#[derive(Clone, Copy)]
struct Search<'a> {
    configuration: &'a Configuration,
    context: Context<'a>,
    personality: &'a str,
    routes_foreign_domains: bool,
}

impl<'a> Search<'a> {
    /// Returns the addresses that may relay. It stops as soon as they cannot be too many.
    fn relaying(
        self,
        networks: &'a [Network<'a>],
        family: Family,
        mut classes: Vec<AddressClass>,
    ) -> Relaying<'a> {
        classes.truncate(CLASSES_MAX);
        // This upper bound on the number of relaying addresses falls with each refused class.
        let mut relaying_max: u128 = classes.iter().map(|class| class.size).sum();
        let mut cache = TableCache::default();
        let mut segments = Vec::new();
        let mut line = None;
        for class in classes {
            if relaying_max < warning_threshold(family) {
                break;
            }
            // A regular expression or a single entry may admit one address, but not its class.
            let found = self.relay_path(class.first, &mut cache);
            match found.and_then(|_| self.relay_path(class.last, &mut cache)) {
                Some((_, path)) => {
                    line.get_or_insert_with(|| last_line(&path));
                    segments.extend(class.segments);
                }
                None => relaying_max -= class.size,
            }
        }
        let line = line.unwrap_or_default();
        Relaying { personality: self.personality, family, networks, segments, line }
    }

    /// Warns about each domain that gives names to anybody, and below which this client can relay.
    fn add_wildcards(self, client: IpAddr, warnings: &mut Wildcards) {
        let Self { configuration, context, personality, routes_foreign_domains } = self;
        let mut cache = TableCache::for_suffixes(Suffixes::All);
        let acls = configuration.acls();
        for connection in configuration.connections_to(personality, client) {
            let paths =
                relay::find_each(acls, context, &connection, routes_foreign_domains, &mut cache);
            for mut path in paths.into_iter().filter(|path| !is_acknowledged(path)) {
                let Some(shared) = path.shared_domain.take() else { continue };
                let line = last_line(&path);
                let whom = if shared.is_of_recipient { "to any domain" } else { "for any client" };
                let relay = configuration.unconfirmed_relay(personality, &connection, path);
                let path = relay.path.join(", then ");
                for suffix in shared.names {
                    let what = format!(
                        "the personality {personality:?} relays {whom} below {suffix}, where anybody \
                         can get a name; the path is {path}; name only the site's own domain, as in \
                         *.NAME.{suffix}"
                    );
                    let warning = TableError { file: POLICY.to_owned(), line, what };
                    warnings.entry((line, suffix, shared.is_of_recipient)).or_insert(warning);
                }
            }
        }
    }

    /// Returns a connection and a path through the rules by which this client can relay.
    fn relay_path(
        self,
        client: IpAddr,
        cache: &mut TableCache<'a>,
    ) -> Option<(Connection, Path<'a>)> {
        let acls = self.configuration.acls();
        let mut connections =
            self.configuration.connections_to(self.personality, client).into_iter();
        connections.find_map(|connection| {
            let path =
                relay::find(acls, self.context, &connection, self.routes_foreign_domains, cache)?;
            (!is_acknowledged(&path)).then_some((connection, path))
        })
    }
}

/// With `open=#true` on a rule, the operator has acknowledged whom it admits.
fn is_acknowledged(path: &Path<'_>) -> bool {
    path.rules.iter().any(|(rule, ..)| rule.is_open)
}

/// Returns the line of the rule that accepts the recipient.
fn last_line(path: &Path<'_>) -> usize {
    path.rules.last().map_or(0, |(rule, ..)| rule.place.line as usize)
}

#[cfg(test)]
#[path = "warning_tests.rs"]
mod tests;
