//! Compiles a `lists` router, which stands for the routers of all addresses of mailing lists.

use kdl::{KdlDocument, KdlNode};

use crate::language::{compiler::Compiler, source::Setting};

/// Name of the transport that gives messages to the node's own list program.
pub(super) const TRANSPORT: &str = "lists";

/// Returns the routers that a `lists` router stands for, from the first to the last one.
pub(super) fn expand(node: &KdlNode, compiler: &mut Compiler<'_>) -> Vec<KdlNode> {
    let Some(name) = compiler.name(node).map(str::to_owned) else { return Vec::new() };
    let mut domains = None;
    for setting in Setting::inner(node, &mut compiler.errors) {
        setting.only(&[], &mut compiler.errors);
        match setting.name {
            "domains" => domains = setting.text("domains", &mut compiler.errors),
            other => compiler.errors.unknown(setting.span, "option of lists", other, ["domains"]),
        }
    }
    let Some(domains) = domains else {
        compiler.errors.at(node.name().span(), "lists needs domains=");
        return Vec::new();
    };
    let made = KdlDocument::parse_v2(&text(&name, domains));
    // Names and domains are quoted, so they cannot break the text.
    made.map(|document| document.nodes().to_vec()).unwrap_or_default()
}

/// Writes the routers. A list whose managers cannot be reached takes no mail, because its bounces must have somewhere to go.
fn text(name: &str, domains: &str) -> String {
    let quoted = |text: &str| kdl::KdlValue::String(text.to_owned()).to_string();
    let router = |kind: &str, part: &str, options: &str| {
        let (name, domains) = (quoted(&format!("{name}{part}")), quoted(domains));
        format!("{kind} {name} domains={domains} {options}\n")
    };
    let program = format!("has-table=\"lists/{{local_part}}/members\" transport=\"{TRANSPORT}\"");
    [
        router(
            "redirect",
            "_members",
            "local-part-suffix=\"-outgoing\" list-approved=#true to-lines=\"lists/{local_part}/members\" \
             check-ancestor=#true one-time=#true errors-to=\"{local_part}-bounces@{domain}\"",
        ),
        router(
            "redirect",
            "_moderators",
            "local-part-suffix=\"-moderators\" has-lines=\"lists/{local_part}/moderators\" \
             to-lines=\"lists/{local_part}/moderators\" check-ancestor=#true one-time=#true \
             errors-to=\"{local_part}-owner@{domain}\"",
        ),
        router(
            "redirect",
            "_owner",
            "local-part-prefix=\"owner-\" to=\"{local_part}-owner@{domain}\" check-ancestor=#true",
        ),
        router(
            "redirect",
            "_managers",
            "local-part-suffix=\"-owner -managers -moderators\" to-lines=\"lists/{local_part}/managers\" \
             check-ancestor=#true one-time=#true errors-to=\"postmaster@{domain}\"",
        ),
        router(
            "accept",
            "_commands",
            &format!(
                "local-part-suffix=\"-request -subscribe -unsubscribe -join -leave -confirm+* -moderate+* -bounces \
                 -bounces+*\" {program}"
            ),
        ),
        router(
            "redirect",
            "_verify",
            "verify-only=#true has-table=\"lists/{local_part}/members\" to=\"{local_part}-owner@{domain}\" \
             check-ancestor=#true",
        ),
        router("accept", "", &program),
    ]
    .concat()
}
