//! The fields in which a journal copy names the envelope of its message.
//!
//! A journal copy is an extra copy for an archive, which would not otherwise learn the original
//! sender and recipients.

use bytes::Bytes;
use ppsw_base::Envelope;
use ppsw_mail::{escaped_address, message::HeaderBuilder};

pub(crate) fn envelope_fields(envelope: &Envelope) -> Bytes {
    let mut recipients: Vec<String> = Vec::with_capacity(envelope.recipients.len());
    for recipient in &envelope.recipients {
        if let Some(previous) = recipients.last_mut() {
            previous.push(',');
        }
        recipients.push(format_envelope_path(&recipient.address));
    }
    let recipients: Vec<&str> = recipients.iter().map(String::as_str).collect();
    HeaderBuilder::default()
        .field("X-Envelope-From", &format_envelope_path(&envelope.sender))
        .items("X-Envelope-To", &recipients)
        .finish()
        .into()
}

fn format_envelope_path(address: &str) -> String {
    format!("<{}>", escaped_address(address))
}

#[cfg(test)]
mod tests {
    use ppsw_base::Recipient;

    use super::*;

    #[test]
    fn fields_never_need_smtputf8() {
        let recipient = Recipient { address: "a@bücher.example".into(), ..Recipient::default() };
        let envelope =
            Envelope { sender: "é@x".into(), recipients: vec![recipient], ..<_>::default() };
        let expected =
            "X-Envelope-From: <%C3%A9@x>\r\nX-Envelope-To: <a@xn--bcher-kva.example>\r\n";
        assert_eq!(envelope_fields(&envelope), expected);
    }
}
