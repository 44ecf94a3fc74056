//! Finds the other mail servers on this machine, and keeps stopped ones from starting at boot.
//!
//! The state of a unit does not say whether its server runs. Debian's `postfix.service` has no
//! process, and stays active after `postfix stop`. After `postfix start`, the daemon runs outside
//! of any unit. So this module looks at the processes.

use std::{
    fs,
    path::{Path, PathBuf},
};

use ppsw_sys::files;

use super::shell::{say, systemctl};

struct MailServer {
    unit: &'static str,
    /// The ends of the paths at which distributions install its daemon.
    daemons: &'static [&'static str],
}

const MAIL_SERVERS: [MailServer; 7] = [
    MailServer {
        unit: "postfix",
        daemons: &["postfix/sbin/master", "postfix/bin/master", "postfix/master"],
    },
    MailServer { unit: "exim4", daemons: &["exim4"] },
    MailServer { unit: "exim", daemons: &["exim"] },
    MailServer { unit: "sendmail", daemons: &["sendmail/sendmail", "sendmail.sendmail"] },
    MailServer { unit: "opensmtpd", daemons: &["/usr/sbin/smtpd", "/usr/bin/smtpd"] },
    MailServer { unit: "maddy", daemons: &["maddy"] },
    MailServer { unit: "stalwart", daemons: &["stalwart"] },
];

/// A process that shares the ports of this machine, unlike those of most containers.
struct Process {
    program: PathBuf,
    /// The content of `/proc/PID/cgroup`.
    control_groups: String,
}

impl Process {
    fn all() -> Vec<Self> {
        let own_network = fs::read_link("/proc/self/ns/net").ok();
        let entries = Path::new("/proc").read_dir().into_iter().flatten().flatten();
        let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        ids.filter(|id| fs::read_link(format!("/proc/{id}/ns/net")).ok() == own_network)
            .filter_map(Self::read)
            .collect()
    }

    /// Returns `None` if the process has ended, or is a thread of the kernel.
    fn read(id: u32) -> Option<Self> {
        Some(Self {
            program: fs::read_link(format!("/proc/{id}/exe")).ok()?,
            control_groups: files::read_proc(&format!("{id}/cgroup"))?,
        })
    }

    /// Whether it belongs to a service, or to an instance of it such as `postfix@-.service`.
    fn is_in_service(&self, unit: &str) -> bool {
        let groups = self.control_groups.split(['/', '\n']);
        let mut services = groups.filter_map(|group| group.strip_suffix(".service"));
        let instance = format!("{unit}@");
        services.any(|service| service == unit || service.starts_with(&instance))
    }
}

/// Another mail server that has a process.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RunningServer {
    pub(super) unit: &'static str,
    /// Whether systemd has started it, and can therefore stop it.
    is_in_service: bool,
}

impl RunningServer {
    /// Returns an instruction that continues a sentence.
    pub(super) fn how_to_stop(&self) -> String {
        if self.is_in_service {
            format!("run `systemctl stop {}`", self.unit)
        } else {
            "stop it with its own command, because systemd has not started it".to_owned()
        }
    }
}

impl MailServer {
    fn find_among(&self, processes: &[Process]) -> Option<RunningServer> {
        let is_in_service = processes.iter().any(|process| process.is_in_service(self.unit));
        let has_daemon = processes
            .iter()
            .any(|process| self.daemons.iter().any(|path| process.program.ends_with(path)));
        (is_in_service || has_daemon).then_some(RunningServer { unit: self.unit, is_in_service })
    }
}

pub(super) fn running() -> Vec<RunningServer> {
    let processes = Process::all();
    MAIL_SERVERS.iter().filter_map(|server| server.find_among(&processes)).collect()
}

/// Disables the mail servers that are stopped but still enabled. Otherwise they would race the node
/// for port 25 at each boot.
pub(super) fn disable_stopped() {
    let running = running();
    for MailServer { unit, .. } in MAIL_SERVERS {
        let is_running = running.iter().any(|server| server.unit == unit);
        let is_enabled = systemctl(&["is-enabled", unit]).is_ok_and(|state| state == "enabled");
        match (is_running, is_enabled) {
            (true, true) => say(&format!(
                "{unit} is running too, and stays enabled, so both servers start at boot. If it then takes a port of \
                 this node, the node cannot start. Unless you need {unit}, stop it and run `systemctl disable {unit}`."
            )),
            (true, false) => {
                say(&format!("{unit} is running too, but is not enabled to start at boot."))
            }
            (false, true) => disable(unit),
            (false, false) => {}
        }
    }
}

fn disable(unit: &str) {
    // A unit that stayed active would be restarted by the next upgrade of its package.
    match systemctl(&["disable", "--now", unit]) {
        Ok(_) => say(&format!(
            "Disabled {unit}, so that it cannot take port 25 at the next boot. Any mail in its queue stays there."
        )),
        Err(error) => say(&format!(
            "Warning: {unit} may take port 25 at the next boot, so disable it. {error}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_known_by_their_service_or_their_daemon() {
        let master = "/usr/lib/postfix/sbin/master";
        let session = "user.slice/user-0.slice/session-1.scope";
        for (program, group, expected) in [
            (
                master,
                "system.slice/system-postfix.slice/postfix@-.service",
                Some(("postfix", true)),
            ),
            (master, session, Some(("postfix", false))),
            ("/opt/mail/bin/server", "system.slice/exim4.service", Some(("exim4", true))),
            ("/usr/lib/cyrus/bin/master", "system.slice/cyrus-imapd.service", None),
            ("/usr/bin/exporter", "system.slice/postfix-exporter.service", None),
            ("/usr/lib/ppswitch-sendmail/sendmail", "system.slice/ppswitch-sendmail.service", None),
        ] {
            let processes =
                [Process { program: program.into(), control_groups: format!("0::/{group}\n") }];
            let found = MAIL_SERVERS.iter().find_map(|server| server.find_among(&processes));
            let expected =
                expected.map(|(unit, is_in_service)| RunningServer { unit, is_in_service });
            assert_eq!(found, expected, "{program} in {group}");
        }
    }
}
