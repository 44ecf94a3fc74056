//! Which addresses of a node offer a service. Where the configuration lacks one, the fault is ours,
//! so clients are told to try again.

use std::net::{IpAddr, SocketAddr};

use super::Configuration;
use crate::{
    acl::{
        connection::{Connection, Service},
        reach::machine_only,
    },
    language::{
        list::{List, Subject},
        personality::LOCAL,
    },
};

impl Configuration {
    /// Whether this stands in for a policy: it has neither ACLs nor routers, like the file that a
    /// node runs before the first push.
    #[must_use]
    pub fn is_placeholder(&self) -> bool {
        !self.defines_local && self.acls.len() == 1 && self.routing.routers.is_empty()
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
        let table = &self.definitions.personalities;
        server.map_or_else(|| table.all().next().is_some(), |server| table.is_own(server))
            || self.definitions.server.serves(server, port, service)
            || self.local_hosts().is_none()
    }

    /// Returns one server address for each ACL in `addrparams`, beginning with those for strangers.
    pub(crate) fn example_servers(&self) -> Vec<IpAddr> {
        let mut servers: Vec<IpAddr> =
            self.definitions.personalities.acls().into_values().collect();
        servers.sort_by_key(|server| self.personality(*server).role != crate::Role::Mx);
        servers
    }

    /// Returns the text of a temporary refusal if there is no service for this client.
    pub(super) fn lacks_service(&self, connection: &Connection) -> Option<&'static str> {
        if self.is_placeholder() {
            return Some("This server has no policy yet, please try later");
        }
        let [client, server] = [connection.client, connection.server].map(|a: SocketAddr| a.ip());
        if self.definitions.selected_personality(connection.ends()).is_some() {
            return None;
        }
        let client = Subject::Host(client, None, Some(server));
        let is_admitted =
            self.local_hosts()?.iter().any(|list| self.definitions.holds(list, client));
        (!is_admitted).then_some("No service is configured at this address, please try later")
    }

    /// The hosts that the ACL `local` admits, if that is only the machine itself.
    fn local_hosts(&self) -> Option<Vec<&List>> {
        machine_only(self.acls().get(LOCAL)?, &self.definitions.lists)
    }
}
