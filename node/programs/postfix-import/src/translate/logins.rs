//! Translates the server that checks passwords: Dovecot, or saslauthd behind Cyrus SASL.

use super::{
    output::{commented, quoted},
    site::{Site, cite},
};
use crate::{
    read::{
        master::{SUBMISSION_PORT, SUBMISSIONS_PORT, Service, port_number},
        parameters::Parameters,
        source,
    },
    report::Origin,
};

/// The folders in which systems keep the configuration of Cyrus SASL.
const CYRUS_FOLDERS: [&str; 5] = [
    "/etc/postfix/sasl",
    "/etc/sasl2",
    "/usr/lib/sasl2",
    "/usr/lib64/sasl2",
    "/usr/local/lib/sasl2",
];

/// The files in which Cyrus SASL looks for users unless it is told otherwise.
const CYRUS_DATABASES: [&str; 4] = [
    "/etc/sasldb2",
    "/etc/sasl2/sasldb2",
    "/usr/local/etc/sasldb2.db",
    "/var/spool/postfix/etc/sasldb2",
];

/// The parameters that only a site with users has a reason to set.
const SIGNS_OF_USERS: [&str; 8] = [
    "broken_sasl_auth_clients",
    "cyrus_sasl_config_path",
    "smtpd_sasl_authenticated_header",
    "smtpd_sasl_local_domain",
    "smtpd_sasl_path",
    "smtpd_sasl_security_options",
    "smtpd_sasl_tls_security_options",
    "smtpd_sender_login_maps",
];

const DEFAULT_SASLAUTHD_SOCKET: &str = "/run/saslauthd/mux";

impl Site<'_> {
    /// Adds the option for the password server of an SMTP server. A policy can have only one.
    pub(super) fn translate_login_server(&mut self, parameters: Parameters<'_>) {
        // These are read before the early return, so that they are not reported as untranslated.
        let kind = parameters.text("smtpd_sasl_type");
        let path = parameters.text("smtpd_sasl_path");
        if !parameters.is_yes("smtpd_sasl_auth_enable") {
            return;
        }
        let origin = parameters.origin("smtpd_sasl_auth_enable");
        let statement = if kind == "dovecot" {
            let server = self.server_address(&path, &parameters.origin("smtpd_sasl_path"));
            Some(format!("dovecot_auth {}", quoted(&server)))
        } else {
            self.saslauthd_options(parameters, &path, &origin)
        };
        let Some(statement) = statement else { return };

        match &self.login_server {
            None => {
                self.out.options.push(commented(&cite(parameters, "smtpd_sasl_path"), &statement));
                self.login_server = Some(statement);
            }
            Some(first) if *first == statement => {}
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

    /// Reports Cyrus SASL without a file `NAME.conf`, which then looks for users in its own
    /// database.
    fn report_unconfigured_cyrus(&self, name: &str, origin: &Origin) {
        if self.expects_users()
            || CYRUS_FOLDERS
                .iter()
                .any(|folder| self.directory.has(&format!("{folder}/{name}.conf")))
        {
            let what =
                format!("logins are checked by Cyrus SASL, whose {name}.conf cannot be read");
            let advice = "Nobody can log in. If the file exists, copy it into the folder sasl beside main.cf, and import again. \
                          If not, put the users of /etc/sasldb2 into the table users/passwd.";
            return self.report.attention(origin, &what, advice);
        }
        let what = format!(
            "Cyrus SASL is on, but there is no {name}.conf, no sasldb2, and no service or setting for users"
        );
        let advice = "Nobody can log in. If the log of Postfix has lines with sasl_username, copy those files, and import again.";
        self.report.note(origin, &what, advice);
    }

    /// Whether anything besides `smtpd_sasl_auth_enable` in `main.cf` shows that clients log in.
    fn expects_users(&self) -> bool {
        self.smtp_servers().into_iter().any(has_user_settings)
            || self.services.iter().any(is_submission)
            || CYRUS_DATABASES.iter().any(|path| self.directory.has(path))
    }

    /// Returns the options for saslauthd, if the file `NAME.conf` of Cyrus SASL asks for it.
    fn saslauthd_options(
        &self,
        parameters: Parameters<'_>,
        name: &str,
        origin: &Origin,
    ) -> Option<String> {
        let configured_folders = parameters.text("cyrus_sasl_config_path");
        let realm = parameters.text("smtpd_sasl_local_domain");
        let mut folders =
            configured_folders.split(':').filter(|folder| !folder.is_empty()).chain(CYRUS_FOLDERS);
        let file = folders
            .find_map(|folder| source::open(self.directory, &format!("{folder}/{name}.conf")).ok());
        let Some(file) = file else {
            self.report_unconfigured_cyrus(name, origin);
            return None;
        };

        let origin = &Origin::new(&file.name, 0);
        let method = cyrus_setting(&file.text, "pwcheck_method").unwrap_or("auxprop");
        if method != "saslauthd" {
            let what = format!("pwcheck_method is {method}, but ppswitch can ask only saslauthd");
            let advice = "Nobody can log in until you add `saslauthd`, `dovecot_auth` or the table users/passwd.";
            self.report.attention(origin, &what, advice);
            return None;
        }

        let mechanisms =
            cyrus_setting(&file.text, "mech_list").unwrap_or_default().to_ascii_uppercase();
        for mechanism in
            mechanisms.split_whitespace().filter(|name| !matches!(*name, "PLAIN" | "LOGIN"))
        {
            let what = format!("the mechanism {mechanism} is not offered any more");
            self.report.attention(origin, &what, "Check that all clients can use PLAIN or LOGIN.");
        }

        let socket = cyrus_setting(&file.text, "saslauthd_path")
            .filter(|path| path.starts_with('/'))
            .unwrap_or(DEFAULT_SASLAUTHD_SOCKET);
        let what = format!("passwords are checked by saslauthd at {socket}");
        let advice = "Run it there on each node, outside the chroot of Postfix, and let ppswd use its socket.";
        self.report.note(origin, &what, advice);
        self.report.need(&format!("The server saslauthd at {socket}."));
        let statement = format!("saslauthd {}", quoted(socket));
        if realm.is_empty() {
            return Some(statement);
        }

        // Postfix appends the realm to user names, so tables that are keyed by them need editing.
        if parameters.is_set("smtpd_sender_login_maps") || checks_sasl_access(parameters) {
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

/// Whether a server has one of the [`SIGNS_OF_USERS`], or turns on logins in `master.cf`.
fn has_user_settings(server: Parameters<'_>) -> bool {
    if SIGNS_OF_USERS.iter().any(|name| server.is_set(name)) {
        return true;
    }
    let name = "smtpd_sasl_auth_enable";
    server.origin(name).file != "main.cf" && server.is_yes(name)
}

fn is_submission(service: &Service) -> bool {
    let (_, port) = service.host_and_port();
    service.kind == "inet" && matches!(port_number(port), Some(SUBMISSION_PORT | SUBMISSIONS_PORT))
}

fn checks_sasl_access(server: Parameters<'_>) -> bool {
    let lists = ["client", "helo", "sender", "relay", "recipient"];
    lists
        .iter()
        .any(|list| server.has_word(&format!("smtpd_{list}_restrictions"), "check_sasl_access"))
}

/// Finds a line `name: value` in a configuration file of Cyrus SASL, and returns the value.
fn cyrus_setting<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut settings = text.lines().filter_map(|line| line.split_once(':'));
    let (_, value) = settings.find(|(key, _)| key.trim().eq_ignore_ascii_case(name))?;
    Some(value.trim())
}
