//! Builds the container image without a container engine, and starts a node from it. Needs root.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::chown,
    path::Path,
    process::{Command, Output},
};

use ppsw_tests::{
    cluster::{PATIENCE, http_status},
    process::{GroupGuard, program},
    wait_for,
};
use tempfile::TempDir;

use super::{root::DEBIAN, said};

/// Address of the node. The container shares the network of this machine.
const ADDRESS: &str = "127.20.9.1";

/// The user of the image.
const USER: u32 = 2525;

/// buildah, with images and containers in a directory of its own.
struct Buildah(TempDir);

impl Buildah {
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("buildah");
        // Copies files instead of mounting overlays, which not every machine allows.
        command.args(["--storage-driver", "vfs", "--root"]).arg(self.0.path().join("store"));
        command.arg("--runroot").arg(self.0.path().join("run")).args(arguments);
        command
    }

    /// Runs a command that must succeed, and returns the last line of its output.
    fn run(&self, arguments: &[&str]) -> String {
        let output: Output = self
            .command(arguments)
            .output()
            .unwrap_or_else(|error| panic!("buildah: {error}; tests/run installs it"));
        assert!(output.status.success(), "buildah {arguments:?}: {}", said(&output));
        let text = String::from_utf8(output.stdout).unwrap();
        text.lines().next_back().unwrap_or_default().to_owned()
    }
}

#[test]
#[ignore = "needs root and buildah"]
fn image_builds_and_runs_a_node() {
    let buildah = Buildah(tempfile::tempdir().unwrap());
    let path = |name: &str| buildah.0.path().join(name);
    // The Debian system of these tests is the base, and the programs under test are the first stage.
    let base = buildah.run(&["from", "scratch"]);
    buildah.run(&["copy", "--quiet", &base, DEBIAN, "/"]);
    buildah.run(&["commit", "--quiet", "--rm", &base, "localhost/debian"]);
    fs::create_dir_all(path("programs/out")).unwrap();
    for name in ["ppswd", "ppswctl"] {
        fs::copy(program(name), path("programs/out").join(name)).unwrap();
    }
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_str().unwrap();
    let file = format!("{repository}/deploy/container/Containerfile");
    let programs = format!("build={}", path("programs").display());
    let build = ["build", "--isolation", "chroot", "--build-arg", "BASE=localhost/debian"];
    let what = ["--build-context", &programs, "--tag", "ppswitch", "--file", &file, repository];
    buildah.run(&[&build[..], &what].concat());

    let entry = "{{index .OCIv1.Config.Entrypoint 0}}";
    let entry = buildah.run(&["inspect", "--type", "image", "--format", entry, "ppswitch"]);
    let container = buildah.run(&["from", "ppswitch"]);
    fs::create_dir(path("credentials")).unwrap();
    chown(path("credentials"), Some(USER), Some(USER)).unwrap();
    let volume = format!("{}:/run/ppswd", path("credentials").display());
    let address = format!("PPSW_ADDRESS={ADDRESS}");
    let run = ["run", "--isolation", "chroot", "--volume", &volume, "--env", &address];
    let node = ["--env", "PPSW_NAME=ppsw-1.example.org", "--env", "PPSW_FOUND=yes", &container];
    let log = path("node.log");
    let mut node =
        GroupGuard::spawn(&mut buildah.command(&[&run[..], &node, &["--", &entry]].concat()), &log);
    let http = SocketAddr::new(ADDRESS.parse().unwrap(), 2580);
    wait_for("the node of the image", PATIENCE, || {
        assert!(node.alive(), "it has ended: {}", fs::read_to_string(&log).unwrap());
        (http_status(http, "/readyz") == Some(200)).then_some(())
    });
    // The credentials show that the node ran as the user of the image.
    let key = fs::metadata(path("credentials/admin/key.pem")).unwrap();
    assert_eq!(std::os::unix::fs::MetadataExt::uid(&key), USER);
}
