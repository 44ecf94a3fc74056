//! Builds the container image without a container engine. Needs root.

use std::{fs, path::PathBuf, process::Command};

use ppsw_tests::process::program;
use serde_json::Value;
use tempfile::TempDir;

use super::root::DEBIAN;
use crate::{good, root, said};

/// buildah, with images and containers in a directory of its own.
pub(super) struct Buildah(TempDir);

impl Buildah {
    /// Builds the image `ppswitch` from a file, with a directory as the context.
    pub(super) fn with_image(file: &str, context: &str) -> Self {
        let buildah = Self(tempfile::tempdir().unwrap());
        // The Debian system of these tests is the base, and the programs under test are the first stage.
        let base = buildah.run(&["from", "scratch"]);
        buildah.run(&["copy", "--quiet", &base, &format!("{DEBIAN}/"), "/"]);
        buildah.run(&["commit", "--quiet", "--rm", &base, "localhost/debian"]);
        fs::create_dir_all(buildah.path("programs/out")).unwrap();
        for name in ["ppswd", "ppswctl"] {
            // The image is copied several times, which is much faster without the symbols.
            let copy = buildah.path("programs/out").join(name);
            good("strip", &["-o", copy.to_str().unwrap(), program(name).to_str().unwrap()]);
        }
        let programs = format!("build={}", buildah.path("programs").display());
        let build = ["build", "--isolation", "chroot", "--build-arg", "BASE=localhost/debian"];
        let what = ["--build-context", &programs, "--tag", "ppswitch", "--file", file, context];
        buildah.run(&[&build[..], &what].concat());
        buildah
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Returns the user, the variables and the entry point of the image.
    pub(super) fn configuration(&self) -> Value {
        let image = self.run(&["inspect", "--type", "image", "ppswitch"]);
        serde_json::from_str::<Value>(&image).unwrap()["OCIv1"]["config"].take()
    }

    pub(super) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("buildah");
        // Copies files instead of mounting overlays, which not every machine allows.
        command.args(["--storage-driver", "vfs", "--root"]).arg(self.path("store"));
        command.arg("--runroot").arg(self.path("run")).args(arguments).current_dir(root());
        command
    }

    /// Runs a command that must succeed, and returns its output.
    pub(super) fn run(&self, arguments: &[&str]) -> String {
        let output = self
            .command(arguments)
            .output()
            .unwrap_or_else(|error| panic!("buildah: {error}; tests/run installs it"));
        assert!(output.status.success(), "buildah {arguments:?}: {}", said(&output));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }
}
