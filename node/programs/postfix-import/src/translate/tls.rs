//! Translates the demands on TLS. Where one has no equivalent, its mail waits.
//!
//! Postfix has a security *level* for each delivery agent, which `smtp_tls_policy_maps` can change
//! for a next hop. The former becomes options of a transport, and the latter a table for routers.
//! To make mail wait, the policy demands a certificate for [`NO_NAME`], which no server has.
//!
//! `protocol` is the prefix of an agent's parameters: `smtp` or `lmtp`. The `review_` functions
//! only add findings to the report.
//!
//! A *client* here is a delivery agent of Postfix. A finding that is a blocker makes the imported
//! policy defer all mail, whereas [`NO_NAME`] delays only that of one transport or next hop.

use super::{
    output::property,
    site::{Role, Site},
    tables::describe_missing,
};
use crate::{
    read::{
        parameters::Parameters,
        table::{self, Entry, Key, SERVERS, Syntax, type_and_name},
        text::{assignment, unbraced, words},
    },
    report::Origin,
};

/// A name for which no CA issues certificates.
pub(super) const NO_NAME: &str = "unfinished.invalid";

const NO_NAME_ADVICE: &str = "Its mail waits until you replace unfinished.invalid by a name in the certificate (`tls-match` in docs/reference/routing.md).";

/// Parts of a table's name by which postfix-mta-sts-resolver and postfix-tlspol are recognized: their
/// default ports, and their usual names for hosts and sockets.
const RESOLVER_MARKS: [&str; 5] = [":8461:", ":8642:", "mta-sts", "mta_sts", "tlspol"];

/// The files and directories in which systems keep the public CAs.
const PUBLIC_CAS: [&str; 14] = [
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/pki/tls/cert.pem",
    "/etc/pki/tls/certs",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/pki/tls/certs/ca-bundle.trust.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
    "/etc/ssl/certs",
    "/etc/ssl/certs/ca-bundle.crt",
    "/etc/ssl/certs/ca-certificates.crt",
    "/usr/local/etc/ssl/cert.pem",
    "/usr/local/share/certs/ca-root-nss.crt",
    "/var/lib/ca-certificates/ca-bundle.pem",
    "/var/lib/ca-certificates/pem",
];

/// The demands on a certificate.
struct Verification {
    /// The certificate must match one of these.
    names: Vec<String>,
    /// Empty for the public CAs.
    ca_file: String,
}

impl Verification {
    /// Returns demands that no certificate meets, so that the mail waits.
    fn impossible() -> Self {
        Self { names: vec![NO_NAME.to_owned()], ca_file: String::new() }
    }
}

/// The CAs that a client of Postfix trusts.
struct TrustedCas {
    /// The name of its parameter `*_tls_CAfile`.
    parameter: String,
    /// The value of its parameter `*_tls_CApath`.
    folder: String,
    /// The files and directories with other CAs than the public ones.
    sources: Vec<String>,
    trusts_public_cas: bool,
}

impl TrustedCas {
    fn read(parameters: Parameters<'_>, protocol: &str, attributes: &[(&str, &str)]) -> Self {
        // Trust anchors, if there are any, replace all other CAs.
        let default_anchors = parameters.words(&format!("{protocol}_tls_trust_anchor_file"));
        let mut sources = attribute_values(attributes, "tafile").unwrap_or(default_anchors);
        let parameter = format!("{protocol}_tls_CAfile");
        let folder = parameters.text(&format!("{protocol}_tls_CApath"));
        let mut trusts_public_cas = false;
        if sources.is_empty() {
            sources.extend([parameters.text(&parameter), folder.clone()]);
            trusts_public_cas = parameters.is_yes("tls_append_default_CA");
        }
        trusts_public_cas |= sources.iter().any(|path| holds_public_cas(path));
        sources.retain(|path| !path.is_empty() && !holds_public_cas(path));
        Self { parameter, folder, sources, trusts_public_cas }
    }
}

/// The paths of a client certificate and of its key. Either may be empty.
struct CertificateFiles {
    /// The parameter that names the certificate.
    parameter: String,
    key: String,
    certificate: String,
}

impl CertificateFiles {
    /// Returns the first certificate that the parameters of a client name.
    fn find(parameters: Parameters<'_>, protocol: &str) -> Option<Self> {
        let mut candidates = Vec::new();

        // Each key comes before its certificates, in the same file or in one of its own.
        let parameter = format!("{protocol}_tls_chain_files");
        match &parameters.words(&parameter)[..] {
            [key, certificate] => candidates.push(Self {
                parameter,
                key: key.clone(),
                certificate: certificate.clone(),
            }),
            [both, ..] => {
                candidates.push(Self { parameter, key: both.clone(), certificate: both.clone() })
            }
            [] => {}
        }

        // The parameters for RSA have no prefix.
        for algorithm in ["", "ec"] {
            let parameter = format!("{protocol}_tls_{algorithm}cert_file");
            let key = parameters.text(&format!("{protocol}_tls_{algorithm}key_file"));
            let certificate = parameters.text(&parameter);
            candidates.push(Self { parameter, key, certificate });
        }
        candidates.into_iter().find(|files| !files.certificate.is_empty())
    }
}

impl Site<'_> {
    /// Returns the options of a transport for TLS.
    pub(super) fn tls_options(
        &mut self,
        parameters: Parameters<'_>,
        protocol: &str,
    ) -> Vec<String> {
        let origin = parameters.origin(&format!("{protocol}_tls_security_level"));
        let postfix_level = security_level(parameters, protocol);
        let level = transport_level(parameters, protocol, &postfix_level);

        let mut options = vec![property("tls", level)];
        if level == "verify" {
            let Verification { names, ca_file } =
                self.translate_verification(parameters, protocol, &postfix_level, &[], &origin);
            // `hostname` is the default of `tls-match`.
            if names != ["hostname"] {
                options.push(property("tls-match", &names.join(" ")));
            }
            options.push(property("tls-ca-file", &ca_file));
        }

        if postfix_level == "dane" {
            self.review_dane(&self.main.text("relayhost"), &origin);
        }
        // A policy table can demand TLS for some next hops even if the agent's own level does not,
        // so the versions for mandatory TLS matter then too.
        let has_tables = !parameters.text(&format!("{protocol}_tls_policy_maps")).is_empty();
        self.review_versions(
            parameters,
            protocol,
            has_tables || !matches!(&*postfix_level, "none" | "may"),
        );
        self.review_tls_tables(parameters, protocol);
        if level != "never" {
            options.push(self.client_certificate_options(parameters, protocol));
        }
        options
    }

    /// Translates a level that verifies certificates. `attributes` are those of a policy table.
    fn translate_verification(
        &mut self,
        parameters: Parameters<'_>,
        protocol: &str,
        level: &str,
        attributes: &[(&str, &str)],
        origin: &Origin,
    ) -> Verification {
        if !matches!(level, "verify" | "secure") {
            self.report.attention(
                origin,
                &format!("the TLS level {level} has no equivalent"),
                NO_NAME_ADVICE,
            );
            return Verification::impossible();
        }

        let default_names = parameters.words(&format!("{protocol}_tls_{level}_cert_match"));
        let names = attribute_values(attributes, "match").unwrap_or(default_names);
        match self.ca_file(parameters, protocol, attributes, origin) {
            Some(ca_file) => Verification { names, ca_file },
            None => Verification::impossible(),
        }
    }

    /// Returns the file with the trusted CAs, or an empty path for the public ones. Reports CAs
    /// that cannot be translated, and returns `None` for them.
    fn ca_file(
        &mut self,
        parameters: Parameters<'_>,
        protocol: &str,
        attributes: &[(&str, &str)],
        origin: &Origin,
    ) -> Option<String> {
        let TrustedCas { parameter, folder, sources, trusts_public_cas } =
            TrustedCas::read(parameters, protocol, attributes);

        // A transport trusts either the public CAs or those in one file. It has no option for a
        // directory, for several files, or for a file in addition to the public CAs.
        let ca_file = match &sources[..] {
            [] => String::new(),
            [path] if *path != folder => self.node_file(&parameter, origin, path),
            _ => {
                let what = format!("the CAs of {} are not in a single file", sources.join(" and "));
                let advice = format!("Its mail waits. Join them in {parameter}, and import again.");
                self.report.attention(origin, &what, &advice);
                return None;
            }
        };
        if trusts_public_cas && !ca_file.is_empty() {
            let what =
                format!("only the CAs of {parameter} are trusted now, and not the public ones too");
            self.report.attention(
                origin,
                &what,
                "Append those to the file if a next hop needs them.",
            );
        } else if !trusts_public_cas && ca_file.is_empty() {
            let what = format!("{parameter} is not set, so Postfix cannot verify any certificate");
            self.report.attention(origin, &what, "Its mail waits. Name the CAs, and import again.");
            return None;
        }
        Some(ca_file)
    }

    /// Returns the options for the client certificate, or nothing if there is none.
    fn client_certificate_options(&mut self, parameters: Parameters<'_>, protocol: &str) -> String {
        let Some(files) = CertificateFiles::find(parameters, protocol) else {
            return String::new();
        };
        let CertificateFiles { parameter, key, certificate } = files;

        let origin = parameters.origin(&parameter);
        let mut options =
            property("tls-certificate-file", &self.node_file(&parameter, &origin, &certificate));
        if !key.is_empty() && key != certificate {
            options += &property(
                "tls-key-file",
                &self.node_file(&format!("the key of {parameter}"), &origin, &key),
            );
        }
        options
    }

    /// Reports a client or a server that demands more than TLS 1.2. `is_mandatory` says that it
    /// demands TLS for some of its mail.
    pub(super) fn review_versions(
        &self,
        parameters: Parameters<'_>,
        program: &str,
        is_mandatory: bool,
    ) {
        let mut names = vec![format!("{program}_tls_protocols")];
        if is_mandatory {
            names.push(format!("{program}_tls_mandatory_protocols"));
        }
        for name in names {
            self.review_version_list(&name, &parameters.text(&name), &parameters.origin(&name));
        }
    }

    /// Reports a list of TLS versions that excludes TLS 1.2. Postfix also accepts versions as
    /// hexadecimal numbers, of which 0304 is TLS 1.3.
    fn review_version_list(&self, name: &str, list: &str, origin: &Origin) {
        let list = list.to_ascii_lowercase().replace(':', " ");
        let items = words(&list);
        let mut included_versions = items.iter().filter(|item| !item.starts_with(['!', '<', '>']));
        let exclusions = ["!tlsv1.2", ">=tlsv1.3", ">=0304", ">=0x0304", ">=304"];
        let excludes_tls12 = items.iter().any(|item| exclusions.contains(item));
        let names_only_tls13 =
            items.contains(&"tlsv1.3") && included_versions.all(|item| *item == "tlsv1.3");
        if excludes_tls12 || names_only_tls13 {
            let what = format!("{name} excludes TLS 1.2, which ppswitch always allows");
            self.report.blocker(
                origin,
                &what,
                "Allow that version if it will do, and import again.",
            );
        }
    }

    /// Reports DANE for a next hop in brackets, for which no MX records are looked up.
    fn review_dane(&self, next_hop: &str, origin: &Origin) {
        if next_hop.starts_with('[') {
            let what = format!("DANE applies only to hosts from MX records, and not to {next_hop}");
            self.report.blocker(
                origin,
                &what,
                "Choose the level secure, encrypt or may for it, and import again.",
            );
        }
    }

    /// Reports a transport whose TLS policy tables, or the CAs for them, differ from `main.cf`.
    /// Routers search those tables, so all transports share them.
    fn review_tls_tables(&self, parameters: Parameters<'_>, protocol: &str) {
        let has_tables = !parameters.text(&format!("{protocol}_tls_policy_maps")).is_empty();
        let is_mandatory = !matches!(&*security_level(parameters, protocol), "none" | "may");
        for suffix in ["policy_maps", "CAfile"] {
            let name = format!("{protocol}_tls_{suffix}");
            // An agent with tables needs the same tables and CAs as `main.cf`, because entries are
            // translated with the CAs of `main.cf`. An agent without tables matters only if it
            // demands TLS: the shared tables would now apply to it, and could lower its level.
            let matters = has_tables || is_mandatory && suffix == "policy_maps";
            if matters && parameters.text(&name) != self.main.text(&format!("smtp_tls_{suffix}")) {
                let what = format!(
                    "a transport has its own {name}, but the TLS policies of main.cf apply to all"
                );
                self.report.blocker(
                    &parameters.origin(&name),
                    &what,
                    "Give it a router with its own `tls-tables`.",
                );
            }
        }
    }

    /// Reports the attributes of a TLS policy that are left out.
    fn review_attributes(&self, entry: &Entry, attributes: &[(&str, &str)]) {
        for (name, value) in attributes {
            let what = format!("the attribute {name} of a TLS policy was left out");
            match name.to_ascii_lowercase().as_str() {
                "match" | "tafile" | "connection_reuse" => {}
                "protocols" => self.review_version_list(name, value, &entry.origin),
                "servername" if *value == "hostname" => {}
                "ciphers" | "exclude" => self.report.note(
                    &entry.origin,
                    &what,
                    "Only strong ciphers are used (docs/security.md).",
                ),
                _ => self.report.attention(
                    &entry.origin,
                    &what,
                    "Check whether the next hop needs it.",
                ),
            }
        }
    }

    /// Translates a value of `smtp_tls_policy_maps`, such as `secure match=example.org`.
    ///
    /// That example becomes `verify match=example.org`. The levels `secure` and `verify` differ
    /// only in the names that they accept by default, so the result always spells those out.
    pub(super) fn tls_policy(&mut self, entry: &Entry) -> String {
        let words = words(&entry.value);
        let level = words.first().map(|level| level.to_ascii_lowercase()).unwrap_or_default();
        let attributes: Vec<_> = words
            .iter()
            .skip(1)
            .map(|word| assignment(unbraced(word)).unwrap_or((word, "")))
            .collect();
        self.review_attributes(entry, &attributes);

        if level == "dane"
            && let Key::Text(next_hop) = &entry.key
        {
            self.review_dane(next_hop, &entry.origin);
        }
        if matches!(level.as_str(), "none" | "may" | "dane" | "encrypt") {
            return level;
        }
        let Verification { names, ca_file } =
            self.translate_verification(self.main, "smtp", &level, &attributes, &entry.origin);
        let authorities = if ca_file.is_empty() { ca_file } else { format!(" tafile={ca_file}") };
        format!("verify match={}{authorities}", names.join(":"))
    }

    /// Returns the names of the tables with the levels of TLS by next hop. The obsolete
    /// `smtp_tls_per_site` counts only if `smtp_tls_policy_maps` is empty.
    pub(super) fn tls_tables(&mut self) -> String {
        let name = "smtp_tls_per_site";
        let specs = self.main.words(name);
        if specs.is_empty() || !self.main.text("smtp_tls_policy_maps").is_empty() {
            return self.translate_tables(self.main, "smtp_tls_policy_maps", Role::TlsPolicy);
        }
        let key = (name.to_owned(), Role::TlsPolicy);
        if let Some(table) = self.tables.get(&key) {
            return table.clone();
        }

        let origin = self.main.origin(name);
        let mut lines = vec![format!("# {name}")];
        for spec in specs {
            match table::load(&spec, Syntax::Map, &origin, self.directory, self.report) {
                Ok(table) => lines.extend(
                    table.entries.iter().flat_map(|entry| self.translate_per_site_entry(entry)),
                ),
                Err(error) => self.report.blocker(
                    &origin,
                    &describe_missing(name, &spec, &error),
                    error.advice(),
                ),
            }
        }
        let table = self.out.own_table("tls_per_site", lines);
        self.tables.insert(key, table.clone());
        table
    }

    /// Reports a server in `smtp_tls_policy_maps`, which is usually a resolver for MTA-STS. Returns
    /// false for any other table.
    pub(super) fn replaces_tls_resolver(&self, parameter: &str, spec: &str) -> bool {
        let (kind, address) = type_and_name(spec);
        if parameter != "smtp_tls_policy_maps" || !SERVERS.contains(&kind) {
            return false;
        }
        let origin = self.main.origin(parameter);
        if !RESOLVER_MARKS.iter().any(|mark| address.contains(mark)) {
            let what =
                format!("{parameter}: {spec} was not translated: a server computes its answers");
            let advice = "If it resolves MTA-STS or DANE, remove it, because both are built in unless smtp_tls_security_level is none. \
                          Otherwise write its answers to a file, and name that as texthash:FILE. Then import again.";
            self.report.blocker(&origin, &what, advice);
            return true;
        }

        let what = format!("{parameter}: {spec} is taken for a resolver of MTA-STS or DANE");
        let agents = self.services.iter().filter(|service| service.program == "smtp");
        let mut clients = agents.map(|service| self.main.with(&service.overrides));
        if clients.any(|client| {
            security_level(client, "smtp") == "none" && client.has_word(parameter, spec)
        }) {
            let advice = "Both are built in, but do not apply to a transport without TLS. \
                          Set smtp_tls_security_level = may, and import again.";
            self.report.blocker(&origin, &what, advice);
        } else {
            self.report.note(&origin, &what, "It was left out, because both are built in.");
        }
        true
    }

    /// Translates an entry of the obsolete `smtp_tls_per_site`. Postfix also looks up MX hosts
    /// there, so an entry that demands TLS might not protect all the mail that it did.
    fn translate_per_site_entry(&self, entry: &Entry) -> Vec<String> {
        match (&entry.key, entry.value.to_ascii_lowercase().as_str()) {
            (Key::Comment, _) => vec![entry.value.clone()],
            (Key::Text(site), "none") => vec![format!("{site}  none"), format!("[{site}]  none")],
            (_, "may") if security_level(self.main, "smtp") != "none" => Vec::new(),
            _ => {
                let what = "this entry of smtp_tls_per_site has no equivalent";
                self.report.blocker(
                    &entry.origin,
                    what,
                    "Use smtp_tls_policy_maps instead, and import again.",
                );
                Vec::new()
            }
        }
    }
}

/// Returns the value of the option `tls` for a security level of Postfix.
///
/// `dane` becomes `may`, because ppswitch obeys DANE at that level anyway. `none` also becomes
/// `may` if the agent logs in, because ppswitch sends passwords only over TLS. Levels without an
/// equivalent, such as `fingerprint`, become `verify`, to which the caller adds [`NO_NAME`].
fn transport_level(
    parameters: Parameters<'_>,
    protocol: &str,
    postfix_level: &str,
) -> &'static str {
    let has_implicit_tls = parameters.is_yes(&format!("{protocol}_tls_wrappermode"));
    match postfix_level {
        "none" | "may" | "dane" if has_implicit_tls => "must",
        "none" if !parameters.is_yes(&format!("{protocol}_sasl_auth_enable")) => "never",
        "none" | "may" | "dane" => "may",
        "encrypt" => "must",
        _ => "verify",
    }
}

/// Returns all values of an attribute of a TLS policy, or `None` if it does not occur.
fn attribute_values(attributes: &[(&str, &str)], wanted: &str) -> Option<Vec<String>> {
    let matching = attributes.iter().filter(|(name, _)| name.eq_ignore_ascii_case(wanted));
    let values: Vec<_> = matching.map(|(_, value)| (*value).to_owned()).collect();
    if values.is_empty() { None } else { Some(values) }
}

fn holds_public_cas(path: &str) -> bool {
    PUBLIC_CAS.contains(&path.trim_end_matches('/'))
}

/// Returns the level of a client, for which there are also obsolete parameters.
fn security_level(parameters: Parameters<'_>, protocol: &str) -> String {
    let enforces_tls = parameters.is_yes(&format!("{protocol}_enforce_tls"));
    let enforces_name = parameters.is_yes(&format!("{protocol}_tls_enforce_peername"));
    let level_from_obsolete_parameters = if !enforces_tls {
        "may"
    } else if enforces_name {
        "verify"
    } else {
        "encrypt"
    };

    let level = parameters.keyword(&format!("{protocol}_tls_security_level"));
    if level.is_empty() { level_from_obsolete_parameters.to_owned() } else { level }
}
