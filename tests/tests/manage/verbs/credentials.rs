//! Credentials: the verbs for them and for the CA, invalid ones, and nodes that cannot be reached.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
};

use ppsw_tests::{cluster::PATIENCE, process::program, wait_for};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair,
};
use serde_json::Value;

use super::stage::{Stage, assert_readable, said};

pub(crate) fn create(stage: &mut Stage) {
    if stage.lacks_features() {
        return;
    }
    let out = |name: &str| stage.path(name).display().to_string();
    let (anna, bert) = (out("anna"), out("bert"));
    let create = ["credentials", "create", "anna", "--role", "operator", "--out", &anna];
    stage.human(0, &create, &["credential anna (operator) is in", "expires 20"]);
    stage.human(2, &create, &["key.pem exists: choose another directory"]);
    let create =
        ["credentials", "create", "bert", "--role", "viewer", "--for", "1h", "--out", &bert];
    let fields = ["name", "role", "state", "by", "created", "expires", "directory"];
    assert_eq!(stage.json(0, &create, &fields)["state"], "valid");
    let long = out("long");
    let create = ["credentials", "create", "c", "--role", "admin", "--for", "99y", "--out", &long];
    stage.human(1, &create, &["from a minute to ten years"]);
}

pub(crate) fn list(stage: &mut Stage) {
    if stage.lacks_features() {
        return;
    }
    stage.human(0, &["credentials", "list"], &["anna", "operator", "valid", "admin", "viewer"]);
    let fields = ["name", "role", "state", "by", "created", "expires", "revoked", "revoked_by"];
    let list = stage.json(0, &["credentials", "list"], &fields);
    assert_eq!(list.as_array().unwrap().len(), 4, "{list}");
}

pub(crate) fn revoke(stage: &mut Stage) {
    if stage.lacks_features() {
        return;
    }
    stage.human(0, &["credentials", "revoke", "anna"], &["credential anna: revoked"]);
    stage.json(0, &["credentials", "revoke", "bert"], &["name", "revoked"]);
    stage.human(1, &["credentials", "revoke", "carl"], &["there is no credential \"carl\""]);
    stage.human(1, &["credentials", "revoke", "admin"], &["last valid admin", "--force"]);
}

pub(crate) fn dkim_add(stage: &mut Stage) {
    if stage.lacks_features() {
        return;
    }
    let add = |domain| ["dkim", "add", domain, "--selector", "s1"];
    let zone_line = "s1._domainkey.a.example. IN TXT ( \"v=DKIM1; k=rsa; p=";
    stage.human(0, &add("a.example"), &["waiting for this record", zone_line]);
    stage.human(1, &add("a.example"), &["the key s1 of a.example waits", "remove the key first"]);
    stage.human(1, &add("a b"), &["is not a domain"]);
    let wrong = stage.file("wrong.pem", "garbage");
    let import = ["dkim", "add", "b.example", "--key-file", &wrong];
    stage.human(1, &import, &["expected an unencrypted private key"]);
    if !stage.predates_0_6() {
        let empty = stage.file("empty.pem", "");
        stage.human(2, &["dkim", "add", "b.example", "--key-file", &empty], &["is empty"]);
    }
    let fields = ["domain", "selector", "record", "value", "state"];
    let keys = stage.json(0, &[&add("b.example")[..], &["--ed25519"]].concat(), &fields);
    assert_eq!(keys.as_array().unwrap().len(), 2, "{keys}");
}

pub(crate) fn dkim_list(stage: &mut Stage) {
    if stage.lacks_features() {
        return;
    }
    stage.human(0, &["dkim", "list"], &["a.example s1", "s1-ed25519._domainkey.b.example. IN TXT"]);
    let keys = stage.json(0, &["dkim", "list"], &["domain", "selector", "state"]);
    assert!(keys.as_array().unwrap().iter().all(|key| key["state"] == "waiting"), "{keys}");
}

pub(crate) fn dns_records(stage: &mut Stage) {
    if stage.predates_0_3() {
        return;
    }
    stage.human(0, &["dns", "records", "a.example"], &["a.example. IN MX 10 mx.cam.ac.uk."]);
    stage.json(0, &["dns", "records", "a.example"], &["zone"]);
    stage.human(1, &["dns", "records", "a b"], &["expected a domain"]);
}

pub(crate) fn dns_reports(stage: &mut Stage) {
    if stage.predates_0_3() {
        return;
    }
    stage.human(0, &["dns", "reports", "a.example"], &["no reports have arrived"]);
    assert_eq!(stage.json(0, &["dns", "reports", "a.example"], &[]).to_string(), "[]");
}

pub(crate) fn dns_check(stage: &mut Stage) {
    if stage.predates_0_3() {
        return;
    }
    stage.human(1, &["dns", "check", "cam.ac.uk"], &["There is no SPF record", "v=spf1"]);
    stage.json(1, &["dns", "check", "cam.ac.uk"], &["domain", "check", "state", "message"]);
}

pub(crate) fn dkim_rotate(stage: &mut Stage) {
    if stage.lacks_features() {
        return;
    }
    stage.human(1, &["dkim", "rotate", "c.example"], &["c.example has no key", "dkim add"]);
    stage.failure(1, &["dkim", "rotate", "a.example"], "the key s1 of a.example waits");
}

pub(crate) fn dkim_remove(stage: &mut Stage) {
    if stage.lacks_features() {
        return;
    }
    stage.human(0, &["dkim", "remove", "a.example"], &["removed s1._domainkey.a.example"]);
    stage.human(1, &["dkim", "remove", "a.example"], &["a.example has no such key"]);
    let removed = stage.json(0, &["dkim", "remove", "b.example"], &["domain", "selector"]);
    assert_eq!(removed.as_array().unwrap().len(), 2, "{removed}");
}

pub(crate) fn backup(stage: &mut Stage) {
    // The node that is asked may be too old to know the call.
    if stage.predates_0_3() {
        return;
    }
    let (file, passphrase) = (stage.path("backup"), stage.file("passphrase", "open sesame\n"));
    let backup = ["backup", file.to_str().unwrap(), "--passphrase-file", &passphrase];
    stage.human(0, &backup, &["._domainkey.", "was written"]);
    stage.json(0, &backup, &["cluster", "created", "pushed_files", "dkim_keys"]);
}

pub(crate) fn restore(stage: &mut Stage) {
    if stage.predates_0_3() {
        return;
    }
    let (file, passphrase) = (stage.path("backup"), stage.file("passphrase", "open sesame\n"));
    let restore = ["restore", file.to_str().unwrap(), "--passphrase-file", &passphrase];
    stage.human(1, &restore, &["this one has DKIM keys", "--replace"]);
    stage.json(0, &[&restore[..], &["--dry-run"]].concat(), &["changed_tables", "credentials"]);
}

pub(crate) fn rotate_secret(stage: &mut Stage) {
    if stage.lacks_features() {
        return;
    }
    stage.human(0, &["secrets", "rotate"], &["is now used for SRS and BATV tags"]);
    stage.json(0, &["secrets", "rotate"], &["number", "by", "created"]);
}

pub(crate) fn rotate(stage: &mut Stage) {
    if stage.lacks_features() {
        return;
    }
    stage.human(0, &["ca", "rotate"], &["new CA: ppswitch cluster", "ppswctl ca retire"]);
    stage.failure(1, &["ca", "rotate"], "the CA is already being replaced");
    if stage.predates_0_4() {
        // An older node signs with the old CA until it has stored the new one.
        let (code, text) = retire_once_nodes_have_new_ca(stage);
        assert!(code == 1 && text.contains("with the old CA: admin, viewer."), "{text}");
    }
    // Replaces the credentials that the other cases use.
    for role in ["admin", "viewer"] {
        let (new, old) = (stage.path(&format!("new-{role}")), stage.cluster.dir().join(role));
        let out = new.display().to_string();
        stage.cluster.ctl_json(&["credentials", "create", role, "--role", role, "--out", &out]);
        for file in ["ca.pem", "cert.pem", "key.pem"] {
            fs::copy(new.join(file), old.join(file)).unwrap();
        }
    }
}

pub(crate) fn retire(stage: &mut Stage) {
    if stage.lacks_features() {
        return;
    }
    let (code, text) = retire_once_nodes_have_new_ca(stage);
    assert_eq!(code, 0, "{text}");
    stage.human(1, &["ca", "retire"], &["there is only one CA"]);
    stage.failure(1, &["ca", "retire"], "there is only one CA");
}

/// Repeats `ca retire` while it waits for a node, and returns its last exit code and output.
fn retire_once_nodes_have_new_ca(stage: &Stage) -> (i32, String) {
    wait_for("all nodes to use the new CA", PATIENCE, || {
        let (code, text) = stage.cluster.ctl(&["ca", "retire"]);
        (!text.contains("has no certificate of the new CA yet")).then_some((code, text))
    })
}

pub(crate) fn bad_ones_are_told(stage: &Stage) {
    let own = stage.cluster.dir().join("admin");
    let theirs = another_cluster(stage);
    let with = |name: &str, files: [(&str, Vec<u8>); 3]| {
        let dir = stage.path(name);
        fs::create_dir(&dir).unwrap();
        files.iter().for_each(|(file, text)| fs::write(dir.join(file), text).unwrap());
        dir
    };
    let read = |dir: &Path, name: &str| fs::read(dir.join(name)).unwrap();
    let garbage = b"nonsense".to_vec();
    let (old, old_key) = expired(stage);
    let mixed = [
        ("ca.pem", read(&own, "ca.pem")),
        ("cert.pem", read(&theirs, "cert.pem")),
        ("key.pem", read(&theirs, "key.pem")),
    ];
    let mismatched = [
        ("ca.pem", read(&own, "ca.pem")),
        ("cert.pem", read(&own, "cert.pem")),
        ("key.pem", read(&theirs, "key.pem")),
    ];
    let nonsense = [
        ("ca.pem", read(&own, "ca.pem")),
        ("cert.pem", garbage),
        ("key.pem", read(&own, "key.pem")),
    ];
    let late = [("ca.pem", read(&own, "ca.pem")), ("cert.pem", old), ("key.pem", old_key)];
    for (dir, code, expected) in [
        (theirs, 1, "does not belong to the cluster of these credentials"),
        (with("mixed", mixed), 2, "cert.pem was not signed by the CA in ca.pem"),
        (with("mismatched", mismatched), 2, "key.pem is not the key of cert.pem"),
        (with("nonsense", nonsense), 2, "cert.pem: expected a certificate"),
        (with("expired", late), 2, "cert.pem has expired"),
        (stage.path("nowhere"), 2, "nowhere"),
    ] {
        for verb in [&["status"][..], &["drain", "1"]] {
            let credentials = ["--credentials", dir.to_str().unwrap()];
            let output = stage.run(&[&credentials, verb].concat());
            let text = said(&output);
            let clear = text.contains(expected) && text.contains("--credentials");
            assert!(output.status.code() == Some(code) && clear, "{dir:?}: {text}");
            assert_readable(&text);
        }
        // Scripts get the same error.
        let credentials = ["--json", "--credentials", dir.to_str().unwrap(), "status"];
        let error: Value = serde_json::from_slice(&stage.run(&credentials).stdout).unwrap();
        assert_eq!(error["code"], code, "{error}");
        assert!(error["error"].as_str().unwrap().contains(expected), "{error}");
    }
    let status = stage.cluster.ctl_json(&["status"]);
    assert!(status["nodes"].as_array().unwrap().iter().all(|node| node["state"] == "up"));
    nobody_is_there(stage, &own);
}

fn nobody_is_there(stage: &Stage, credentials: &Path) {
    let plain = |arguments: &[&str]| -> Output {
        let mut ctl = Command::new(program("ppswctl"));
        ctl.env("HOME", stage.path("home")).args(arguments).output().unwrap()
    };
    let credentials = credentials.to_str().unwrap();
    let silent = plain(&["--address", "127.0.0.1:1", "--credentials", credentials, "status"]);
    let text = said(&silent);
    assert!(silent.status.code() == Some(3) && text.contains("no node answered"), "{text}");
    assert_readable(&text);
    for (arguments, expected) in [
        (&["status"][..], "no cluster given"),
        (&["--address", "127.0.0.1:1", "status"], "--address needs --credentials"),
        (&["--cluster", "/nowhere/cluster.json", "status"], "/nowhere/cluster.json"),
        (&["drian", "1"], "drain"),
    ] {
        let output = plain(arguments);
        let text = said(&output);
        assert!(
            output.status.code() == Some(2) && text.contains(expected),
            "{arguments:?}: {text}"
        );
    }
}

/// Returns the administrator's credentials of another cluster.
fn another_cluster(stage: &Stage) -> PathBuf {
    let dir = stage.path("another");
    fs::create_dir_all(dir.join("config")).unwrap();
    let config = dir.join("ppswd.toml");
    let text = "name = \"other.example\"\ndata = \"data\"\nlog = \"log\"\nconfig = \"config\"\n\
                certificates = \"certs\"\ncontrol = \"127.0.0.1:2590\"\nhttp = \"127.0.0.1:2580\"\n";
    fs::write(&config, text).unwrap();
    let admin = dir.join("admin");
    let output = Command::new(program("ppswd"))
        .args(["init", "--config"])
        .arg(&config)
        .arg("--admin")
        .arg(&admin)
        .arg("--viewer")
        .arg(dir.join("viewer"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", said(&output));
    admin
}

/// Creates an expired certificate of an administrator, signed by the cluster's CA, and its key.
fn expired(stage: &Stage) -> (Vec<u8>, Vec<u8>) {
    let identity = stage.cluster.node_dir(1).join("data/identity");
    let read = |name: &str| fs::read_to_string(identity.join(name)).unwrap();
    let key = KeyPair::from_pem(&read("ca-key.pem")).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&read("ca.pem"), key).unwrap();
    let cluster = stage.cluster.ctl_json(&["status"])["cluster"].as_str().unwrap().to_owned();
    let mut subject = DistinguishedName::new();
    subject.push(DnType::OrganizationName, "admin");
    subject.push(DnType::OrganizationalUnitName, cluster);
    subject.push(DnType::CommonName, "admin");
    let mut params = CertificateParams::default();
    params.distinguished_name = subject;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.not_after = rcgen::date_time_ymd(2021, 1, 1);
    let key = KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, &issuer).unwrap();
    (certificate.pem().into_bytes(), key.serialize_pem().into_bytes())
}
