//! A director with keepalived. It is an emulated machine with Debian's kernel, because the kernel
//! that runs the tests may lack IPVS.

use std::{
    fs,
    path::{Path, PathBuf},
};

use ppsw_tests::{cluster::PATIENCE, process::Guard, wait_for};

use super::router;
use crate::{good, package::machine::Network, root};

pub(super) const MAC_ADDRESS: &str = "02:00:00:00:00:04";

const INIT: &str = "#!/bin/busybox sh
set -e
/bin/busybox --install -s /bin
mkdir -p /proc /sys /run /tmp
echo root:x:0:0::/:/bin/sh > /etc/passwd
mount -t proc proc /proc; mount -t sysfs sysfs /sys; mount -t devtmpfs dev /dev
depmod
modprobe -a virtio_pci virtio_net ip_vs ip_vs_wrr
ip link set lo up; ip link set eth0 up; ip address add 192.0.2.4/24 dev eth0
ip route add default via 192.0.2.254
echo 'The director has booted.'
exec /usr/sbin/keepalived --dont-fork --log-console --no-syslog
";

/// Adds BusyBox, the modules and the keepalived of this machine to the folder `$0`, and packs it.
const PACK: &str = r#"
cd target/director
cp --parents bin/busybox $(find lib/modules -name 'virtio*.ko' -o -name '*failover.ko' -o -name 'ip_vs*.ko' \
    -o -name 'nf_defrag*.ko' -o -name nf_conntrack.ko -o -name libcrc32c.ko) "$0"
cp --parents --dereference /usr/sbin/keepalived $(ldd /usr/sbin/keepalived | grep -o '/[^ ]*') "$0"
cp boot/vmlinuz-* "$0.kernel"
cd "$0"
chmod 755 init
find . | bin/busybox cpio -o -H newc > "$0.cpio"
"#;

pub(super) struct Director {
    _qemu: Guard,
    console: PathBuf,
}

impl Director {
    /// Boots the machine with one file of configuration.
    pub(super) fn boot(network: &Network, dir: &Path, path: &str, content: &[u8]) -> Self {
        let system = dir.join("director");
        let file = system.join(path.trim_start_matches('/'));
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, content).unwrap();
        fs::write(system.join("init"), INIT).unwrap();
        good("sh", &["-ec", PACK, system.to_str().unwrap()]);
        router::run(network, "ip tuntap add director mode tap; ip link set director master br0 up");

        let usr = root().join("target/director/usr");
        let mut qemu = network.command(usr.join("bin/qemu-system-x86_64"));
        qemu.env("QEMU_MODULE_DIR", usr.join("lib/x86_64-linux-gnu/qemu")).current_dir(dir);
        qemu.arg("-L").arg(usr.join("share/qemu")).arg("-L").arg(usr.join("share/seabios"));
        qemu.args(["-accel", "tcg", "-m", "256", "-nodefaults", "-no-reboot"]);
        qemu.args(["-display", "none", "-serial", "stdio"]);
        qemu.args(["-kernel", "director.kernel", "-initrd", "director.cpio"]);
        qemu.args(["-append", "console=ttyS0 quiet panic=-1 mitigations=off no_timer_check"]);
        qemu.args(["-netdev", "tap,id=bridge,ifname=director,script=no,downscript=no"]);
        qemu.args(["-device", &format!("virtio-net-pci,netdev=bridge,romfile=,mac={MAC_ADDRESS}")]);
        let console = dir.join("director.console");
        let mut qemu = Guard::spawn(&mut qemu, &console);
        wait_for("the director to boot", PATIENCE, || {
            let said = fs::read_to_string(&console).unwrap();
            assert!(qemu.alive(), "{said}");
            said.contains("has booted").then_some(())
        });
        Self { _qemu: qemu, console }
    }
}

impl Drop for Director {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("the director:\n{}", fs::read_to_string(&self.console).unwrap_or_default());
        }
    }
}
