//! The personalities of a configuration, from the table `addrparams` and from statements alike.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use super::Configuration;
use crate::{
    acl::{
        connection::{Connection, STRANGERS, Service},
        decision::Stage,
        rule::Body,
    },
    files::POLICY,
    language::{
        diagnostic::PlainError,
        endpoints::Endpoints,
        personality::{LOCAL, Personality, Role},
    },
};

/// The usual address for the ACL `local`.
const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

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
        self.for_users().map(|personality| personality.name.clone()).collect()
    }

    /// Returns the domains in which users have their own addresses, besides `qualify_domain`.
    #[must_use]
    pub fn submission_domains(&self) -> BTreeSet<String> {
        self.for_users().filter_map(|personality| personality.domain.clone()).collect()
    }

    fn for_users(&self) -> impl Iterator<Item = &Personality> {
        let listed = self.definitions.personalities.all().filter(|it| it.role == Role::Submission);
        let chosen = self.definitions.server.choices.iter().filter(|it| it.is_for_users());
        listed.chain(chosen.map(|choice| &choice.personality))
    }

    /// Returns connections by which a client reaches an ACL: one for each service that leads there.
    pub(super) fn connections_to(&self, acl: &str, client: IpAddr) -> Vec<Connection> {
        let listed = self.definitions.personalities.acls().get(acl).copied();
        let usual = listed.or_else(|| (acl == LOCAL).then_some(LOOPBACK));
        let mut servers = Vec::from_iter(usual.map(|address| SocketAddr::new(address, 25)));
        servers.extend(self.definitions.server.entrances(acl));
        let client = SocketAddr::new(client, 40_000);
        let by_service = |(_, service): (&str, Service)| {
            let mut all = servers.iter().map(|server| Connection::new(client, *server, service));
            all.find(|connection| self.definitions.personality(connection.ends()).acl == acl)
        };
        Service::WORDS.into_iter().filter_map(by_service).collect()
    }

    /// Returns a connection by which mail from the Internet arrives, with the name of its ACL.
    pub(super) fn connection_from_internet(&self) -> Option<(&str, Connection)> {
        let [.., stranger] = STRANGERS;
        let mut public = self.definitions.all_personalities().filter(|it| it.role == Role::Mx);
        public.find_map(|personality| {
            let connection = self.connections_to(&personality.acl, stranger).into_iter().next()?;
            Some((personality.acl.as_str(), connection))
        })
    }

    /// Reports personalities whose ACL does not exist or has no rules for recipients.
    pub(super) fn missing_acls(&self) -> Vec<miette::Report> {
        let is_missing = |name: &str| match self.acls().get(name).map(|acl| &acl.body) {
            Some(Body::Stages(stages)) => !stages.contains_key(&Stage::Rcpt),
            Some(Body::Rules(_)) | None => true,
        };
        let listed = self.definitions.personalities.acls().into_iter().chain([(LOCAL, LOOPBACK)]);
        let listed = listed.filter(|(name, _)| is_missing(name)).map(|(name, address)| {
            format!(
                "tables/addrparams: {address} has acl={name}, but {POLICY} has no acl {name:?} \
                 with a block rcpt {{ … }}"
            )
        });
        let chosen = self.definitions.server.choices.iter();
        let chosen = chosen.filter(|choice| is_missing(&choice.personality.acl)).map(|choice| {
            let (line, name) = (choice.line, &choice.personality.acl);
            format!("{POLICY}:{line}: the acl {name:?} of a personality needs a block rcpt {{ … }}")
        });
        listed.chain(chosen).map(|what| PlainError(what).into()).collect()
    }
}

#[cfg(test)]
#[path = "personality_tests.rs"]
mod tests;
