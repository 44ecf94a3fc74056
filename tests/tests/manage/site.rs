//! A development cluster that runs the policy with which a new site begins.

use std::{
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Command,
};

use ppsw_tests::cluster::Cluster;

/// `doveadm pw -s SSHA -p secret`.
pub(crate) const HASH: &str = "{SSHA}VsaKD7+4jp6oIsGglETLAoDQo7twb/lS";

/// A name for which the development cluster has a certificate.
pub(crate) const HOST: &str = "smtp.hermes.cam.ac.uk";

pub(crate) const STRANGER: Ipv4Addr = Ipv4Addr::new(127, 200, 0, 9);

const OPTIONS: &str = r#"
organisation "University of Example"
time_zone "Asia/Tokyo"
user_pages "spam mail lists passwords"
hold_expiry "30d"
"#;

pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    pub(crate) config: PathBuf,
}

impl Site {
    pub(crate) fn start() -> Self {
        Self::start_on(1)
    }

    fn start_on(nodes: u64) -> Self {
        let cluster = Cluster::start_with(&["--nodes", &nodes.to_string()]);
        let config = cluster.dir().join("config");
        fs::remove_dir_all(&config).unwrap();
        Self { cluster, config }
    }

    pub(crate) fn from_example(name: &str) -> Self {
        Self::from_example_on(name, 1)
    }

    pub(crate) fn from_example_on(name: &str, nodes: u64) -> Self {
        let site = Self::start_on(nodes);
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(name);
        let copied = Command::new("cp").arg("-r").arg(source).arg(&site.config).status();
        assert!(copied.unwrap().success());
        site
    }

    pub(crate) fn write(&self, path: &str, text: &str) {
        let path = self.config.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    pub(crate) fn policy(&self) -> String {
        fs::read_to_string(self.config.join("policy.kdl")).unwrap()
    }

    pub(crate) fn edit(&self, old: &str, new: &str) {
        let policy = self.policy();
        assert!(policy.contains(old), "the policy lacks {old:?}:\n{policy}");
        self.write("policy.kdl", &policy.replace(old, new));
    }

    /// Replaces the transports, which end the example, with ones that reach the sink.
    pub(crate) fn deliver_to_sink(&self, store: &str) {
        let port = self.cluster.file.sink.smtp.port();
        let policy = self.policy();
        let (rest, _) = policy.split_once("\ntransports {").unwrap();
        let transports = format!("smtp {store:?} port={port}; smtp \"smtp\" port={port}");
        self.write("policy.kdl", &format!("{rest}\ntransports {{ {transports} }}\n"));
    }

    /// Turns the pages on, as the guide says, for a user and a member of the help desk.
    pub(crate) fn offer_pages(&self, domains: &str, user: &str, desk: &str) {
        self.write("policy.kdl", &format!("{}{OPTIONS}user_domains {domains:?}\n", self.policy()));
        self.write("users/passwd", &format!("{user} {HASH}\n{desk} {HASH}\n"));
        self.write("users/helpdesk", &format!("{desk}\n"));
        self.cluster.apply_config();
        self.cluster.wait_ready(1);
    }
}
