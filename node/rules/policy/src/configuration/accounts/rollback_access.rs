//! Lists the access that a rollback would *revive*: the passwords, rights and relay networks that
//! an earlier configuration has, and the current one does not.

use std::{collections::HashSet, net::IpAddr};

use ipnet::IpNet;

use crate::{
    accounts::PASSWORDS,
    acl::relay::networks::networks_of,
    configuration::{Configuration, accounts::grants::grants_in},
};

/// Maximum number of networks per personality for which a session is simulated. Networks that have
/// changed are tried first.
const NETWORKS_MAX: usize = 2_000;

impl Configuration {
    /// Describes each password, right and relay network that a rollback to `earlier` brings back.
    pub async fn revived_by(&self, earlier: &Self) -> Vec<String> {
        let mut descriptions = self.revived_networks(earlier).await;
        descriptions.extend(self.revived_rights(earlier));
        descriptions.extend(self.revived_passwords(earlier));
        descriptions
    }

    fn revived_passwords(&self, earlier: &Self) -> Vec<String> {
        let mut descriptions = Vec::new();
        for (user, hash, _) in earlier.tables().entries(PASSWORDS) {
            let is_disabled = hash.starts_with(['*', '!']);
            if is_disabled {
                continue;
            }
            match self.tables().get(PASSWORDS, user) {
                Some(current_hash) if current_hash == hash => {}
                Some(_) => descriptions.push(format!("an earlier password of {user}")),
                None => descriptions.push(format!("the removed password of {user}")),
            }
        }
        descriptions.sort();
        descriptions
    }

    fn revived_rights(&self, earlier: &Self) -> Vec<String> {
        let mut descriptions = Vec::new();
        let current_tables = self.tables();
        let earlier_tables = earlier.tables();
        for table in
            earlier_tables.names().filter(|table| !earlier_tables.shares(current_tables, table))
        {
            let current_grants: HashSet<_> = grants_in(current_tables, table).into_iter().collect();
            for grant in grants_in(earlier_tables, table) {
                let (name, _) = grant;
                if !current_grants.contains(&grant)
                    || grants_more(earlier_tables.get(table, name), current_tables.get(table, name))
                {
                    descriptions.push(format!("the rights of {name} in {table}"));
                }
            }
        }
        descriptions.sort();
        descriptions.dedup();
        descriptions
    }

    async fn revived_networks(&self, earlier: &Self) -> Vec<String> {
        let mut descriptions = Vec::new();
        for personality in earlier.personality_names() {
            self.add_revived_networks(earlier, &personality, &mut descriptions).await;
        }
        descriptions.sort();
        descriptions.dedup();
        descriptions
    }

    /// Describes the networks for which one personality would relay again.
    async fn add_revived_networks(
        &self,
        earlier: &Self,
        personality: &str,
        descriptions: &mut Vec<String>,
    ) {
        let current_networks = self.networks(personality);
        let earlier_networks = earlier.networks(personality);
        // An exception that disappears opens its network too.
        let mut changed: Vec<&IpNet> =
            earlier_networks.symmetric_difference(&current_networks).collect();
        changed.sort();
        if changed.len() > NETWORKS_MAX {
            let count = changed.len() - NETWORKS_MAX;
            descriptions
                .push(format!("perhaps relaying for {count} networks that were not checked"));
        }
        let unchanged = earlier_networks.intersection(&current_networks);
        for network in changed.into_iter().chain(unchanged).take(NETWORKS_MAX) {
            if self.is_opened_by(earlier, personality, *network).await {
                descriptions.push(format!("relaying for {network}"));
            }
        }
    }

    fn networks(&self, personality: &str) -> HashSet<IpNet> {
        networks_of(self.acls(), personality).into_iter().map(|it| it.net).collect()
    }

    /// Whether `earlier` relays for a network, and this configuration does not. Its first and last
    /// addresses are both tried, because one may be in a narrower network that still relays.
    async fn is_opened_by(&self, earlier: &Self, personality: &str, network: IpNet) -> bool {
        for client in [network.network(), network.broadcast()] {
            if earlier.relays_through(personality, client).await
                && !self.relays_through(personality, client).await
            {
                return true;
            }
        }
        false
    }

    async fn relays_through(&self, personality: &str, client: IpAddr) -> bool {
        for connection in self.connections_to(personality, client) {
            if self.becomes_relay_host(connection).await {
                return true;
            }
        }
        false
    }
}

/// Whether the value of an entry has a word that another one lacks, such as an address or a role.
fn grants_more(value: Option<&str>, other: Option<&str>) -> bool {
    let separators = [',', ' ', '\t'];
    let other_words: HashSet<&str> = other.unwrap_or_default().split(separators).collect();
    let mut words = value.unwrap_or_default().split(separators);
    words.any(|word| !word.is_empty() && !other_words.contains(word))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::POLICY;

    const SITE: &str = r#"
        qualify_domain "x.example"
        hosts "inside" { table "inside" }
        hosts "blocked" { table "blocked" }
        personality "mx" name="mx.x.example"
        acl "mx" { rcpt { deny hosts="+blocked"; accept hosts="+inside"; accept domains="x.example" } }
        routers { dnslookup "out" transport="smtp" }
        transports { smtp "smtp" }
    "#;

    fn site(tables: &[(&str, &str)]) -> Arc<Configuration> {
        let files = [(POLICY, SITE), ("tables/inside", ""), ("tables/blocked", "")];
        let files = files.iter().chain(tables);
        let files = files.map(|(path, text)| ((*path).to_owned(), Vec::from(*text)));
        Configuration::from_files(&files.collect()).unwrap()
    }

    #[tokio::test]
    async fn only_access_that_returns_is_named() {
        let earlier = site(&[
            ("tables/inside", "10.0.0.0/16\n192.168.1.0/24\n"),
            ("tables/blocked", "198.51.100.0/24\n"),
            (PASSWORDS, "anna $6$a$a\nben $6$b$b\ncarl $6$c$c\ndora *\n"),
            ("users/send_as", "anna a@x.example, b@x.example\nben c@x.example\n"),
            ("lists/choir/managers", "anna@x.example\nben@x.example\n"),
        ]);
        let now = site(&[
            ("tables/inside", "10.0.0.0/24\n192.168.1.0/24\n172.16.0.0/24\n"),
            ("tables/blocked", "192.168.1.7\n"),
            (PASSWORDS, "anna $6$a$a\nben $6$new$b\nemil $6$e$e\n"),
            ("users/send_as", "anna a@x.example\nben c@x.example d@x.example\n"),
            ("lists/choir/managers", "anna@x.example\n"),
        ]);
        let expected = [
            "relaying for 10.0.0.0/16",
            "relaying for 192.168.1.7/32",
            "the rights of anna in users/send_as",
            "the rights of ben@x.example in lists/choir/managers",
            "an earlier password of ben",
            "the removed password of carl",
        ];
        assert_eq!(now.revived_by(&earlier).await, expected);
        assert_eq!(now.revived_by(&now).await, [""; 0]);
    }
}
