//! The personalities of a configuration, from the table `addrparams` and from statements alike.
//!
//! A personality is the role in which the server meets a connection, with a host name and an ACL.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use crate::{
    acl::{
        connection::{Connection, STRANGERS, Service},
        decision::Stage,
        rule::Body,
    },
    configuration::Configuration,
    files::POLICY,
    language::{
        diagnostic::PlainError,
        endpoints::Endpoints,
        personality::{LOCAL, Personality, Role},
    },
};

/// The usual address for the ACL `local`.
const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// An arbitrary port for simulated clients.
const CLIENT_PORT: u16 = 40_000;

impl Configuration {
    /// Returns the personality of a connection.
    #[must_use]
    pub fn personality_of(&self, ends: Endpoints) -> Personality {
        let hidden = self.definitions.hidden_from(ends);
        Personality { hidden, ..self.definitions.personality(ends).clone() }
    }

    /// Returns the names of all ACLs that personalities use, in alphabetical order.
    #[must_use]
    pub fn personality_names(&self) -> Vec<String> {
        let all = self.definitions.all_personalities();
        let names: BTreeSet<&str> = all.map(|it| it.acl.as_str()).chain([LOCAL]).collect();
        names.into_iter().map(str::to_owned).collect()
    }

    /// Returns the host names at which users log in.
    #[must_use]
    pub fn submission_names(&self) -> BTreeSet<String> {
        self.submission_personalities().map(|personality| personality.name.clone()).collect()
    }

    /// Returns the domains in which users have their own addresses, besides `qualify_domain`.
    #[must_use]
    pub fn submission_domains(&self) -> BTreeSet<String> {
        self.submission_personalities()
            .filter_map(|personality| personality.domain.clone())
            .collect()
    }

    fn submission_personalities(&self) -> impl Iterator<Item = &Personality> {
        let from_table =
            self.definitions.personalities.all().filter(|it| it.role == Role::Submission);
        let from_statements = self.definitions.server.choices.iter().filter(|it| it.is_for_users());
        from_table.chain(from_statements.map(|choice| &choice.personality))
    }

    /// Returns connections by which a client reaches an ACL: one for each service that leads there.
    pub(in crate::configuration) fn connections_to(
        &self,
        acl: &str,
        client: IpAddr,
    ) -> Vec<Connection> {
        let from_table = self.definitions.personalities.acls().get(acl).copied();
        let default_address = if acl == LOCAL { from_table.or(Some(LOOPBACK)) } else { from_table };
        let mut servers =
            Vec::from_iter(default_address.map(|address| SocketAddr::new(address, 25)));
        servers.extend(self.definitions.server.entrances(acl));

        let client = SocketAddr::new(client, CLIENT_PORT);
        let mut connections = Vec::new();
        for (_, service) in Service::WORDS {
            let mut all = servers.iter().map(|server| Connection::new(client, *server, service));
            connections.extend(all.find(|it| self.definitions.personality(it.ends()).acl == acl));
        }
        connections
    }

    /// Returns a connection by which mail from the Internet arrives, with the name of its ACL.
    pub(in crate::configuration) fn connection_from_internet(&self) -> Option<(&str, Connection)> {
        let [.., stranger] = STRANGERS;
        let mut public = self.definitions.all_personalities().filter(|it| it.role == Role::Mx);
        public.find_map(|personality| {
            let connection = self.connections_to(&personality.acl, stranger).into_iter().next()?;
            Some((personality.acl.as_str(), connection))
        })
    }

    /// Reports personalities whose ACL does not exist or has no rules for recipients.
    pub(in crate::configuration) fn missing_acls(&self) -> Vec<miette::Report> {
        let from_table =
            self.definitions.personalities.acls().into_iter().chain([(LOCAL, LOOPBACK)]);
        let from_table =
            from_table.filter(|(name, _)| !self.has_rcpt_rules(name)).map(|(name, address)| {
                format!(
                    "tables/addrparams: {address} has acl={name}, but {POLICY} has no acl {name:?} \
                 with a block rcpt {{ … }}"
                )
            });
        let from_statements = self.definitions.server.choices.iter();
        let from_statements =
            from_statements.filter(|choice| !self.has_rcpt_rules(&choice.personality.acl));
        let from_statements = from_statements.map(|choice| {
            let line = choice.line;
            let name = &choice.personality.acl;
            format!("{POLICY}:{line}: the acl {name:?} of a personality needs a block rcpt {{ … }}")
        });
        from_table.chain(from_statements).map(|what| PlainError(what).into()).collect()
    }

    fn has_rcpt_rules(&self, acl: &str) -> bool {
        match self.acls().get(acl).map(|acl| &acl.body) {
            Some(Body::Stages(stages)) => stages.contains_key(&Stage::Rcpt),
            Some(Body::Rules(_)) | None => false,
        }
    }
}

#[cfg(test)]
#[path = "personality_tests.rs"]
mod tests;
