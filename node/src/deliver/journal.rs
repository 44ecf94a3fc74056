//! The fields in which a journal copy names the envelope of its message.

use bytes::Bytes;
use ppsw_base::Envelope;
use ppsw_mail::message::HeaderBuilder;

pub(super) fn envelope_fields(envelope: &Envelope) -> Bytes {
    let mut recipients: Vec<String> =
        envelope.recipients.iter().map(|recipient| format!("<{}>", recipient.address)).collect();
    recipients.iter_mut().rev().skip(1).for_each(|recipient| recipient.push(','));
    let recipients: Vec<&str> = recipients.iter().map(String::as_str).collect();
    HeaderBuilder::default()
        .field("X-Envelope-From", &format!("<{}>", envelope.sender))
        .items("X-Envelope-To", &recipients)
        .finish()
        .into()
}
