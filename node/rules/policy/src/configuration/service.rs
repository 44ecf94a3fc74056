//! Decides which addresses of a node offer a service. Where the configuration lacks one, the fault
//! is ours, so clients are told to try again.
//!
//! A connection without a personality gets the ACL `local`, which may admit only the node's own
//! machine.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use super::Configuration;
use crate::{
    acl::{
        connection::{Connection, Service},
        reach::localhost_only_lists,
    },
    language::{
        definitions::Definitions,
        list::{List, Subject},
        personality::{LOCAL, Role},
    },
};

impl Configuration {
    /// Whether this stands in for a policy: it has neither ACLs nor routers, like the file that a
    /// node runs before the first push.
    #[must_use]
    pub fn is_placeholder(&self) -> bool {
        // The one ACL is the built-in `local`.
        !self.defines_local && self.acls.len() == 1 && self.routing.routers.is_empty()
    }

    /// Whether recipients are deferred because the policy has no user yet (`await_users`).
    #[must_use]
    pub fn awaits_users(&self) -> bool {
        self.definitions.awaits_users()
    }

    /// Whether the policy has its own ACL for addresses without a personality.
    #[must_use]
    pub fn defines_local(&self) -> bool {
        self.defines_local
    }

    /// Whether other hosts get a service at a listener: it has a personality, or the ACL `local` is
    /// meant for them too. An address or port that is `None` is known only for each connection.
    #[must_use]
    pub fn serves_at(&self, server: Option<IpAddr>, port: Option<u16>, service: Service) -> bool {
        let personalities = &self.definitions.personalities;
        let is_in_addrparams = server.map_or_else(
            || personalities.all().next().is_some(),
            |server| personalities.is_own(server),
        );
        is_in_addrparams
            || self.definitions.server.serves(server, port, service)
            || self.local_acl_restrictions().is_none()
    }

    /// Returns the server addresses and the ports by which personalities are selected. Mail
    /// exchangers come first, and loopback addresses last. `unnamed_address` stands for all
    /// addresses that the policy does not name.
    pub(crate) fn example_listeners(&self, unnamed_address: IpAddr) -> (Vec<IpAddr>, Vec<u16>) {
        let Definitions { personalities, server, .. } = &self.definitions;
        let mut servers: Vec<IpAddr> = personalities.acls().into_values().collect();
        if server.serves(Some(unnamed_address), None, Service::Smtp) {
            servers.push(unnamed_address);
        }

        let named_listeners: BTreeSet<SocketAddr> =
            self.personality_names().iter().flat_map(|acl| server.entrances(acl)).collect();
        let addresses: BTreeSet<IpAddr> = named_listeners.iter().map(SocketAddr::ip).collect();
        servers.extend(addresses.into_iter().filter(|address| !address.is_unspecified()));
        servers.sort_by_key(|server| {
            (server.is_loopback(), !self.is_mx_for(unnamed_address, *server))
        });

        let ports: BTreeSet<u16> = named_listeners.iter().map(SocketAddr::port).collect();
        (servers, ports.into_iter().filter(|port| *port != 0).collect())
    }

    /// Whether a client gets a mail exchanger's personality at port 25 of this server address.
    fn is_mx_for(&self, client: IpAddr, server: IpAddr) -> bool {
        let connection = Connection::new((client, 0).into(), (server, 25).into(), Service::Smtp);
        self.definitions.personality(connection.ends()).role == Role::Mx
    }

    /// Returns the text of a temporary refusal if there is no service for this client.
    pub(super) fn lacks_service(&self, connection: &Connection) -> Option<&'static str> {
        if self.is_placeholder() {
            return Some("This server has no policy yet, please try later");
        }
        if self.definitions.selected_personality(connection.ends()).is_some() {
            return None;
        }
        let client = Subject::Host(connection.client.ip(), None, Some(connection.server.ip()));
        if self.local_acl_restrictions()?.iter().any(|list| self.definitions.holds(list, client)) {
            return None;
        }
        Some("No service is configured at this address, please try later")
    }

    /// Returns the host lists that restrict the ACL `local` to the machine itself, or `None` if it
    /// is not restricted in this way.
    fn local_acl_restrictions(&self) -> Option<Vec<&List>> {
        localhost_only_lists(self.acls().get(LOCAL)?, &self.definitions.lists)
    }
}
