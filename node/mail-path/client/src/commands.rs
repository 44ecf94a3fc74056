//! The commands of a transaction, with parameters for the extensions that the server offers.

use ppsw_base::ascii;
use ppsw_mail::AddrSpec;

use super::{
    envelope::{Mail, Rcpt, RequireTls},
    extensions::Extensions,
};

/// Room for a command, and for those that are usually pipelined after it.
const COMMAND_BUFFER_BYTES: usize = 192;

/// The longest address that is written in a command.
const ADDRESS_BYTES_MAX: usize = 1_000;

pub(super) fn mail_command(mail: &Mail, offered: Extensions) -> String {
    let mut line = String::with_capacity(COMMAND_BUFFER_BYTES);
    line.extend(["MAIL FROM:<", &mail.sender, ">"]);
    if offered.size {
        line.extend([" SIZE=", &mail.size.to_string()]);
    }
    // Servers without 8BITMIME get 8-bit content, too: they accept it, and a bounce would help
    // nobody.
    if mail.eight_bit && offered.eight_bit {
        line.push_str(" BODY=8BITMIME");
    }
    if mail.smtputf8 {
        line.push_str(" SMTPUTF8");
    }
    if mail.require_tls != RequireTls::No && offered.requiretls {
        line.push_str(" REQUIRETLS");
    }
    if offered.dsn {
        if let Some(ret) = mail.ret {
            line.push_str(&format!(" RET={}", ret.word()));
        }
        if !mail.envelope_id.is_empty() {
            line.push_str(&format!(" ENVID={}", mail.envelope_id));
        }
    }
    line.push_str("\r\n");
    line
}

pub(super) fn rcpt_command(recipient: &Rcpt, offered: Extensions) -> String {
    let mut line = String::with_capacity(COMMAND_BUFFER_BYTES);
    line.extend(["RCPT TO:<", &recipient.address, ">"]);
    if offered.dsn {
        if !recipient.notify.is_empty() {
            line.push_str(&format!(" NOTIFY={}", recipient.notify));
        }
        if !recipient.original.is_empty() {
            line.push_str(&format!(" ORCPT={}", recipient.original));
        }
    }
    line.push_str("\r\n");
    line
}

/// Whether an address can be written in a command: it contains nothing that ends the line or the
/// brackets.
pub fn is_sendable(address: &str) -> bool {
    let (local, domain) = AddrSpec::new(address).parts_or("");
    if address.len() > ADDRESS_BYTES_MAX || has_control_characters(address) {
        return false;
    }
    has_no_brackets_or_spaces(domain) && (has_no_brackets_or_spaces(local) || is_quoted(local))
}

fn has_control_characters(text: &str) -> bool {
    // The first test is a shortcut for the usual address, which is printable ASCII.
    !ascii::is_printable(text) && text.contains(char::is_control)
}

fn has_no_brackets_or_spaces(text: &str) -> bool {
    !text.bytes().any(|byte| matches!(byte, b'<' | b'>' | b' '))
}

/// Whether a local part is one quoted string (RFC 5321 §4.1.2), which may contain brackets and
/// blanks.
fn is_quoted(local: &str) -> bool {
    let Some(inside) = local.strip_circumfix('"', '"') else {
        return false;
    };
    let mut escaped = false;
    for c in inside.chars() {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            '"' => return false,
            _ => (),
        }
    }
    !escaped
}

#[cfg(test)]
mod tests {
    use super::is_sendable;

    #[test]
    fn address_cannot_add_parameters() {
        for good in ["a@b.example", "\"a b\"@c.example", r#""a\"> b"@c.example"#, "postmaster", ""]
        {
            assert!(is_sendable(good), "{good}");
        }
        for bad in [
            "a b@c.example",
            "a>@c.example",
            "\"a\"@c.example> NOTIFY=NEVER",
            "\"a\"> SIZE=1 \"b\"@c.example",
            "\"a> b@c.example",
            r#""a> b\"@c.example"#,
            "a\n@c.example",
        ] {
            assert!(!is_sendable(bad), "{bad}");
        }
    }
}
