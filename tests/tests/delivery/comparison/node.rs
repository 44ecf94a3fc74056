//! The node that is compared with another server.

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use ppsw_tests::{
    cluster::{Cluster, PATIENCE},
    wait_for,
};
use serde_json::Value;

use super::{
    Server,
    world::{RESOLVER, id_in},
};

pub(crate) struct Node {
    cluster: Cluster,
}

impl Node {
    pub(crate) fn start() -> Self {
        let mut cluster = Cluster::start_with(&["--nodes", "1"]);
        let path = cluster.node_dir(1).join("ppswd.toml");
        let settings = fs::read_to_string(&path).unwrap();
        fs::write(path, settings.replace(&cluster.file.dns.to_string(), RESOLVER)).unwrap();
        cluster.terminate(1);
        cluster.restart(1);
        cluster.wait_ready(1);
        Self { cluster }
    }

    /// Imports a configuration of Postfix, makes it the node's policy, and returns the policy directory.
    pub(crate) fn import(&self, from: &Path) -> PathBuf {
        self.replace_policy(|out| {
            let [from, out] = [from, out].map(|path| path.to_str().unwrap());
            let (code, text) = self.cluster.ctl(&[
                "import",
                "postfix",
                from,
                "--out",
                out,
                "--no-local-mailboxes",
            ]);
            assert_eq!(code, 0, "{text}");
        })
    }

    /// Lets a function write the node's policy directory, and returns its path.
    pub(crate) fn replace_policy(&self, write: impl FnOnce(&Path)) -> PathBuf {
        let (cluster, out) = (&self.cluster, self.cluster.dir().join("config"));
        cluster.ctl_json(&["queue", "drop", "--all", "--reason", "next configuration", "--yes"]);
        fs::remove_dir_all(&out).unwrap();
        write(&out);
        let (code, text) = cluster.ctl(&["policy", "check", out.to_str().unwrap()]);
        assert_eq!(code, 0, "{text}");
        cluster.apply_config();
        // The policy of another site refuses the recent mail, which looks like a wrong push.
        if let Some(rule) = cluster.ctl_json(&["status"])["push_grace"]["rule"].as_u64() {
            cluster.ctl_json(&["queue", "cancel", &rule.to_string()]);
        }
        out
    }
}

impl Server for Node {
    fn address(&self, submission: bool) -> SocketAddr {
        let node = self.cluster.node(1);
        if submission { node.submission } else { node.mx }
    }

    fn settle(&self) -> BTreeSet<String> {
        let ids = |arguments: &[&str]| -> BTreeSet<String> {
            let list = self.cluster.ctl_json(&[&["queue", "list"], arguments].concat());
            let is_tried = |recipient: &Value| {
                recipient["last_error"].as_str().is_some_and(|error| !error.is_empty())
            };
            let rests = |message: &&Value| {
                let mut open = message["recipients"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .filter(|one| one["state"] != "delivered");
                arguments.is_empty()
                    || arguments[1] == "held"
                    || open.all(|one| is_tried(one) || one["state"] == "failed")
            };
            list.as_array()
                .unwrap()
                .iter()
                .filter(rests)
                .map(|message| message["id"].as_str().unwrap().to_owned())
                .collect()
        };
        let mut before = None;
        let waiting = wait_for("the queue of the node", PATIENCE, || {
            let resting = &ids(&["--state", "held"]) | &ids(&["--state", "deferred"]);
            let all = Some(ids(&[])).filter(|all| *all == resting);
            std::mem::replace(&mut before, all.clone())
                .filter(|before| Some(before) == all.as_ref())
        });
        waiting.iter().filter_map(|id| id_in(&self.cluster.ctl(&["queue", "cat", id]).1)).collect()
    }
}
