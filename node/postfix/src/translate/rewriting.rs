//! Translates canonical maps and masquerading.

use super::{
    output::{comment, commented, literal, property, quoted},
    site::{Role, Site, cite},
};

/// The classes of addresses, with the flags of a rewriting rule for each.
const CLASSES: [(&str, &str); 4] = [
    ("envelope_sender", "F"),
    ("envelope_recipient", "T"),
    ("header_sender", "fsr"),
    ("header_recipient", "tcb"),
];

impl Site<'_> {
    pub(super) fn rewriting(&mut self) {
        let main = self.main;
        if main.yes("append_dot_mydomain") {
            let to = format!("{{1}}@{{2}}.{}", literal(&main.text("mydomain")));
            let rule = format!(r##"address #"^(.+)@([^.@\[]+)$"# to={} flags="E""##, quoted(&to));
            self.out.rewriting.push(commented(&cite(main, "append_dot_mydomain"), &rule));
        }
        // The relay restrictions see the original address, and refuse it from strangers.
        for (name, route, to) in
            [("allow_percent_hack", '%', "{1}@{2}"), ("swap_bangpath", '!', "{2}@{1}")]
        {
            if main.yes(name)
                && let Some(local) = &self.classes.local
            {
                let rule = format!("address \"*{route}*@{local}\" to=\"{to}\" flags=\"T\"");
                self.out.rewriting.push(commented(&cite(main, name), &rule));
            }
        }
        let suffix = self.keep_suffix("canonical");
        let mut recipients = Vec::new();
        for prefix in ["sender_", "recipient_", ""] {
            let name = format!("{prefix}canonical_maps");
            let tables = self.tables_of(main, &name, Role::Plain);
            let flags = self.flags(&format!("{prefix}canonical_classes"));
            if !tables.is_empty() && !flags.is_empty() {
                let rule = format!("map {}{}{suffix}", quoted(&tables), property("flags", &flags));
                self.out.rewriting.push(commented(&cite(main, &name), &rule));
            }
            recipients.extend((prefix != "sender_" && !tables.is_empty()).then_some(tables));
        }
        self.canonical_recipients = recipients.join(" ");

        let domains = main.words("masquerade_domains").join(" ");
        let flags = self.flags("masquerade_classes");
        let except = self.local_parts("masquerade_exceptions").unwrap_or_default();
        if !domains.is_empty() && !flags.is_empty() {
            let options = property("except", &except) + &property("flags", &flags);
            let rule = format!("masquerade {}{options}", quoted(&domains));
            self.out.rewriting.push(commented(&cite(main, "masquerade_domains"), &rule));
        }
        if !self.out.rewriting.is_empty() && !self.rewrites_headers() {
            let clients = cite(main, "local_header_rewrite_clients");
            self.out.rewriting.push(comment(&format!(
                "{clients} names no other machine, so headers stay as they are."
            )));
        }
    }

    /// Returns the option that keeps an extension from being passed on, if Postfix does not pass it on.
    pub(super) fn keep_suffix(&self, feature: &str) -> &'static str {
        let keeps = self.main.has_word("propagate_unmatched_extensions", feature);
        if keeps { "" } else { " keep-suffix=#false" }
    }

    /// Whether Postfix rewrites the header of mail from any other machine.
    fn rewrites_headers(&self) -> bool {
        let clients = self.main.words("local_header_rewrite_clients");
        let is_remote = !self.main.text("remote_header_rewrite_domain").is_empty();
        is_remote || clients.iter().any(|client| client != "permit_inet_interfaces")
    }

    fn flags(&self, parameter: &str) -> String {
        let headers = self.rewrites_headers();
        let applies = |(class, _): &(&str, &str)| {
            self.main.has_word(parameter, class) && (headers || class.starts_with("envelope"))
        };
        CLASSES.into_iter().filter(applies).map(|(_, flags)| flags).collect()
    }
}
