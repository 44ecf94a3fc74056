//! Applies the `rewrite` and the `header-checks` of a transport to the copy that it sends, and chooses
//! its disclaimer.

use std::collections::HashSet;

use ppsw_mail::message::{
    change::{Addition, Purpose},
    field_values, fields, name_and_value,
};

use super::Configuration;
use crate::{
    acl::access::{
        action::Effect,
        header_action::{HeaderAction, as_key, is_mime_field, key_for_log},
    },
    language::{filled::Filled, template::entry},
    rewrite::{AddressPlace, Rewriting},
    route::Changes,
};

/// Maximum number of log lines for one header.
const LOG_LINES_MAX: usize = 32;

/// A header as a transport sends it.
#[derive(Debug, Default)]
pub struct ChangedHeader {
    pub fields: Vec<u8>,
    pub log: Vec<String>,
}

impl ChangedHeader {
    fn add_log_line(&mut self, line: String) {
        if self.log.len() < LOG_LINES_MAX {
            self.log.push(line);
        }
    }

    /// Logs what the header checks have done with a field.
    fn log_check(&mut self, text: &str, field: &str) {
        self.add_log_line(format!("{} header {}", key_for_log(text), key_for_log(field)));
    }
}

/// The names of the fields that the DKIM signatures of a header cover, in lower case.
#[derive(Default)]
pub(crate) struct SignedNames(HashSet<Vec<u8>>);

impl SignedNames {
    pub(crate) fn of(header: &[u8]) -> Self {
        let signatures = field_values(header, "DKIM-Signature");
        let tags = signatures.flat_map(|value| value.split(|byte| *byte == b';'));
        let lists = tags
            .filter_map(|tag| tag.trim_ascii().strip_prefix(b"h")?.trim_ascii().strip_prefix(b"="));
        let names = lists.flat_map(|list| list.split(|byte| *byte == b':'));
        Self(names.map(|name| name.trim_ascii().to_ascii_lowercase()).collect())
    }

    pub(crate) fn covers(&self, name: &[u8]) -> bool {
        self.0.contains(&name.to_ascii_lowercase())
    }

    /// Whether a signature covers the field at this place, or its `Resent-` form.
    fn covers_place(&self, place: AddressPlace) -> bool {
        let names = [place.to_string(), format!("resent-{place}")];
        names.iter().any(|name| self.covers(name.as_bytes()))
    }

    /// Whether an action for a field could break a signature.
    fn forbids(&self, action: HeaderAction<'_>, field: &[u8]) -> bool {
        let is_signed = name_and_value(field).is_some_and(|(name, _)| self.covers(name));
        match action {
            HeaderAction::Ignore | HeaderAction::Strip(_) => is_signed,
            HeaderAction::Replace(new) => is_signed || self.covers(new.name.as_bytes()),
            HeaderAction::Prepend(new) => self.covers(new.name.as_bytes()),
            _ => false,
        }
    }
}

impl Configuration {
    /// Returns the disclaimer that a transport adds to the mail of an author.
    pub fn disclaimer(&self, changes: &Changes, author: &str) -> Option<Addition<'_>> {
        let table = changes.disclaimers.as_ref()?;
        let usual;
        let hit = match self.tables().search(table, author) {
            Some(hit) => hit,
            None => {
                usual = self.definitions.usual_address(author, self.owner_of(author));
                self.tables().search(table, &usual)?
            }
        };
        self.options().texts.addition(&hit.found.value, Purpose::Disclaimer)
    }

    /// Returns an address of the envelope as a transport sends it, or `None` if it does not change.
    pub fn outgoing_address(
        &self,
        changes: &Changes,
        address: &str,
        place: AddressPlace,
    ) -> Option<String> {
        Some(self.rewrite_with(changes.rewriting.as_ref()?, address, place)?.new)
    }

    /// Returns a header as a transport sends it. The DKIM signatures that remain in it stay valid.
    pub fn outgoing_header(&self, changes: &Changes, header: &[u8]) -> ChangedHeader {
        // Run the checks once without restrictions, to find the signatures that they leave in place.
        let mut changed = self.checked_header(changes, header, &SignedNames::default());
        let signed = SignedNames::of(&changed.fields);
        if !signed.0.is_empty() {
            changed = self.checked_header(changes, header, &signed);
        }

        let Some(set) = &changes.rewriting else { return changed };
        let mut header = std::mem::take(&mut changed.fields);
        if signed.0.is_empty() {
            header = self.rewrites.qualified(set, &header).unwrap_or(header);
        }
        // The closure decides whether each change is made.
        let rewritten = self.rewrites.apply_to_header(set, &self.definitions, &header, |change| {
            let Rewriting { place, old, .. } = change;
            let is_signed = signed.covers_place(*place);
            if is_signed {
                changed.add_log_line(format!(
                    "a DKIM signature keeps header {place}: {}",
                    key_for_log(old)
                ));
            }
            !is_signed
        });
        changed.fields = rewritten.map_or(header, |(fields, _)| fields);

        if signed.0.is_empty()
            && let Some(fields) =
                self.rewrites.mapped_names(set, &self.definitions, &changed.fields)
        {
            changed.fields = fields;
        }
        changed
    }

    /// Applies the `header-checks` of a transport, except for actions that touch a signed field.
    fn checked_header(
        &self,
        changes: &Changes,
        header: &[u8],
        signed: &SignedNames,
    ) -> ChangedHeader {
        let Some(search) = &changes.header_checks else {
            return ChangedHeader { fields: header.to_vec(), log: Vec::new() };
        };

        let mut changed = ChangedHeader::default();
        for field in fields(header).map(|field| field.bytes) {
            let key = as_key(field);
            let hit = self.tables().search(search, &key).filter(|_| !is_mime_field(field));
            let mut replacement = None;
            let action = hit.map(|hit| entry(&hit, Filled::of_value(&key).span()));
            match action.as_ref().map(|action| HeaderAction::parse(action.span())) {
                None | Some(Ok(HeaderAction::Dunno)) => {}
                Some(Ok(action)) if signed.forbids(action, field) => {
                    changed.log_check("a DKIM signature keeps", &key)
                }
                Some(Ok(HeaderAction::Effect(Effect::Log(text)))) => {
                    changed.log_check(&format!("INFO {text} for"), &key);
                }
                Some(Ok(
                    HeaderAction::Pass | HeaderAction::Reject(_) | HeaderAction::Effect(_),
                )) => {
                    changed.log_check("a transport cannot carry out the action for", &key);
                }
                Some(Ok(action)) => {
                    if let HeaderAction::Strip(text) = action {
                        changed.log_check(&format!("STRIP {text} for"), &key);
                    }
                    replacement = action.replacement(field);
                }
                Some(Err(bad)) => changed.log_check(&format!("invalid action ({bad}) for"), &key),
            }
            changed.fields.extend_from_slice(replacement.as_deref().unwrap_or(field));
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::POLICY;

    const RULES: &str = r#"
        rewrite "out" { map "generic" repeat=#false; }
        routers { }
        transports { smtp "smtp" rewrite="out" header-checks="patterns/out"; }"#;

    const CHECKS: &str = "/^(User-Agent|Content-Type):/ IGNORE\n/^DKIM-Signature: d=old/ IGNORE\n\
                          /^X-A: (.*)/ PREPEND Subject: $1\n/^X-B:/ REJECT\n";

    #[test]
    fn header_changes_unless_a_signature_would_break() {
        let files = [
            (POLICY, RULES),
            ("tables/generic", "@lan b@x\nb@x c@x\nroot b@x\n"),
            ("patterns/out", CHECKS),
        ];
        let files = files.map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec()));
        let policy = Configuration::from_files(&files.into()).unwrap();
        let changes = policy.routing.transports[0].client.changes.as_ref().unwrap();
        let sent = |header: &str| {
            let new = policy.outgoing_header(changes, header.replace('\n', "\r\n").as_bytes());
            String::from_utf8(new.fields).unwrap().replace("\r\n", "\n")
        };
        let old = "From: A <a@lan>\nCc: c@lan\nUser-Agent: u\nX-A: 1\nX-B: 2\nContent-Type: a/b\n";
        let new = "From: A <b@x>\nCc: b@x\nSubject: 1\nX-A: 1\nX-B: 2\nContent-Type: a/b\n";
        assert_eq!(sent(old), new);
        assert_eq!(sent("To: root (Cron), bob, root <d@x>\n"), "To: b@x (Cron), bob, root <d@x>\n");
        assert_eq!(sent(&format!("DKIM-Signature: d=old; h=from\n{old}")), new);
        let signed = format!("DKIM-Signature: bh=cc; h = From :\n user-agent:SUBJECT; b=\n{old}");
        assert_eq!(sent(&signed), signed.replace("c@lan", "b@x"));
        assert_eq!(policy.rewrite("a@lan", AddressPlace::EnvelopeSender), None);
    }
}
