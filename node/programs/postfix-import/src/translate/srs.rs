//! Replaces postsrsd, which Postfix asks through canonical maps, by the built-in SRS.

use super::{output::quoted, site::Site};
use crate::read::{source, table::type_and_name, text::assignment};

/// The parameter through which postsrsd rewrites senders to SRS addresses.
const FORWARD: &str = "sender_canonical_maps";
/// The parameter through which it decodes those addresses when bounces come back.
const REVERSE: &str = "recipient_canonical_maps";

/// The configuration file of a version of postsrsd, and the names of its settings.
struct ConfigFormat {
    path: &'static str,
    srs_domain: &'static str,
    exempt_domains: &'static str,
}

/// The formats of versions 2 and 1.
const FORMATS: [ConfigFormat; 2] = [
    ConfigFormat {
        path: "/etc/postsrsd.conf",
        srs_domain: "srs-domain",
        exempt_domains: "domains",
    },
    ConfigFormat {
        path: "/etc/default/postsrsd",
        srs_domain: "SRS_DOMAIN",
        exempt_domains: "SRS_EXCLUDE_DOMAINS",
    },
];

/// Whether a table of a parameter has the port or the name that the manual of postsrsd gives it.
fn is_postsrsd(parameter: &str, spec: &str) -> bool {
    let (kind, name) = type_and_name(spec);
    matches!(
        (parameter, kind, name.rsplit(':').next().unwrap_or_default()),
        (FORWARD, "tcp", "10001")
            | (FORWARD, "socketmap", "forward")
            | (REVERSE, "tcp", "10002")
            | (REVERSE, "socketmap", "reverse")
    )
}

/// Returns the words of a setting. A list in braces may have several lines.
fn setting_words(text: &str, name: &str) -> Vec<String> {
    let mut lines = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
    let found = lines.by_ref().filter_map(assignment).find(|(key, _)| *key == name);
    let mut value = found.map(|(_, value)| value.to_owned()).unwrap_or_default();
    if value.starts_with('{') {
        value.extend(lines.flat_map(|line| [" ", line]));
    }
    let list = value.split('}').next().unwrap_or_default();
    list.split(['{', '"', '\'', ',', ' ', '\t'])
        .filter(|word| !word.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Translates an exempt domain, in which a leading dot stands for the subdomains.
fn domain_pattern(domain: &str) -> String {
    if domain.starts_with('.') { format!("*{domain}") } else { domain.to_owned() }
}

impl Site<'_> {
    /// Whether the built-in SRS takes the place of a table.
    pub(super) fn is_srs_table(&self, parameter: &str, spec: &str) -> bool {
        is_postsrsd(parameter, spec) && self.srs_parameter().is_some()
    }

    /// Returns the first parameter that refers to postsrsd, if any does.
    fn srs_parameter(&self) -> Option<&'static str> {
        [FORWARD, REVERSE]
            .into_iter()
            .find(|name| self.main.words(name).iter().any(|spec| is_postsrsd(name, spec)))
    }

    /// Adds the options for SRS, if the configuration uses postsrsd.
    pub(super) fn translate_srs(&mut self) {
        let Some(parameter) = self.srs_parameter() else { return };
        let origin = self.main.origin(parameter);
        let what = "postsrsd is replaced by the built-in SRS";
        let domains = self.srs_domains().unwrap_or_else(|| {
            let advice = "Its domains are not known, so mydomain is used. \
                          Copy /etc/default/postsrsd or /etc/postsrsd.conf, and import again.";
            self.report.attention(&origin, what, advice);
            vec![self.main.text("mydomain")]
        });
        if self.main.words(FORWARD).first().is_none_or(|spec| !is_postsrsd(FORWARD, spec)) {
            let advice = "Postfix asked it only for some senders. Add the domains of the others to `own_domains`.";
            self.report.attention(&origin, what, advice);
        }
        self.report.note(
            &origin,
            what,
            "Its secret is new, so bounces of mail that Postfix has forwarded are refused.",
        );

        let own_domains: Vec<_> = domains.iter().map(|domain| domain_pattern(domain)).collect();
        self.add_option(
            parameter,
            &format!(
                "srs_domain {}\nown_domains {}",
                quoted(&domains[0]),
                quoted(&own_domains.join(" "))
            ),
        );
    }

    /// Returns the SRS domain, followed by the other domains whose senders are not rewritten.
    fn srs_domains(&self) -> Option<Vec<String>> {
        let (file, format) = FORMATS.iter().find_map(|format| {
            let file = source::open(self.directory, format.path).ok()?;
            Some((file, format))
        })?;

        let mut domains = setting_words(&file.text, format.srs_domain);
        // For version 1, the SRS domain defaults to `mydomain`.
        if domains.is_empty() && format.srs_domain == "SRS_DOMAIN" {
            domains.push(self.main.text("mydomain"));
        }
        domains.extend(setting_words(&file.text, format.exempt_domains));
        for path in setting_words(&file.text, "domains-file") {
            let text = source::open(self.directory, &path).ok()?.text;
            let lines =
                text.lines().filter_map(|line| line.split('#').next()?.split_whitespace().next());
            domains.extend(lines.map(str::to_owned));
        }
        domains.dedup();

        // The older file is a shell script, which may compute its values.
        let is_literal = domains.iter().all(|domain| !domain.contains(['$', '`']));
        if is_literal && !domains.is_empty() { Some(domains) } else { None }
    }
}
