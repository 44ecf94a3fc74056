//! Translates the logins at next hops. No finding and no file of the policy contains a password.
//!
//! The tables of `smtp_sasl_password_maps` are joined into one file that each node keeps outside
//! the policy. If they or the mechanism cannot be imported, the transport names a file that the
//! postmaster has yet to write, so its mail waits.

use super::{output::property, site::Site};
use crate::{
    read::{
        parameters::Parameters,
        source::{self, Unreadable},
        table::{INDEXED, type_and_name},
        text::{assignment, first_word, logical_lines, unbraced, words},
    },
    report::Origin,
};

/// The file that the postmaster must write if the passwords cannot be imported.
const MISSING_FILE: &str = "/etc/ppswd/sasl_passwd";

/// The reason why a table of passwords cannot be imported.
#[derive(Debug, thiserror::Error)]
enum PasswordTableError {
    #[error("a table has no type")]
    NoType,
    #[error("only text files, inline: and static: can be imported")]
    UnsupportedType,
    #[error("expected entries of the form KEY=USER:PASSWORD")]
    InlineEntry,
    #[error(transparent)]
    File(#[from] Unreadable),
}

impl Site<'_> {
    /// Returns the options of a transport for its logins.
    pub(super) fn login_options(
        &mut self,
        parameters: Parameters<'_>,
        protocol: &str,
    ) -> Option<String> {
        if !parameters.is_yes(&format!("{protocol}_sasl_auth_enable")) {
            return None;
        }
        let mechanism = self.auth_mechanism(parameters, protocol);
        let parameter = format!("{protocol}_sasl_password_maps");
        let path =
            if mechanism.is_some() { self.password_file(parameters, &parameter) } else { None };
        let options = property("auth", mechanism.unwrap_or("plain"))
            + &property("auth-credentials-file", path.as_deref().unwrap_or(MISSING_FILE));
        let by_sender = parameters.is_yes(&format!("{protocol}_sender_dependent_authentication"));
        Some(options + if by_sender { " auth-by-sender=#true" } else { "" })
    }

    /// Returns the value of `auth`, unless Postfix would not send the password itself.
    fn auth_mechanism(&self, parameters: Parameters<'_>, protocol: &str) -> Option<&'static str> {
        let security = format!("{protocol}_sasl_tls_security_options");
        let has_security_options = parameters.is_set(&security)
            || parameters.is_set(&format!("{protocol}_sasl_security_options"));
        let options = parameters.words(&security);
        if has_security_options
            && options.iter().any(|option| !option.eq_ignore_ascii_case("noanonymous"))
        {
            let what =
                format!("{security} excludes PLAIN and LOGIN, which ppswitch uses within TLS");
            let advice = "Mail waits. If they will do, set it to noanonymous, and import again.";
            self.report.attention(&parameters.origin(&security), &what, advice);
            return None;
        }

        self.mechanism_from_filter(parameters, protocol)
    }

    /// Returns the first of `plain` and `login` that the mechanism filter allows. Reports a filter
    /// that allows neither or names a mechanism with tokens, and returns `None` for it.
    fn mechanism_from_filter(
        &self,
        parameters: Parameters<'_>,
        protocol: &str,
    ) -> Option<&'static str> {
        let name = format!("{protocol}_sasl_mechanism_filter");
        let text = parameters.text(&name).to_ascii_lowercase();
        let filter = words(&text);
        let uses_oauth = filter.iter().any(|word| matches!(*word, "xoauth2" | "oauthbearer"));
        let allowed = ["plain", "login"].into_iter().find(|mechanism| allows(&filter, mechanism));
        if allowed.is_none() || uses_oauth {
            let advice = if uses_oauth {
                "Mail waits. Give the transport auth=\"xoauth2\" and a grant (docs/guides/microsoft-365-and-google-workspace.md)."
            } else {
                "Mail waits. Allow plain or login, and import again."
            };
            self.report.attention(
                &parameters.origin(&name),
                &format!("{name} = {text} was not translated"),
                advice,
            );
            return None;
        }
        allowed
    }

    /// Joins the tables of passwords, and returns the path of the result on the nodes.
    fn password_file(&mut self, parameters: Parameters<'_>, parameter: &str) -> Option<String> {
        let origin = parameters.origin(parameter);
        let specs = parameters.words(parameter);
        let mut text = String::new();
        for spec in &specs {
            match self.read_password_table(spec, &origin) {
                Ok(lines) => text.extend([lines.trim_end(), "\n"]),
                Err(error) => {
                    let advice = format!(
                        "Mail waits until each node has {MISSING_FILE} with lines of the form `HOST USER:PASSWORD`."
                    );
                    self.report.attention(&origin, &format!("{parameter}: {error}"), &advice);
                    return None;
                }
            }
        }
        // A single file needs no joining, so the nodes can use it as it is.
        if let [spec] = &specs[..]
            && let (kind, path) = type_and_name(spec)
            && INDEXED.contains(&kind)
        {
            return Some(self.node_file(parameter, &origin, path));
        }
        Some(self.new_node_file(parameter, &origin, "sasl_passwd", text.into_bytes()))
    }

    /// Returns a table in the format of `auth-credentials-file`.
    fn read_password_table(
        &self,
        spec: &str,
        origin: &Origin,
    ) -> Result<String, PasswordTableError> {
        let mut file_name = None;
        let text = match type_and_name(spec) {
            // Without a type, the word may be the rest of a password that contains a comma.
            _ if !spec.contains(':') => return Err(PasswordTableError::NoType),
            ("static", pair) => {
                self.review_static_password(origin);
                format!("* {}", unbraced(pair))
            }
            ("inline", entries) => inline_passwords(entries)?,
            (kind, path) if INDEXED.contains(&kind) => {
                let file = source::open(self.directory, path)?;
                file_name = Some(file.name);
                file.text
            }
            _ => return Err(PasswordTableError::UnsupportedType),
        };

        self.report_malformed_passwords(&text, file_name.as_deref(), origin);
        Ok(text)
    }

    /// Reports a `static:` password if mail may go to other hosts than `relayhost`.
    fn review_static_password(&self, origin: &Origin) {
        if self.main.text("relayhost").is_empty() || !self.main.text("transport_maps").is_empty() {
            let what = "a static: password goes to every next hop, and mail waits for those without TLS and AUTH";
            let advice = "Name its host, as in inline:{ [HOST]=USER:PASSWORD }, and import again.";
            self.report.attention(origin, what, advice);
        }
    }

    /// Reports the entries that lack `USER:PASSWORD`. Without a file, they are reported at
    /// `origin`.
    fn report_malformed_passwords(&self, text: &str, file_name: Option<&str>, origin: &Origin) {
        for line in logical_lines(text).iter().filter(|line| !line.is_comment()) {
            let (_, credentials) = first_word(&line.text);
            if credentials.split_once(':').is_none_or(|(user, _)| user.is_empty()) {
                let place = match file_name {
                    Some(name) => Origin::new(name, line.number),
                    None => origin.clone(),
                };
                let advice =
                    "Mail that needs this entry waits. Correct or remove it, and import again.";
                self.report.attention(
                    &place,
                    "expected KEY USER:PASSWORD among the passwords",
                    advice,
                );
            }
        }
    }
}

/// Whether the words of a `sasl_mechanism_filter` allow a mechanism. The first match decides.
fn allows(filter: &[&str], mechanism: &str) -> bool {
    for word in filter {
        if word.trim_start_matches('!') == mechanism || word.contains("static:") {
            return !word.starts_with('!');
        }
    }
    filter.is_empty()
}

/// Turns the entries of an `inline:` table into lines.
fn inline_passwords(entries: &str) -> Result<String, PasswordTableError> {
    let mut lines = String::new();
    for entry in words(unbraced(entries)) {
        let (key, pair) = assignment(unbraced(entry)).ok_or(PasswordTableError::InlineEntry)?;
        lines.push_str(&format!("{key} {pair}\n"));
    }
    Ok(lines)
}
