//! A stranger's mail that a Sieve rule sends back to us is treated like mail behind an alias.

use std::{fs, net::SocketAddr};

use ppsw_tests::{cluster::PATIENCE, hops::Dovecot, sink::field, wait_for};

use super::{ANNA, BEN, STRANGER, Site, USER, arrived, letter, text_of};

const SCRIPT: &str = r#"
if header :contains "Subject" "spam" { redirect "refused-private@far.example"; }
else { redirect "private@far.example"; }
"#;

/// Publishes our key, and records that let nobody send for either domain.
fn publish(site: &Site) {
    let keys = site.cluster.ctl_json(&["dkim", "add", "example.edu", "--selector", "one"]);
    let value = keys[0]["value"].as_str().unwrap().as_bytes();
    let pieces = value.chunks(200).map(|it| format!(" \"{}\"", String::from_utf8_lossy(it)));
    let key = format!("one._domainkey TXT{}\n", String::from_iter(pieces));
    for (domain, records) in [("far.example", ""), ("example.edu", &key)] {
        let zone = format!(
            "$TTL 1\n@ SOA ns.{domain}. postmaster.{domain}. 1 60 60 60 1\n@ NS ns.{domain}.\n\
             @ TXT \"v=spf1 -all\"\n{records}"
        );
        fs::write(site.cluster.dir().join(format!("dns/{domain}.zone")), zone).unwrap();
    }
    wait_for("the key to sign", PATIENCE, || {
        (site.cluster.ctl_json(&["dkim", "list"])[0]["state"] == "signing").then_some(())
    });
}

#[test]
#[ignore = "needs root, and Dovecot with Sieve"]
fn sieve_redirect_is_treated_like_an_alias() {
    let site = Site::new();
    let address = SocketAddr::from(([127, 10, 0, 95], 2_424));
    let dovecot = Dovecot::start_with_sieve(address, SCRIPT, site.cluster.node(1).smart);
    dovecot.set_users(&[("ben", 0)]);
    site.write_users(&["anna", "ben"], address);
    site.cluster.apply_config();
    publish(&site);

    site.send_from_outside(ANNA, BEN, &letter(ANNA, "forged", ""));
    assert_eq!(field(&arrived(&site.far, "forged").data, "DKIM-Signature"), None);
    site.send_from_inside(ANNA, BEN, letter(ANNA, "genuine", "").as_bytes());
    assert!(text_of(&arrived(&site.far, "genuine")).contains("d=example.edu"));

    let fields = format!("Resent-From: {USER}\r\n");
    assert_eq!(site.submit(BEN, &letter(ANNA, "passed-on", &fields)), 250);
    assert_eq!(field(&arrived(&site.far, "passed-on").data, "DKIM-Signature"), None);

    let fields = "To: undisclosed-recipients\r\nDKIM-Signature: v=1; d=far.example; h=to\r\n";
    site.send_from_outside(STRANGER, BEN, &letter(STRANGER, "signed", fields));
    let copy = arrived(&site.far, "signed");
    assert!(copy.mail.contains("<SRS0=") && text_of(&copy).contains(fields), "{copy:?}");
    assert_eq!(field(&copy.data, "Date"), None);

    site.send_from_outside(STRANGER, BEN, &letter(STRANGER, "spam", ""));
    let bounce = wait_for("the bounce", PATIENCE, || {
        site.far.complete().into_iter().find(|it| it.rcpts.concat().contains(STRANGER))
    });
    let text = text_of(&bounce);
    assert!(
        text.contains(BEN) && !text.contains("private@") && !text.contains("\nHello"),
        "{text}"
    );
}

#[test]
fn postmaster_hears_once_of_bounces_for_senders_that_do_not_exist() {
    let site = Site::new();
    site.cluster.apply_config();
    for sender in ["scanner@example.edu", "printer@example.edu", BEN] {
        site.send_from_inside(sender, "refused@far.example", letter(sender, "scan", "").as_bytes());
    }
    let summary = arrived(&site.store, "Bounces that could not be delivered");
    let text = text_of(&summary);
    assert!(summary.rcpts.concat().contains(ANNA), "{summary:?}");
    assert!(text.contains("scanner@") && !text.contains(BEN), "{text}");
}
