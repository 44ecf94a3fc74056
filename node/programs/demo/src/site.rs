//! The policy directory of `dev --policy`, and the clients and users with which it can be tried.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
};

use ppsw_mail::AddrSpec;
use ppsw_policy::{Configuration, Connection, Service};
use ppsw_sys::files;
use serde::{Deserialize, Serialize};

use super::{DevError, accounts};

/// The client on the Internet, as in the guides.
const INTERNET_CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 5));

/// The correspondent outside the site.
pub(super) const EXTERNAL_ADDRESS: &str = "you@elsewhere.example";

/// The table of users and their password hashes. A user without a password has `*`.
const PASSWORD_TABLE: &str = "users/passwd";

/// The facts about a policy that `dev.json` keeps.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Site {
    pub(super) domain: String,
    /// Example connections to the MX, the smarthost and the two submission services. Each of these
    /// four is `None` if the policy does not serve such clients.
    pub(super) mx: Option<Endpoints>,
    pub(super) smart: Option<Endpoints>,
    pub(super) submission: Option<Endpoints>,
    pub(super) submissions: Option<Endpoints>,
    /// Mail that the policy accepts.
    pub(super) examples: Vec<ExampleMail>,
    /// Sentences about the parts of this policy that the demo cannot run.
    pub(super) gaps: Vec<String>,
}

/// The addresses of a connection, as the policy sees them.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Endpoints {
    pub(super) client: IpAddr,
    pub(super) server: SocketAddr,
}

impl Endpoints {
    fn new(connection: &Connection) -> Self {
        Self { client: connection.client.ip(), server: connection.server }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ExampleMail {
    pub(super) direction: Direction,
    pub(super) sender: String,
    pub(super) recipient: String,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Direction {
    /// From the Internet to the MX.
    Incoming,
    /// From a relay host to the smarthost.
    Outgoing,
}

impl ExampleMail {
    pub(super) fn new(direction: Direction, sender: &str, recipient: &str) -> Self {
        Self { direction, sender: sender.to_owned(), recipient: recipient.to_owned() }
    }
}

/// A policy directory that has been read and compiled.
pub(super) struct Policy {
    files: BTreeMap<String, Vec<u8>>,
    configuration: Arc<Configuration>,
}

impl Policy {
    pub(super) fn read(dir: &Path) -> Result<Self, DevError> {
        let files =
            ppsw_policy_dir::read_tree(dir).map_err(|errors| ppsw_policy_dir::file_errors(&errors));
        let policy = files.and_then(|files| {
            Configuration::from_files(&files).map(|configuration| Self { files, configuration })
        });
        let policy = policy.map_err(|reports| {
            let all: Vec<String> = reports.iter().map(|report| format!("{report:?}")).collect();
            DevError::Policy { dir: PathBuf::from(dir), errors: all.join("\n") }
        })?;
        if policy.configuration.is_placeholder() {
            let errors = "expected ACLs and routers in policy.kdl, found none".to_owned();
            return Err(DevError::Policy { dir: PathBuf::from(dir), errors });
        }
        Ok(policy)
    }

    /// Returns the first users who have no password, and so get one for the demo.
    pub(super) fn example_users(&self) -> Vec<String> {
        let entries = self.configuration.tables().entries(PASSWORD_TABLE);
        let users = entries.filter(|(_, hash, _)| *hash == "*").map(|(user, ..)| user.to_owned());
        users.take(accounts::USERS.into()).collect()
    }

    /// Returns the names that need a certificate.
    pub(super) fn host_names(&self) -> BTreeSet<String> {
        let mut names = self.configuration.host_names();
        names.extend(self.configuration.client_certificate_names());
        names.retain(|name| is_plain(name));
        names
    }

    /// Copies the files into `dir`, with these users and hashes in the table of passwords.
    pub(super) fn copy_to(&self, dir: &Path, hashes: &[(String, String)]) -> io::Result<()> {
        for (name, content) in &self.files {
            files::write(&dir.join(name), content)?;
        }

        // In the copy, replace the `*` on the line of each example user. Line numbers start at 1.
        let Some(table) = self.files.get(PASSWORD_TABLE) else { return Ok(()) };
        let table = String::from_utf8_lossy(table);
        let mut lines: Vec<String> = table.split_inclusive('\n').map(str::to_owned).collect();
        for (user, _, line_number) in self.configuration.tables().entries(PASSWORD_TABLE) {
            if let Some((_, hash)) = hashes.iter().find(|(name, _)| name == user)
                && let Some(line) = lines.get_mut(line_number.saturating_sub(1))
            {
                *line = line.replacen('*', hash, 1);
            }
        }
        files::write(&dir.join(PASSWORD_TABLE), lines.concat().as_bytes())
    }

    /// Simulates sessions to find the clients and the mail that the policy accepts.
    pub(super) async fn site(&self) -> Site {
        let policy = &self.configuration;
        let mx = policy.example_connection(INTERNET_CLIENT, Service::Smtp);
        let addresses = self.own_addresses();

        // Find one example for each direction, with the first local address that works.
        let mut examples = Vec::new();
        let mut smart = None;
        for address in &addresses {
            smart = policy.example_relay(address, EXTERNAL_ADDRESS).await;
            if smart.is_some() {
                examples.push(ExampleMail::new(Direction::Outgoing, address, EXTERNAL_ADDRESS));
                break;
            }
        }
        for address in &addresses {
            if let Some(mx) = &mx
                && policy.would_accept(mx.clone(), EXTERNAL_ADDRESS, address).await
            {
                examples.push(ExampleMail::new(Direction::Incoming, EXTERNAL_ADDRESS, address));
                break;
            }
        }

        let submission = policy.example_connection(INTERNET_CLIENT, Service::Submission);
        let submissions = policy.example_connection(INTERNET_CLIENT, Service::Submissions);
        Site {
            domain: policy.options().qualify_domain.clone(),
            mx: mx.as_ref().map(Endpoints::new),
            smart: smart.as_ref().map(Endpoints::new),
            submission: submission.as_ref().map(Endpoints::new),
            submissions: submissions.as_ref().map(Endpoints::new),
            examples,
            gaps: self.gaps(),
        }
    }

    /// Returns addresses that probably exist at the site.
    fn own_addresses(&self) -> Vec<String> {
        let domain = &self.configuration.options().qualify_domain;
        let users = self.example_users().into_iter().take(1).chain(["postmaster".to_owned()]);
        users.map(|user| qualify(user, domain)).filter(|address| is_plain(address)).collect()
    }

    /// Describes the parts of the policy that the demo cannot run, one sentence for each.
    fn gaps(&self) -> Vec<String> {
        let mut gaps = Vec::new();
        let filters: Vec<&str> = self.configuration.used_filters().into_keys().collect();
        if !filters.is_empty() {
            gaps.push(format!("Mail passes these filters unchecked: {}.", filters.join(", ")));
        }
        let pipes = self.configuration.pipe_transports();
        if !pipes.is_empty() {
            let names = pipes.join(", ");
            gaps.push(format!("No programs run, so mail for these transports waits: {names}."));
        }
        if self.configuration.options().has_login_server() {
            gaps.push(format!(
                "Dovecot and saslauthd are not asked: logins need {PASSWORD_TABLE}."
            ));
        }
        gaps
    }
}

fn qualify(user: String, domain: &str) -> String {
    if AddrSpec::new(&user).parts().is_some() { user } else { format!("{user}@{domain}") }
}

/// Whether a name or address from the policy is safe in a file name and in a printed command.
pub(super) fn is_plain(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "@._-".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example(name: &str) -> Policy {
        Policy::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy").join(name))
            .unwrap()
    }

    #[tokio::test]
    async fn each_address_leads_to_its_personality_in_all_examples() {
        for name in ["starter", "microsoft365", "cambridge"] {
            let policy = example(name);
            let site = policy.site().await;
            for (ends, service, acl) in [
                (site.mx, Service::Smtp, "mx"),
                (site.smart, Service::Smtp, "smart"),
                (site.submission, Service::Submission, "submit"),
                (site.submissions, Service::Submissions, "submit"),
            ] {
                let ends = ends.unwrap_or_else(|| panic!("no {acl} in {site:?}"));
                let connection = Connection::new((ends.client, 1).into(), ends.server, service);
                let personality = policy.configuration.personality_of(connection.ends());
                assert_eq!(personality.acl, acl, "{site:?}");
            }
            assert_eq!(site.examples.len(), 2, "{site:?}");
        }
    }

    #[test]
    fn copy_differs_only_in_the_passwords() {
        let policy = example("starter");
        assert_eq!(policy.example_users(), ["anna", "ben"]);
        let hashes = accounts::hashes(&accounts::create(["ben".to_owned()])).unwrap();
        let dir = tempfile::tempdir().unwrap();
        policy.copy_to(dir.path(), &hashes).unwrap();
        let copy = Policy::read(dir.path()).unwrap();
        assert_eq!(copy.configuration.password_hash("ben"), Some(hashes[0].1.as_str()));
        assert_eq!(copy.example_users(), ["anna"]);
        for (name, content) in &policy.files {
            assert_eq!(copy.files[name] == *content, name != PASSWORD_TABLE, "{name}");
        }
    }
}
