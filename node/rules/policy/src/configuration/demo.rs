//! Finds out how clients reach a policy and what it depends on, so that `ppswd dev` can run it.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use ipnet::IpNet;

use super::{
    Configuration,
    simulated::{NAME, permissive_context},
};
use crate::{
    acl::{
        condition::{Condition, ListSubject},
        connection::{Connection, Service},
    },
    language::{list::Matcher, personality::Role},
    offline::Session,
    route::Protocol,
};

/// The server's address if the policy names none.
const ANY_SERVER: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 10));

/// Maximum number of networks that are taken from one table.
const NETWORKS_OF_TABLE_MAX: usize = 8;
/// Maximum number of networks from which a client is tried.
const NETWORKS_MAX: usize = 128;

/// Pairs of server address and port that are tried for each service.
const SERVERS_MAX: usize = 16;

impl Configuration {
    /// Returns a connection by which a client gets a service, if the policy offers it.
    #[must_use]
    pub fn example_connection(&self, client: IpAddr, service: Service) -> Option<Connection> {
        let role = if service == Service::Smtp { Role::Mx } else { Role::Submission };
        let all = self.example_connections(client, service).into_iter();
        // Prefer a personality whose role fits the service.
        all.min_by_key(|connection| self.definitions.personality(connection.ends()).role != role)
    }

    /// Returns a connection from a network that the policy names, over which it accepts this mail.
    pub async fn example_relay(&self, sender: &str, recipient: &str) -> Option<Connection> {
        for client in self.named_clients() {
            for connection in self.example_connections(client, Service::Smtp) {
                if self.would_accept(connection.clone(), sender, recipient).await {
                    return Some(connection);
                }
            }
        }
        None
    }

    /// Whether the rules accept a recipient if all DNS lookups and callouts succeed.
    pub async fn would_accept(&self, mut from: Connection, sender: &str, recipient: &str) -> bool {
        let eval_context = permissive_context(from.client.ip());
        from.client_name = Some(NAME.to_owned());
        Session::new(self, &eval_context, from).admits(NAME, sender, recipient).await
    }

    /// Returns the host names of all personalities.
    #[must_use]
    pub fn host_names(&self) -> BTreeSet<String> {
        self.definitions.all_personalities().map(|it| it.name.to_ascii_lowercase()).collect()
    }

    /// Returns the names of the transports that run programs.
    #[must_use]
    pub fn pipe_transports(&self) -> Vec<&str> {
        let pipes = self.routing.transports.iter().filter(|it| it.protocol == Protocol::Pipe);
        pipes.map(|transport| transport.name.as_str()).collect()
    }

    /// Returns the connections at which a client is served, those to the standard port first.
    fn example_connections(&self, client: IpAddr, service: Service) -> Vec<Connection> {
        let standard_port = match service {
            Service::Smtp => 25,
            Service::Submission => 587,
            Service::Submissions => 465,
        };
        let (mut servers, mut ports) = self.example_listeners(ANY_SERVER);
        servers.push(ANY_SERVER);
        ports.retain(|port| ![25, 465, 587].contains(port));
        ports.insert(0, standard_port);
        let client = SocketAddr::new(client, 40_000);
        ports
            .into_iter()
            .flat_map(|port| servers.iter().map(move |server| SocketAddr::new(*server, port)))
            .map(|server| Connection::new(client, server, service))
            .filter(|connection| self.lacks_service(connection).is_none())
            .filter(|connection| !self.definitions.personality(connection.ends()).is_reinjection)
            .take(SERVERS_MAX)
            .collect()
    }

    /// Returns an address from each network in the lists and tables. Loopback addresses come last.
    fn named_clients(&self) -> Vec<IpAddr> {
        let rule_lists =
            self.all_conditions().into_iter().filter_map(|condition| match condition {
                Condition::InList(ListSubject::Client, list) => Some(list),
                _ => None,
            });
        let choices = self.definitions.server.choices.iter();
        let personality_lists = choices.filter_map(|choice| choice.selector.hosts.as_ref());
        let lists = self.definitions.lists.iter().chain(personality_lists).chain(rule_lists);
        let mut networks: Vec<IpNet> = Vec::new();
        for item in lists.flat_map(|list| &list.items) {
            if let Matcher::Net(network) = &item.matcher {
                networks.push(*network);
            }
            for table in item.matcher.tables() {
                let entries = self.tables().entries(table).take(NETWORKS_OF_TABLE_MAX);
                networks.extend(entries.filter_map(|(key, ..)| parse_network(key)));
            }
        }
        let hosts = networks.iter().take(NETWORKS_MAX).filter_map(|network| network.hosts().next());
        let mut clients: Vec<IpAddr> = hosts.collect();
        clients.sort_by_key(IpAddr::is_loopback);
        clients.push(Ipv4Addr::LOCALHOST.into());
        clients
    }
}

fn parse_network(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}
