//! A node finds a service by its short name, with the search list of a pod.

use std::{fs, process::Command};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    wait_for,
};

const RESOLV_CONF: &str = "search other.example.org svc.example.org\noptions ndots:5\n";

#[test]
#[ignore = "needs root"]
fn store_is_found_by_its_short_name_but_no_recipient_domain_is() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let (dir, store) = (cluster.dir(), cluster.file.sink.lmtp);
    fs::write(dir.join("dns/svc.example.org.zone"), format!("* 60 A {}\n", store.ip())).unwrap();
    fs::write(dir.join("dns/other.example.org.zone"), "www 60 A 127.0.0.1\n").unwrap();
    let routers = format!(
        r#"routers {{
        manualroute "written" local-parts="written" route="dovecot:{0}" transport="hermes_lmtp"
        manualroute "chosen" local-parts="chosen" route="{{domain}}:{0}" transport="hermes_lmtp"
        "#,
        store.port()
    );
    let policy = fs::read_to_string(dir.join("config/policy.kdl")).unwrap();
    fs::write(dir.join("config/policy.kdl"), policy.replacen("routers {\n", &routers, 1)).unwrap();
    cluster.apply_config();

    // The node keeps its `dns` setting, so only the search list comes from this file.
    fs::write(dir.join("resolv.conf"), RESOLV_CONF).unwrap();
    let mut unshare = Command::new("unshare");
    let script = "mount --bind \"$0\" /etc/resolv.conf && exec \"$@\"";
    unshare.args(["--mount", "sh", "-c", script]).arg(dir.join("resolv.conf"));
    cluster.terminate(1);
    cluster.restart_through(1, unshare);
    cluster.wait_ready(1);

    let trace = cluster.ctl(&["route", "written@example.org"]).1;
    assert!(trace.contains(&format!("A dovecot.svc.example.org: {}", store.ip())), "{trace}");
    let content = b"Subject: x\r\n\r\nx\r\n";
    send_message(cluster.node(1).smart, "a@example.org", &["written@example.org"], content)
        .unwrap();
    let mut maildir = cluster.maildir();
    wait_for("the delivery", PATIENCE, || maildir.messages().next().map(drop));

    for address in ["chosen@gone.other.example.org", "anybody@gone.other.example.org"] {
        let (code, trace) = cluster.ctl(&["route", address]);
        assert!(
            code != 0 && trace.contains("no such domain") && !trace.contains("svc."),
            "{trace}"
        );
    }
}
