//! A call of each verb in situations in which many fail: by a viewer, and while most nodes are
//! down.

use ppsw_tests::{client::send_message, cluster::PATIENCE, wait_for};

use super::{applications, balancer, certificates, rehearsal, stage::Stage};

/// The role that a verb requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum May {
    /// The verb contacts no cluster.
    Anybody,
    Viewer,
    Operator,
    Administrator,
}

/// The result of a verb while only one of three nodes is up.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Alone {
    /// Succeeds with this text in its output.
    Shows(&'static str),
    /// Shows this text, and exits with 5, because all partitions are unknown.
    Partly(&'static str),
    /// Fails with this exit code and text.
    Fails(i32, &'static str),
}

/// A call of a verb. Words in braces, such as `{config}` or `{id}`, stand for values that
/// [`prepare`] has stored.
pub(crate) struct Trial {
    verb: &'static str,
    rest: &'static str,
    pub(crate) may: May,
    pub(crate) alone: Alone,
}

/// The error for changes by the control group without a majority.
const NO_MAJORITY: Alone = Alone::Fails(3, CONTROL);
const CONTROL: &str = "the control group has no majority: nodes 2, 3 are down. Start them";
/// The error for new versions without a majority.
const UNPREPARED: Alone =
    Alone::Fails(3, "1 of 3 members are prepared, and 2 have to be; nothing has changed");
/// The error of verbs that change messages. Node 1 still leads its own partition, in vain.
const NOT_DONE: Alone = Alone::Fails(1, "partition 1 has no majority: nodes 2, 3 are down");

const fn trial(verb: &'static str, rest: &'static str, may: May, alone: Alone) -> Trial {
    Trial { verb, rest, may, alone }
}

/// All verbs. Add a line here for each new verb of `ppswctl`.
pub(crate) const TRIALS: &[Trial] = {
    use Alone::{Fails, Partly, Shows};
    use May::{Administrator, Anybody, Operator, Viewer};
    &[
        trial("completions", "bash", Anybody, Shows("_ppswctl")),
        trial("import postfix", "{postfix} --out {imported}", Anybody, Shows("complete")),
        trial("man", "{man}", Anybody, Shows("pages written")),
        trial("policy new", "{new} --domain a.test --hostname mx.a.test", Anybody, Shows("Wrote")),
        trial("policy check", "{config}", Anybody, Shows("good")),
        trial("policy test", "{config} --file {cases}", Anybody, Shows("1 test passed")),
        trial("policy replay", "{config} {mail-log}", Anybody, Shows("No change")),
        trial("status", "", Viewer, Partly("down")),
        trial("node list", "", Viewer, Shows("down")),
        trial("node remove", "3 --reason x", Administrator, Fails(1, "node 3 does not answer")),
        trial("placement show", "", Viewer, Shows("voters per partition: 3")),
        trial("placement set", "--voters 5", Administrator, NO_MAJORITY),
        trial("balancer show", "", Viewer, Shows("balancer: proxy")),
        trial("balancer config", "", Viewer, Fails(3, "node 2 does not answer")),
        trial(
            "balancer test",
            "--service-address 127.10.1.1 --port {port}",
            Viewer,
            Shows("reached node-1"),
        ),
        trial(
            "balancer set",
            "--balancer ipvs --service-address 127.10.0.11",
            Administrator,
            NO_MAJORITY,
        ),
        trial("balancer unset", "", Administrator, NO_MAJORITY),
        trial("drain", "1", Operator, Fails(1, "would have no majority without node 1")),
        trial("undrain", "1", Operator, NO_MAJORITY),
        trial(
            "rolling-restart",
            "--exec true --timeout 2s",
            Operator,
            Fails(4, "the cluster is not healthy"),
        ),
        trial("token create", "", Administrator, NO_MAJORITY),
        trial("token list", "", Administrator, Shows("expires")),
        trial("token revoke", "{token}", Administrator, NO_MAJORITY),
        trial("credentials create", "bert --role viewer --out {bert}", Administrator, NO_MAJORITY),
        trial("credentials list", "", Administrator, Shows("viewer")),
        trial("credentials revoke", "viewer", Administrator, NO_MAJORITY),
        trial("ca rotate", "", Administrator, NO_MAJORITY),
        trial("ca retire", "", Administrator, Fails(1, "there is only one CA")),
        trial("top", "--count 1", Viewer, Partly("of them unconfirmed")),
        trial("events", "--since 1h --for 10s", Viewer, Shows("leader")),
        trial("trace", "--for 1s", Administrator, Shows("")),
        trial("log", "--id {id}", Viewer, Shows("sender@example.org")),
        trial("traffic", "", Viewer, Shows("accepted")),
        trial("queue groups", "", Viewer, Partly("0 messages")),
        trial("queue summary", "", Viewer, Partly("messages are unconfirmed")),
        trial("queue list", "", Viewer, Partly("<sender@example.org> *** unconfirmed ***")),
        trial("queue show", "{id}", Viewer, Partly("sender@example.org")),
        trial("queue cat", "{id}", Administrator, Shows("Received: ")),
        trial("queue rules", "", Viewer, Shows("suspend")),
        trial("queue cancel", "{rule}", Operator, NO_MAJORITY),
        trial("queue retry", "{id}", Operator, NOT_DONE),
        trial("queue hold", "{id}", Operator, NOT_DONE),
        trial("queue release", "{id}", Operator, NOT_DONE),
        trial("queue bounce", "{id} --reason x", Operator, NOT_DONE),
        trial("queue drop", "{id} --reason x", Operator, NOT_DONE),
        trial("queue redirect", "{id} --to b@example.org --reason x", Administrator, NOT_DONE),
        trial("suspend", "other.example --reason x", Operator, NO_MAJORITY),
        trial("resume", "suspended.example", Operator, NO_MAJORITY),
        trial("soft-bounce", "--for 1h", Operator, NO_MAJORITY),
        trial("shed set", "mx 10% --reason x", Operator, NO_MAJORITY),
        trial("shed list", "", Viewer, Shows("smart 1%")),
        trial("shed clear", "smart", Operator, NO_MAJORITY),
        trial("user lock", "anna --reason x", Operator, NO_MAJORITY),
        trial("user unlock", "spqr9", Operator, NO_MAJORITY),
        trial("user list", "", Viewer, Shows("spqr9")),
        trial("user show", "spqr7", Administrator, Fails(5, "a part of the quarantine")),
        trial("user rename", "spqr7 spqr8 --dry-run", Administrator, Shows("would be done")),
        trial("user remove", "spqr7", Administrator, NO_MAJORITY),
        trial("user restore", "spqr7", Administrator, Fails(1, "no earlier choices")),
        trial("application add", "tickets --senders @cam.ac.uk", Administrator, NO_MAJORITY),
        trial("application set", "shop --recipients-per-hour 5", Administrator, NO_MAJORITY),
        trial("application rotate", "shop", Administrator, NO_MAJORITY),
        trial("application remove", "shop", Administrator, NO_MAJORITY),
        trial("application list", "", Viewer, Shows("shop@cam.ac.uk")),
        trial("application suppressions", "shop", Viewer, Shows("address")),
        trial("dkim add", "example.org", Administrator, NO_MAJORITY),
        trial(
            "certificates set",
            "a.example --cert-file {certificate} --key-file {key}",
            Administrator,
            NO_MAJORITY,
        ),
        trial(
            "certificates order",
            "a.example --directory https://127.0.0.1:1/dir --agree-tos",
            Administrator,
            NO_MAJORITY,
        ),
        trial("certificates list", "", Viewer, Shows("no certificates")),
        trial("certificates remove", "a.example", Administrator, Fails(1, "has no certificate")),
        trial("dkim list", "", Viewer, Shows("no keys")),
        trial("dns records", "example.org", Viewer, Shows("v=spf1")),
        trial("dns reports", "example.org", Viewer, Shows("no reports")),
        trial("dns check", "example.org", Viewer, Fails(1, "the DNS has")),
        trial("dkim rotate", "example.org", Administrator, NO_MAJORITY),
        trial("dkim remove", "example.org", Administrator, Fails(1, "has no such key")),
        trial("secrets rotate", "", Administrator, NO_MAJORITY),
        trial("backup", "{new-backup} --passphrase-file {passphrase}", Administrator, NO_MAJORITY),
        trial(
            "restore",
            "{backup} --passphrase-file {passphrase} --replace",
            Administrator,
            UNPREPARED,
        ),
        trial("clients list", "", Viewer, Shows("client network")),
        trial("clients forget", "192.0.2.7", Operator, Shows("192.0.2.0/24 has no reputation")),
        trial(
            "destination show",
            "none.example",
            Viewer,
            Fails(3, "no answer from node 2 and node 3"),
        ),
        trial(
            "destination forget",
            "none.example",
            Operator,
            Fails(3, "no answer from node 2 and node 3"),
        ),
        trial("domains list", "", Viewer, Shows("botolph.cam.ac.uk")),
        trial("domains show", "botolph.cam.ac.uk", Viewer, Shows("botolph.cam.ac.uk")),
        trial(
            "domains set",
            "lists.cam.ac.uk --aliases {aliases} --force",
            Administrator,
            UNPREPARED,
        ),
        trial("domains reset", "lists.cam.ac.uk", Administrator, UNPREPARED),
        trial("domains unset", "botolph.cam.ac.uk", Administrator, NO_MAJORITY),
        trial("domains fetch", "botolph.cam.ac.uk", Administrator, Fails(1, CONTROL)),
        trial("domains check", "botolph.cam.ac.uk", Viewer, Shows("botolph.cam.ac.uk")),
        trial("route", "a@example.org", Viewer, Shows("=> a@example.org")),
        trial(
            "session",
            "--client 127.0.0.1 --server 127.10.1.2",
            Viewer,
            Shows("Nothing was accepted or sent."),
        ),
        trial("policy push", "{other} --reason x", Administrator, UNPREPARED),
        trial("policy confirm", "", Operator, NO_MAJORITY),
        trial("policy diff", "1 active", Administrator, Shows("")),
        trial("policy pull", "{pulled}", Administrator, Shows("of version")),
        trial("tables push", "{other} --reason x", Administrator, UNPREPARED),
        trial("tables versions", "", Viewer, Shows("active")),
        trial("tables diff", "1 active", Administrator, Shows("")),
        trial("tables rollback", "1 --reason x", Administrator, UNPREPARED),
        trial("tables get", "domainlist cam.ac.uk", Administrator, Shows("cam.ac.uk")),
        trial("tables export", "domainlist", Administrator, Shows("cam.ac.uk")),
        trial("tables status", "", Viewer, Shows("does not answer")),
        trial("tables set", "nocallout {members} --force", Administrator, UNPREPARED),
        trial("tables refresh", "", Operator, Fails(3, "nodes 2, 3 are down")),
        trial("tables reset", "nocallout", Administrator, UNPREPARED),
        trial("lists list", "", Viewer, Shows("punting")),
        trial("lists set", "punting --members {members} --force", Administrator, UNPREPARED),
        trial("lists reset", "punting", Administrator, UNPREPARED),
    ]
};

impl Trial {
    /// Name of the verb, such as `queue-hold`.
    pub(crate) fn name(&self) -> String {
        self.verb.replace(' ', "-")
    }

    pub(crate) fn arguments(&self, stage: &Stage) -> Vec<String> {
        let words = self.verb.split(' ').chain(self.rest.split_whitespace());
        words
            .map(|word| match word.strip_circumfix('{', '}') {
                Some(name) => stage.names[name].clone(),
                None => word.to_owned(),
            })
            .collect()
    }
}

/// Creates the objects that the calls above refer to.
pub(crate) fn prepare(stage: &mut Stage) {
    stage.cluster.kill_sink();
    let (smart, to) = (stage.cluster.node(1).smart, "a@example.org");
    send_message(smart, "sender@example.org", &[to], b"Subject: x\r\n\r\nx\r\n").unwrap();
    let id = wait_for("a message in the queue", PATIENCE, || {
        let list = stage.cluster.ctl_json(&["queue", "list"]);
        Some(list[0]["id"].as_str()?.to_owned())
    });
    let suspend = ["suspend", "suspended.example", "--reason", "a trial"];
    let rule = stage.cluster.ctl_json(&suspend)[0]["id"].to_string();
    stage.cluster.ctl_json(&["shed", "set", "smart", "1%", "--reason", "a trial"]);
    // A new cluster has to find out that all its nodes can do this.
    wait_for("a locked user", PATIENCE, || {
        let (code, _) = stage.cluster.ctl(&["user", "lock", "spqr9", "--reason", "a trial"]);
        (code == 0).then_some(())
    });
    stage.cluster.ctl_json(&balancer::SET);
    stage.cluster.ctl_json(&applications::ADD);
    let token = stage.cluster.ctl_json(&["token", "create"])["id"].as_str().unwrap().to_owned();
    let password = stage.file("password", "secret\n");
    // No server listens at this address.
    let url = "https://127.0.0.1:1/aliases";
    let fetched = ["--url", url, "--user", "u", "--password-file", &password];
    stage.cluster.ctl_json(&[&["domains", "set", "botolph.cam.ac.uk"], &fetched[..]].concat());
    // Create changes that the verbs can revert.
    let second = stage.changed_config("second");
    stage.cluster.ctl_json(&["tables", "push", &second, "--reason", "a trial"]);
    let few = stage.file("few", "a@example.org\nb@example.org\n");
    stage.cluster.ctl_json(&["lists", "set", "punting", "--members", &few]);
    stage.cluster.ctl_json(&["tables", "set", "nocallout", &few, "--force"]);
    let few = stage.file("few-aliases", "one: a@example.org\ntwo: b@example.org\n");
    stage.cluster.ctl_json(&["domains", "set", "lists.cam.ac.uk", "--aliases", &few]);
    let backup = stage.path("backup").display().to_string();
    stage.cluster.ctl_json(&["backup", &backup, "--passphrase-file", &password]);
    let [certificate, key] = certificates::files(stage, "a.example");
    for (name, value) in [
        ("certificate", certificate),
        ("key", key),
        ("new-backup", format!("{backup}.new")),
        ("backup", backup),
        ("passphrase", password),
        ("id", id),
        ("port", stage.cluster.node(1).mx.port().to_string()),
        ("rule", rule),
        ("token", token),
        ("config", stage.config()),
        ("cases", stage.file("cases.kdl", rehearsal::CASES)),
        ("mail-log", stage.file("mail.log", rehearsal::LOG)),
        ("other", stage.changed_config("other")),
        ("postfix", concat!(env!("CARGO_MANIFEST_DIR"), "/postfix/gateway").to_owned()),
        ("imported", stage.path("gateway").display().to_string()),
        ("new", stage.path("new-policy").display().to_string()),
        ("pulled", stage.path("pulled").display().to_string()),
        ("man", stage.path("man").display().to_string()),
        ("bert", stage.path("bert").display().to_string()),
        ("members", stage.file("members", "c@example.org\nd@example.org\n")),
        ("aliases", stage.file("aliases", "someone: a@example.org\n")),
    ] {
        stage.names.insert(name, value);
    }
}
