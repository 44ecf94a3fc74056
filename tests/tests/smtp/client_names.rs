//! Host names of clients, as the DNS server of a `dev` cluster returns them.

use std::net::IpAddr;

use ppsw_tests::{
    client::Client,
    cluster::{Cluster, PATIENCE},
    wait_for,
};

#[test]
fn dev_clients_have_their_documented_names() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    for (address, name) in [
        ([127, 0, 0, 1], "127-0-0-1.host.example "),
        ([127, 100, 7, 8], "127-100-7-8.host.example "),
        ([127, 200, 0, 5], "127-200-0-5.host.example "),
        ([127, 200, 128, 5], ""),
    ] {
        let address = IpAddr::from(address);
        let mut client = Client::connect_from(address, cluster.node(1).mx).unwrap();
        client.ehlo().unwrap();
        let reply = client.send("a@example.org", &["postmaster@cam.ac.uk"], b"x\r\n").unwrap();
        assert_eq!(reply.code, 250, "{reply:?}");
        client.quit();
        let arrival = wait_for("the message in mainlog", PATIENCE, || {
            let log = std::fs::read_to_string(cluster.node_dir(1).join("log/mainlog")).unwrap();
            let client = format!("[{address}]");
            let arrival = |line: &&str| line.contains(" <= ") && line.contains(&client);
            log.lines().find(arrival).map(str::to_owned)
        });
        let host = arrival.split(" H=").nth(1).unwrap();
        // The parentheses contain the name in EHLO.
        assert_eq!(host.split('(').next().unwrap(), name, "{arrival}");
    }
}
