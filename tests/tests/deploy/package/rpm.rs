//! Compares the rpms with the Debian packages, and runs their scriptlets. No system that uses rpm
//! is at hand, so the scriptlets run on Debian without dpkg, and no dependency is resolved.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::machine::{Machine, Network};
use crate::{good, root, run, said, text};

const NAMES: [&str; 2] = ["ppswitch", "ppswitch-sendmail"];

/// The oldest glibc that the manual promises.
const GLIBC: &str = "2.34";

/// Returns the rpm that was made from a Debian package.
fn rpm_of(deb: &Path, name: &str) -> PathBuf {
    let version = env!("CARGO_PKG_VERSION");
    deb.with_file_name(format!("{name}-{version}-1.{}.rpm", std::env::consts::ARCH))
}

#[test]
#[ignore = "needs root, cargo-deb, rpm and systemd-nspawn"]
fn rpms_equal_the_debian_packages_and_run_a_node() {
    let dir = tempfile::tempdir().unwrap();
    let debs = super::build(dir.path());
    let network = Network::new(dir.path());
    let machine = machine_with_rpm(&network, dir.path());
    for (name, deb) in NAMES.iter().zip(&debs) {
        let rpm = rpm_of(deb, name);
        compare(deb.to_str().unwrap(), rpm.to_str().unwrap());
        fs::copy(&rpm, machine.path(&format!("/root/{name}.rpm"))).unwrap();
    }
    install(&machine, &network);
    upgrade(&machine);
    erase(&machine);
}

/// Installs an rpm into an empty root, which must then equal the unpacked Debian package.
fn compare(deb: &str, rpm: &str) {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [unpacked, installed] = dirs.each_ref().map(|dir| dir.path().to_str().unwrap());
    good("dpkg-deb", &["--extract", deb, unpacked]);
    let options = ["--root", installed, "--dbpath", "/database", "--nodeps", "--noscripts"];
    good("rpm", &[&options[..], &["--install", rpm]].concat());

    // Links are left to `alternatives`.
    let list = "cd $0; find etc usr -printf '%p %M %U %G\\n' 2>&1 | sort
                find etc usr -type f -exec sha256sum {} + 2>&1 | sort";
    good("find", &[unpacked, "-type", "l", "-delete", "-o", "-type", "d", "-empty", "-delete"]);
    let [expected, found] = [unpacked, installed].map(|dir| good("sh", &["-c", list, dir]));
    assert!(expected.contains("usr/lib/systemd/system/ppswitch-"), "{expected}");
    for (expected, found) in expected.lines().zip(found.lines()) {
        assert_eq!(found, expected);
    }
    assert_eq!(found.len(), expected.len());

    let needs = good("rpm", &["--query", "--package", "--requires", rpm]);
    assert!(needs.contains(&format!("libc.so.6(GLIBC_{GLIBC})")), "{needs}");
    let needs = good("dpkg-deb", &["--field", deb, "Depends"]);
    assert!(needs.contains(&format!("libc6 (>= {GLIBC})")), "{needs}");
}

/// Returns a machine that has rpm instead of dpkg, and bash as its `sh`.
fn machine_with_rpm(network: &Network, dir: &Path) -> Machine {
    let machine = Machine::new(network, dir, 1);
    let (packages, copy) = (root().join("target/packages/rpm/."), machine.path("/tmp/rpm"));
    good("cp", &["-r", packages.to_str().unwrap(), copy.to_str().unwrap()]);
    machine.run(
        "dpkg --force-unsafe-io --install /tmp/rpm/*.deb
         rm /usr/bin/dpkg* /usr/bin/deb-systemd-*; ln -sf bash /bin/sh",
    );
    machine
}

/// Runs rpm, which only warns if a scriptlet fails.
fn rpm(machine: &Machine, arguments: &str) -> String {
    let told = machine.follow(&format!("rpm --nodeps {arguments}"));
    assert!(!told.contains("scriptlet") && !told.contains("not found"), "{told}");
    told
}

fn install(machine: &Machine, network: &Network) {
    // This is another mail server, with the priority that Postfix has on RHEL.
    machine.run("update-alternatives --install /usr/sbin/sendmail mta /usr/bin/false 60");
    let told = rpm(machine, "--install *.rpm");
    assert!(told.contains("ppswd init --domain") && told.contains("sendmail.toml"), "{told}");
    machine.run("rpm --verify --nodeps --all; systemctl is-active ppswitch-sendmail");
    assert_eq!(enabled(machine), "ppswitch-sendmail.service\n");

    machine.follow("ppswd init --domain example.edu --hostname mx.example.edu --relay-only");
    machine.run("echo from-cron | runuser -u nobody -- /usr/sbin/sendmail you@example.net");
    network.receive("from-cron");
    machine.until("mailq | grep 'no mail waits here'");
}

/// Returns the units that start at boot.
fn enabled(machine: &Machine) -> String {
    machine.run("find /etc/systemd -name 'ppsw*' -printf '%f\\n' | sort")
}

/// The old version's scriptlets run last, and must not stop or remove anything.
fn upgrade(machine: &Machine) {
    machine.run("echo '# mine' >> /etc/logrotate.d/ppswitch");
    let process = |unit: &str| machine.run(&format!("systemctl show --property MainPID {unit}"));
    let settings = "cat /etc/logrotate.d/ppswitch /etc/ppswd/*.toml; readlink -e /usr/bin/mailq";
    let state = || (process("ppswd"), enabled(machine), machine.run(settings));
    let (before, sender) = (state(), process("ppswitch-sendmail"));
    // Unlike `--upgrade --force`, this runs the scriptlets of both versions.
    let told = rpm(machine, "--reinstall *.rpm");
    assert!(!told.contains("ppswd init"), "{told}");
    assert_eq!(state(), before);
    machine.run("systemctl is-active ppswitch-sendmail");
    assert_ne!(process("ppswitch-sendmail"), sender);
}

fn erase(machine: &Machine) {
    rpm(machine, "--erase ppswitch ppswitch-sendmail");
    machine.run("! systemctl is-active ppswd ppswitch-sendmail");
    assert_eq!(enabled(machine), "");
    assert_eq!(machine.run("find /usr -name '*ppsw*'"), "");
    assert_eq!(machine.run("update-alternatives --list mta"), "/usr/bin/false\n");
    machine.run("ls /var/lib/ppswd/log /etc/ppswd/ppswd.toml /etc/logrotate.d/ppswitch.rpmsave");
}

#[test]
#[ignore = "needs a C compiler and glibc 2.36"]
fn release_refuses_programs_that_need_a_newer_glibc() {
    assert!(text("docs/guides/install.md").contains(&format!("glibc {GLIBC}")));
    let dir = tempfile::tempdir().unwrap();
    let check = |name: &str, call: &str| {
        let program = dir.path().join(name).display().to_string();
        let source = format!("{program}.c");
        fs::write(&source, format!("#include <stdlib.h>\nint main() {{ return {call}; }}\n"))
            .unwrap();
        good("cc", &["-o", &program, &source]);
        run(root().join("deploy/check-glibc").to_str().unwrap(), &[&program])
    };
    let old = check("old", "rand()");
    assert!(old.status.success(), "{}", said(&old));
    let new = check("new", "arc4random()");
    let refusal = format!("glibc {GLIBC}, but it needs GLIBC_2.36");
    assert!(!new.status.success() && said(&new).contains(&refusal), "{}", said(&new));
}
