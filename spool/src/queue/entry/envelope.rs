//! The envelope of a new message, in the bytes that its leader has written.
//!
//! Every replica applies every `Accept`, but only the leader delivers the message. So a replica checks
//! the envelope, reads the few facts that its index and its history need, and keeps the bytes.

use std::fmt;

use bytes::Bytes;
use ppsw_base::{Envelope, Owner, Recipient, UnixMs};
use ppsw_proto::queue as pb;
use prost::Message as _;

use super::{
    FormatError,
    convert::{read_application, read_envelope, write_envelope},
    fields::{Field, fields},
};

/// Tags of the fields of an `Envelope` in `queue.proto`.
const SENDER: u32 = 1;
const RECIPIENTS: u32 = 2;
const ORIGIN: u32 = 3;
const PREPEND: u32 = 5;
const MESSAGE_ID_FIELD: u32 = 11;
const SENDER_OWNER: u32 = 17;
const USER_OWNER: u32 = 18;
const REPLACED: u32 = 19;

/// An encoded envelope that is known to be valid.
#[derive(Clone)]
pub(in crate::queue) struct EncodedEnvelope {
    bytes: Bytes,
    pub(in crate::queue) received: UnixMs,
    pub(in crate::queue) is_held: bool,
    pub(in crate::queue) recipient_count: usize,
    /// The length of the added header fields.
    pub(in crate::queue) prepend_bytes: usize,
}

impl EncodedEnvelope {
    /// Refuses the same bytes as a complete decoding does.
    pub(super) fn read(bytes: Bytes) -> Result<Self, FormatError> {
        let (mut recipient_count, mut prepend_bytes) = (0, 0);
        let mut others = pb::Envelope::default();
        for field in fields(&bytes) {
            let field = field?;
            match field.tag {
                SENDER | MESSAGE_ID_FIELD | SENDER_OWNER | USER_OWNER => _ = field.text()?,
                RECIPIENTS | REPLACED => {
                    RecipientView::read(field)?;
                    recipient_count += usize::from(field.tag == RECIPIENTS);
                }
                ORIGIN => _ = origin_texts(field)?,
                PREPEND => prepend_bytes = field.content()?.len(),
                // These are numbers, or are short or rare.
                _ => others.merge(field.encoded)?,
            }
        }
        others.application.map(|it| read_application(*it)).transpose()?;
        let (received, is_held) = (UnixMs(others.received_ms), others.quarantine.is_some());
        Ok(Self { bytes, received, is_held, recipient_count, prepend_bytes })
    }

    pub(in crate::queue) fn new(envelope: Envelope) -> Self {
        Self {
            received: envelope.received,
            is_held: envelope.quarantine.is_some(),
            recipient_count: envelope.recipients.len(),
            prepend_bytes: envelope.prepend.len(),
            bytes: write_envelope(envelope).encode_to_vec().into(),
        }
    }

    /// Returns the encoded fields, except for the added header fields.
    pub(in crate::queue) fn without_prepend(&self) -> impl Iterator<Item = &[u8]> {
        fields(&self.bytes).flatten().filter(|it| it.tag != PREPEND).map(|it| it.encoded)
    }

    /// This never fails, because the bytes are valid.
    pub(in crate::queue) fn view(&self) -> Result<EnvelopeView<'_>, FormatError> {
        let mut view = EnvelopeView { received: self.received, ..EnvelopeView::default() };
        view.recipients.reserve_exact(self.recipient_count);
        for field in fields(&self.bytes) {
            let field = field?;
            match field.tag {
                SENDER => view.sender = field.text()?,
                RECIPIENTS => view.recipients.push(RecipientView::read(field)?),
                REPLACED => view.replaced.push(RecipientView::read(field)?),
                ORIGIN => {
                    let [client, client_name, _, _, _, _, authenticated, ..] = origin_texts(field)?;
                    view.client = client.unwrap_or_default();
                    view.client_name = client_name.unwrap_or_default();
                    view.authenticated = authenticated.unwrap_or_default();
                }
                MESSAGE_ID_FIELD => view.message_id_field = field.text()?,
                SENDER_OWNER => view.sender_owner = Owner::read(Some(field.text()?)),
                USER_OWNER => view.user_owner = Owner::read(Some(field.text()?)),
                _ => {}
            }
        }
        Ok(view)
    }

    fn decode(&self) -> Result<Envelope, FormatError> {
        read_envelope(Some(pb::Envelope::decode(self.bytes.clone())?))
    }
}

impl fmt::Debug for EncodedEnvelope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.decode().map_err(|_| fmt::Error)?.fmt(f)
    }
}

/// Returns the added header fields of an encoded envelope. They share its buffer.
pub(super) fn prepend_of(envelope: &Bytes) -> Result<Bytes, FormatError> {
    let mut prepend = &[][..];
    for field in fields(envelope) {
        let field = field?;
        if field.tag == PREPEND {
            prepend = field.content()?;
        }
    }
    Ok(envelope.slice_ref(prepend))
}

/// The parts of an [`Envelope`] that say whom a message is from and for. Its fields have the same
/// meaning here.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EnvelopeView<'a> {
    pub sender: &'a str,
    pub recipients: Vec<RecipientView<'a>>,
    pub replaced: Vec<RecipientView<'a>>,
    pub received: UnixMs,
    pub client: &'a str,
    pub client_name: &'a str,
    pub authenticated: &'a str,
    pub message_id_field: &'a str,
    pub sender_owner: Owner,
    pub user_owner: Owner,
}

impl<'a> From<&'a Envelope> for EnvelopeView<'a> {
    fn from(envelope: &'a Envelope) -> Self {
        Self {
            sender: &envelope.sender,
            recipients: envelope.recipients.iter().map(RecipientView::from).collect(),
            replaced: envelope.replaced.iter().map(RecipientView::from).collect(),
            received: envelope.received,
            client: &envelope.origin.client,
            client_name: &envelope.origin.client_name,
            authenticated: &envelope.origin.authenticated,
            message_id_field: &envelope.message_id_field,
            sender_owner: envelope.sender_owner.clone(),
            user_owner: envelope.user_owner.clone(),
        }
    }
}

impl EnvelopeView<'_> {
    /// Returns the account ids of `recipients` and `replaced` for the log. The list is empty if any
    /// of them is unknown.
    #[must_use]
    pub fn logged_accounts(&self) -> Vec<String> {
        let all = self.recipients.iter().chain(&self.replaced);
        all.map(|recipient| recipient.owner.logged()).collect::<Option<_>>().unwrap_or_default()
    }

    /// Returns for each recipient the address that the sender has used, or none if all are
    /// unchanged.
    pub fn given_addresses(&self) -> impl Iterator<Item = &str> {
        let has_changed = self.recipients.iter().any(|recipient| !recipient.given.is_empty());
        let listed = if has_changed { &self.recipients[..] } else { &[] };
        listed.iter().map(|it| if it.given.is_empty() { it.address } else { it.given })
    }
}

/// The parts of a [`Recipient`] that say who it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecipientView<'a> {
    pub address: &'a str,
    pub given: &'a str,
    pub owner: Owner,
}

impl<'a> RecipientView<'a> {
    fn read(field: Field<'a>) -> Result<Self, FormatError> {
        let [address, _notify, _original, given, owner] = texts(field)?;
        let [address, given] = [address, given].map(Option::unwrap_or_default);
        Ok(Self { address, given, owner: Owner::read(owner) })
    }
}

impl<'a> From<&'a Recipient> for RecipientView<'a> {
    fn from(Recipient { address, given, owner, .. }: &'a Recipient) -> Self {
        Self { address, given, owner: owner.clone() }
    }
}

fn origin_texts(field: Field<'_>) -> Result<[Option<&str>; 9], FormatError> {
    texts(field)
}

/// Reads a message whose fields with the tags 1 to `COUNT` are all texts.
fn texts<const COUNT: usize>(message: Field<'_>) -> Result<[Option<&str>; COUNT], FormatError> {
    let mut texts = [None; COUNT];
    for field in fields(message.content()?) {
        let field = field?;
        // No field has the tag 0.
        if let Some(text) = texts.get_mut(field.tag as usize - 1) {
            *text = Some(field.text()?);
        }
    }
    Ok(texts)
}

#[cfg(test)]
pub(in crate::queue) mod tests {
    use ppsw_base::{
        AccountId, ApplicationMail, MessageId, Origin, Provenance, Quarantine, Ret, Submission,
        TlsDemand,
    };

    use super::*;

    /// No field has its default value, and no two are alike. A new field must be added here, so that
    /// the tests show whether [`EncodedEnvelope::read`] checks it.
    pub(in crate::queue) fn full_envelope() -> Envelope {
        let account = |address: &str| {
            Owner::Account(AccountId { address: format!("{address}@own"), since_ms: 17 })
        };
        let recipient = |name: &str| Recipient {
            address: format!("{name}@x"),
            notify: "NEVER".into(),
            original: format!("rfc822;{name}@y"),
            given: format!("{name}@z"),
            owner: account(name),
        };
        let email_id = MessageId { second: 1, counter: 2, node: 3 };
        Envelope {
            sender: "sänder@x".into(),
            recipients: vec![recipient("a"), recipient("b")],
            origin: Origin {
                client: "client".into(),
                client_name: "name".into(),
                helo: "helo".into(),
                server: "server".into(),
                personality: "mx".into(),
                protocol: "ESMTP".into(),
                authenticated: "user".into(),
                auth_sender: "auth".into(),
                tls: "tls".into(),
            },
            received: UnixMs(1_000_000),
            prepend: Bytes::from_static(b"Received: x\r\n"),
            eight_bit: true,
            smtputf8: true,
            nul_count: 3,
            ret: Some(Ret::Full),
            envelope_id: "envid".into(),
            message_id_field: "<1@x>".into(),
            received_count: 4,
            quarantine: Some(Quarantine { reason: "why".into(), ..Quarantine::default() }),
            tls: TlsDemand::Required,
            provenance: Some(Provenance { author: "author@x".into(), ..Provenance::default() }),
            sender_owner: account("sender"),
            user_owner: account("user"),
            replaced: vec![recipient("c")],
            label: "label".into(),
            application: Some(Box::new(ApplicationMail::Sent(Submission {
                email_id,
                ..Submission::default()
            }))),
        }
    }

    #[test]
    fn view_has_the_values_of_the_envelope() {
        for envelope in [full_envelope(), Envelope::default()] {
            let encoded = EncodedEnvelope::read(EncodedEnvelope::new(envelope.clone()).bytes);
            let encoded = encoded.unwrap();
            assert_eq!(encoded.view().unwrap(), EnvelopeView::from(&envelope));
            assert_eq!(prepend_of(&encoded.bytes).unwrap(), envelope.prepend);
        }
    }

    /// Older nodes decode every envelope, and all replicas must come to the same queue.
    #[test]
    fn flawed_envelope_is_judged_as_by_a_complete_decoding() {
        let whole = EncodedEnvelope::new(full_envelope()).bytes;
        let cut = (0..whole.len()).map(|length| whole.slice(..length));
        let flipped = (0..whole.len() * 8).map(|bit| {
            let mut bytes = whole.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            Bytes::from(bytes)
        });
        for bytes in cut.chain(flipped) {
            let decoded = pb::Envelope::decode(bytes.clone()).ok();
            let expected = read_envelope(decoded).ok().map(|it| {
                (it.received, it.quarantine.is_some(), it.recipients.len(), it.prepend.len())
            });
            let found = EncodedEnvelope::read(bytes.clone()).ok();
            let found =
                found.map(|it| (it.received, it.is_held, it.recipient_count, it.prepend_bytes));
            assert_eq!(found, expected, "{bytes:?}");
        }
    }
}
