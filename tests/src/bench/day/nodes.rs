//! Sets ppswitch up for the day.

use std::fs;

use super::{
    dkim::{Key, SELECTOR},
    world::{self, INSIDE, PORT, SITE, STORE},
};
use crate::{bench::Nodes, cluster::PATIENCE, hops, wait_for};

/// Publishes the zones, and gives the cluster its key and its policy.
pub(super) fn configure(nodes: &mut Nodes, key: &Key) {
    let cluster = nodes.cluster();
    for (name, zone) in world::zones(&key.record) {
        fs::write(cluster.dir().join(format!("dns/{name}.zone")), zone).unwrap();
    }
    // The name server reads all zones together, so it has the others when it has this record.
    hops::add_to_zone(cluster, "day MX 10 sink\n", "day");
    fs::write(cluster.dir().join("config/policy.kdl"), policy()).unwrap();
    // These addresses are those of the old policy's personalities.
    fs::write(cluster.dir().join("config/tables/addrparams"), "").unwrap();
    cluster.apply_config();
    let file = key.file.display().to_string();
    cluster.ctl_json(&["dkim", "add", SITE, "--selector", SELECTOR, "--key-file", &file]);
    wait_for("the key to sign", PATIENCE, || {
        (cluster.ctl_json(&["dkim", "list"])[0]["state"] == "signing").then_some(())
    });
    nodes.use_proxy_listeners();
}

/// Returns the rules of the starter policy that Postfix has, too. The policy of `ppswd dev` would
/// add callouts, DNS lists and delays. The name is one for which the nodes have a certificate.
fn policy() -> String {
    format!(
        r#"qualify_domain "{SITE}"
domains "local" "{SITE}"
hosts "inside" "{INSIDE}"
smtp_reserve_hosts "+inside"

personality "smart" name="mx.cam.ac.uk" hosts="+inside"
personality "mx" name="mx.cam.ac.uk"

acl "mx" {{
    rcpt {{
        require domains="+local" message="Relaying is not permitted"
        require verify="sender"
        require verify="recipient"
        accept
    }}
    data {{
        warn control="authentication-results"
        deny dmarc="reject permerror"
        defer dmarc="temperror"
        accept
    }}
}}
acl "smart" {{
    rcpt {{
        require hosts="+inside"
        require verify="recipient"
        accept
    }}
}}

routers {{
    manualroute "store" domains="+local" route="{STORE}" transport="smtp"
    dnslookup "internet" transport="smtp"
}}
transports {{
    smtp "smtp" port={PORT}
}}
"#
    )
}
