//! Translates the server that checks passwords: Dovecot, or saslauthd behind Cyrus SASL.

use super::{
    output::{commented, quoted},
    site::{Site, cite},
};
use crate::{
    read::{parameters::Parameters, source},
    report::Origin,
};

/// The folders in which systems keep the configuration of Cyrus SASL.
const CYRUS_FOLDERS: [&str; 3] = ["/etc/postfix/sasl", "/etc/sasl2", "/usr/lib/sasl2"];

const USUAL_SOCKET: &str = "/run/saslauthd/mux";

impl Site<'_> {
    pub(super) fn login_server(&mut self, parameters: Parameters<'_>) {
        let kind = parameters.text("smtpd_sasl_type");
        let path = parameters.text("smtpd_sasl_path");
        if !parameters.yes("smtpd_sasl_auth_enable") {
            return;
        }
        let origin = parameters.origin("smtpd_sasl_auth_enable");
        let statement = if kind == "dovecot" {
            let server = self.server(&path, &parameters.origin("smtpd_sasl_path"));
            Some(format!("dovecot_auth {}", quoted(&server)))
        } else {
            self.saslauthd(parameters, &path, &origin)
        };
        let Some(statement) = statement else { return };
        let is_server =
            |it: &&String| it.contains("\ndovecot_auth ") || it.contains("\nsaslauthd ");
        match self.out.options.iter().find(is_server) {
            None => {
                self.out.options.push(commented(&cite(parameters, "smtpd_sasl_path"), &statement))
            }
            Some(first) if first.ends_with(&statement) => {}
            Some(_) => {
                let what = "the services check logins with different servers";
                self.report.attention(
                    &origin,
                    what,
                    "All use the first one now. Merge their users.",
                );
            }
        }
    }

    /// Returns the options for saslauthd, if the file `NAME.conf` of Cyrus SASL asks for it.
    fn saslauthd(&self, parameters: Parameters<'_>, name: &str, origin: &Origin) -> Option<String> {
        let own = parameters.text("cyrus_sasl_config_path");
        let realm = parameters.text("smtpd_sasl_local_domain");
        let mut folders = own.split(':').filter(|folder| !folder.is_empty()).chain(CYRUS_FOLDERS);
        let open =
            |folder: &str| source::open(self.directory, &format!("{folder}/{name}.conf")).ok();
        let Some(file) = folders.find_map(open) else {
            let what =
                format!("logins are checked by Cyrus SASL, whose {name}.conf cannot be read");
            let advice = "Nobody can log in. Copy the file into the folder sasl beside main.cf, and import again.";
            self.report.attention(origin, &what, advice);
            return None;
        };
        let setting = |wanted: &str| {
            let mut all = file.text.lines().filter_map(|line| line.split_once(':'));
            all.find(|(key, _)| key.trim().eq_ignore_ascii_case(wanted)).map(|(_, it)| it.trim())
        };
        let origin = &Origin::new(&file.name, 0);
        let method = setting("pwcheck_method").unwrap_or("auxprop");
        if method != "saslauthd" {
            let what = format!("pwcheck_method is {method}, but ppswitch can ask only saslauthd");
            let advice = "Nobody can log in until you add `saslauthd`, `dovecot_auth` or the table users/passwd.";
            self.report.attention(origin, &what, advice);
            return None;
        }
        let mechanisms = setting("mech_list").unwrap_or_default().to_ascii_uppercase();
        for other in mechanisms.split_whitespace().filter(|it| !matches!(*it, "PLAIN" | "LOGIN")) {
            let what = format!("the mechanism {other} is not offered any more");
            self.report.attention(origin, &what, "Check that all clients can use PLAIN or LOGIN.");
        }
        let socket =
            setting("saslauthd_path").filter(|it| it.starts_with('/')).unwrap_or(USUAL_SOCKET);
        let what = format!("passwords are checked by saslauthd at {socket}");
        let advice = "Run it there on each node, outside the chroot of Postfix, and let ppswd use its socket.";
        self.report.note(origin, &what, advice);
        let statement = format!("saslauthd {}", quoted(socket));
        if realm.is_empty() {
            return Some(statement);
        }
        let lists = ["client", "helo", "sender", "relay", "recipient"];
        let has_access_table = |list: &&str| {
            parameters.has_word(&format!("smtpd_{list}_restrictions"), "check_sasl_access")
        };
        if parameters.is_set("smtpd_sender_login_maps") || lists.iter().any(has_access_table) {
            let what = format!("the names of users no longer end with @{realm}");
            let origin = parameters.origin("smtpd_sasl_local_domain");
            self.report.attention(
                &origin,
                &what,
                "Remove that ending from the logins in your tables.",
            );
        }
        Some(format!("{statement}\nsaslauthd_realm {}", quoted(&realm)))
    }
}
