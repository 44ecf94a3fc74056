//! Starts single nodes from the container image. Needs root.

use std::{
    fs,
    io::{BufRead, BufReader},
    net::{SocketAddr, TcpStream},
    os::unix::fs::{MetadataExt, chown},
    path::PathBuf,
};

use ppsw_tests::{
    cluster::{PATIENCE, http_status},
    process::GroupGuard,
    wait_for,
};

use super::buildah::Buildah;

/// The user of the image.
const USER: u32 = 2525;

/// A listener without a balancer, which no variable can describe.
const SETTINGS: &str = r#"
name = "mounted.example.org"
[[listener]]
service = "smtp"
address = "${PPSW_ADDRESS}:2526"
"#;

/// Creates a volume, and returns it with the option that mounts it.
fn volume(buildah: &Buildah, name: &str, target: &str) -> (PathBuf, String) {
    let path = buildah.path(name);
    fs::create_dir(&path).unwrap();
    chown(&path, Some(USER), Some(USER)).unwrap();
    let option = format!("--volume={}:{target}", path.display());
    (path, option)
}

/// Starts a node, and waits until it is ready. The container shares the network of this machine.
fn start(buildah: &Buildah, container: &str, address: &str, options: &[&str]) -> GroupGuard {
    let mut command = buildah.command(&["run", "--isolation", "chroot"]);
    command.arg(format!("--env=PPSW_ADDRESS={address}")).args(options).args([container, "--"]);
    command.arg(buildah.configuration()["Entrypoint"][0].as_str().unwrap());
    let log = buildah.path("nodes.log");
    let mut node = GroupGuard::spawn(&mut command, &log);
    let http = SocketAddr::new(address.parse().unwrap(), 2580);
    wait_for("the node of the image", PATIENCE, || {
        assert!(node.alive(), "it has ended: {}", fs::read_to_string(&log).unwrap());
        (http_status(http, "/readyz") == Some(200)).then_some(())
    });
    node
}

#[test]
#[ignore = "needs root and buildah"]
fn image_builds_and_runs_a_node() {
    let buildah = Buildah::with_image("deploy/container/Containerfile", ".");
    let container = buildah.run(&["from", "ppswitch"]);
    // buildah would put a volume of its own on top of ours.
    buildah.run(&["config", "--volume", "/var/lib/ppswd-", &container]);

    // Variables are enough, and a volume for the logs stays in use, without a limit.
    let (credentials, with_credentials) = volume(&buildah, "credentials", "/run/ppswd");
    let (data, with_data) = volume(&buildah, "data", "/var/lib/ppswd");
    let (logs, with_logs) = volume(&buildah, "logs", "/var/log/ppswd");
    let variables = ["--env=PPSW_NAME=ppsw-1.example.org", "--env=PPSW_FOUND=yes"];
    let options = [&variables[..], &[&with_credentials, &with_data, &with_logs]].concat();
    drop(start(&buildah, &container, "127.20.9.1", &options));
    // The credentials show that the node ran as the user of the image.
    assert_eq!(fs::metadata(credentials.join("admin/key.pem")).unwrap().uid(), USER);
    assert!(logs.join("mainlog").exists());
    assert!(!fs::read_to_string(data.join("ppswd.toml")).unwrap().contains("log_max_bytes"));

    // Another node has mounted settings, an IPv6 address, and only one volume.
    fs::write(buildah.path("ppswd.toml"), SETTINGS).unwrap();
    let file =
        format!("--volume={}:/etc/ppswd/ppswd.toml:ro", buildah.path("ppswd.toml").display());
    let (data, with_data) = volume(&buildah, "data-2", "/var/lib/ppswd");
    let variables = [
        "--env=PPSW_FOUND=mounted.example.org",
        "--env=PPSW_CREDENTIALS=/var/lib/ppswd/credentials",
        "--env=PPSW_CONFIG=/usr/share/doc/ppswitch/examples/starter",
    ];
    let _node =
        start(&buildah, &container, "::1", &[&variables[..], &[&file, &with_data]].concat());
    let mut greeting = String::new();
    BufReader::new(TcpStream::connect("[::1]:2526").unwrap()).read_line(&mut greeting).unwrap();
    assert!(greeting.starts_with("220 mounted.example.org"), "{greeting}");
    assert!(data.join("mail-log/mainlog").exists());
}
