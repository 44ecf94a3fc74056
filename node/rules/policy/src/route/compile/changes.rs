//! The options by which a transport adds something to its copy of a message.

use ppsw_mail::canonical_address;

use crate::{
    language::{compiler::Compiler, options::is_address, source::Setting, texts::NO_TEXT},
    route::{
        Changes,
        router::{Action, Router, Transport},
    },
    tables::{Order, Parents, Search},
};

/// The names of the options that this module compiles.
pub(crate) const WORDS: [&str; 5] =
    ["disclaimer", "external-banner", "external-tag", "forward-from", "original-recipient"];

/// The maximum length of `external-tag`, and of the header field name in `original-recipient`.
const LABEL_BYTES_MAX: usize = 76;

/// Sets one of the options in [`WORDS`]. Returns `None` after it has reported an error.
pub(super) fn set(
    changes: &mut Changes,
    setting: &Setting<'_>,
    compiler: &mut Compiler<'_>,
) -> Option<()> {
    match setting.name {
        "disclaimer" => changes.disclaimers = disclaimers(setting, compiler),
        "external-banner" => changes.external_banner = text_name(setting, compiler),
        "external-tag" => {
            let tag = validated_text(setting, "a short tag like \"[EXTERNAL]\"", is_tag, compiler)?;
            changes.external_tag = Some(tag.to_owned());
        }
        "forward-from" => {
            let expected = "an address like forwarded@example.org";
            let address = validated_text(setting, expected, is_address, compiler)?;
            changes.forward_from = Some(canonical_address(address).into_owned());
        }
        // Only `original-recipient` remains.
        _ => {
            let expected = "\"Envelope-To\" or a name like \"X-Original-To\"";
            let name = validated_text(setting, expected, is_replaceable_field, compiler)?;
            changes.original_recipient = Some(name.to_owned());
        }
    }
    Some(())
}

/// Returns a warning if a router would send tags or banners to other sites.
pub(super) fn misplaced_mark(router: &Router, transports: &[Transport]) -> Option<String> {
    let Action::Dns(lookup) = &router.action else { return None };
    let transport = transports.get(lookup.transport)?;
    let changes = transport.client.changes.as_ref()?;
    if changes.external_tag.is_none() && changes.external_banner.is_none() {
        return None;
    }
    Some(format!(
        "transport {:?} marks external mail, which breaks the signatures of mail that this router \
         forwards to other sites; give your mail stores a transport of their own",
        transport.name
    ))
}

/// Returns the trimmed text of a setting. An invalid text is reported, but still returned.
fn validated_text<'a>(
    setting: &Setting<'a>,
    expected: &str,
    is_valid: fn(&str) -> bool,
    compiler: &mut Compiler<'_>,
) -> Option<&'a str> {
    let text = setting.text(expected, &mut compiler.errors)?.trim();
    if !is_valid(text) {
        compiler.errors.at(setting.span, format!("expected {expected}, found {text:?}"));
    }
    Some(text)
}

fn is_tag(tag: &str) -> bool {
    (1..=LABEL_BYTES_MAX).contains(&tag.len()) && !tag.contains(char::is_control)
}

/// Whether a field can be replaced without harm. That is not true of `To` or `Delivered-To`.
fn is_replaceable_field(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    is_name && name.len() <= LABEL_BYTES_MAX && (name.starts_with("x-") || name == "envelope-to")
}

/// Reads the name of a `text` statement, and reports an error if the policy has no such text.
fn text_name(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<String> {
    let name = setting.text("the name of a text", &mut compiler.errors)?.to_owned();
    if !compiler.text_names.contains(&name) {
        let known = compiler.text_names.iter().map(String::as_str);
        compiler.errors.unknown(setting.span, "text", &name, known);
    }
    Some(name)
}

/// Compiles the search in the tables that map authors to disclaimers, and checks that their values
/// name known texts.
fn disclaimers(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Search> {
    let names = setting.text("the name of a table", &mut compiler.errors)?;
    // Unlike the tables of routers, this one does not say who has a mailbox. So suspend the
    // compiler's recording of router tables for this search.
    let router_tables = compiler.of_routers.take();
    let search = compiler.search(Order::Access(Parents::Bare), names, setting.span);
    compiler.of_routers = router_tables;
    let search = search?;

    for table in &search.tables {
        for (_, name, line) in compiler.tables.values(table) {
            if name != NO_TEXT && !compiler.text_names.iter().any(|known| known == name) {
                let what = format!("line {line} of {table:?} names the unknown text {name:?}");
                let help = "define it in the policy: text \"NAME\" plain=\"…\"";
                compiler.errors.help(setting.span, what, help);
                break;
            }
        }
    }
    Some(search)
}

#[cfg(test)]
mod tests {
    use crate::Configuration;

    #[test]
    fn mistakes_are_refused_with_a_reason() {
        for (policy, expected) in [
            (r#"transports { smtp "a" disclaimer="disclaimers"; }"#, "names the unknown text"),
            (r#"transports { smtp "a" external-banner="x"; }"#, "unknown text"),
            (r#"transports { smtp "a" external-tag="a\nBcc: b"; }"#, "expected a short tag"),
            (r#"transports { smtp "a" original-recipient="To"; }"#, "X-Original-To"),
            (r#"transports { smtp "a" forward-from="nobody"; }"#, "expected an address"),
            (r#"transports { lmtp "a" forward-from="a@x.org"; }"#, "only for smtp transports"),
            (r#"text "legal" html="x""#, "for messages without HTML"),
            (r#"text "legal" { plain "x"; plain "y"; }"#, "plain is given twice"),
            (r#"bounce_text " ""#, "1 to 4096 bytes, found 0"),
        ] {
            let files = [("policy.kdl", policy), ("tables/disclaimers", "example.edu: legal\n")];
            let files = files.map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec()));
            let errors = Configuration::from_files(&files.into()).unwrap_err();
            let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
            assert!(texts.concat().contains(expected), "{policy}: {texts:?}");
        }
    }
}
