//! The JSON of a message. It is read straight into these types, so a request can neither nest more
//! deeply than they do, nor need much more memory than its own size.

use std::{fmt, marker::PhantomData};

use base64::{
    Engine as _, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use serde::{
    Deserialize, Deserializer,
    de::{
        Error, MapAccess, SeqAccess, Visitor,
        value::{MapAccessDeserializer, SeqAccessDeserializer},
    },
};

/// The most recipients of one message, in all fields together.
pub(super) const RECIPIENTS_MAX: usize = 1_000;

/// The most messages in a batch, and the most tags, header fields or attachments of each.
const ITEMS_MAX: usize = 100;

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `from`, `to` and `subject`")]
pub(super) struct Email {
    pub(super) from: Option<String>,
    pub(super) to: Option<Addresses>,
    pub(super) cc: Option<Addresses>,
    pub(super) bcc: Option<Addresses>,
    pub(super) reply_to: Option<Addresses>,
    pub(super) subject: Option<String>,
    pub(super) text: Option<String>,
    pub(super) html: Option<String>,
    pub(super) headers: Option<Fields>,
    pub(super) tags: Option<List<Tag>>,
    pub(super) attachments: Option<List<File>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `name` and `value`")]
pub(super) struct Tag {
    pub(super) name: String,
    pub(super) value: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `filename` and `content`")]
pub(super) struct File {
    pub(super) filename: String,
    pub(super) content: Content,
    pub(super) content_type: Option<String>,
    pub(super) content_id: Option<String>,
}

/// An array with at most `MAX` items.
pub(super) struct List<T, const MAX: usize = ITEMS_MAX>(pub(super) Vec<T>);

/// One address, or an array of them.
pub(super) struct Addresses(pub(super) Vec<String>);

/// The members of an object, in their order.
pub(super) struct Fields(pub(super) Vec<(String, String)>);

/// Bytes in base64, as an array of numbers, or as a `Buffer` of Node.js.
pub(super) struct Content(pub(super) Vec<u8>);

/// The visitor that reads a `T`.
struct Reader<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for Reader<List<T, MAX>> {
    type Value = List<T, MAX>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Self::Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = array.next_element()? {
            if items.len() == MAX {
                return Err(Error::custom(format!("expected at most {MAX} items in the array")));
            }
            items.push(item);
        }
        Ok(List(items))
    }
}

impl<'de> Visitor<'de> for Reader<Addresses> {
    type Value = Addresses;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an address or an array of addresses")
    }

    fn visit_str<E: Error>(self, address: &str) -> Result<Addresses, E> {
        Ok(Addresses(if address.is_empty() { Vec::new() } else { vec![address.to_owned()] }))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, array: A) -> Result<Addresses, A::Error> {
        Reader::<List<String, RECIPIENTS_MAX>>(PhantomData)
            .visit_seq(array)
            .map(|it| Addresses(it.0))
    }
}

impl<'de> Visitor<'de> for Reader<Fields> {
    type Value = Fields;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with header fields")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Fields, A::Error> {
        let mut fields = Vec::new();
        while let Some(field) = object.next_entry()? {
            if fields.len() == ITEMS_MAX {
                return Err(Error::custom(format!("expected at most {ITEMS_MAX} header fields")));
            }
            fields.push(field);
        }
        Ok(Fields(fields))
    }
}

impl<'de> Visitor<'de> for Reader<Content> {
    type Value = Content;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a text in base64, or an array of bytes")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Content, E> {
        let decoded = if text.contains(['\r', '\n']) {
            BASE64.decode(text.replace(['\r', '\n'], ""))
        } else {
            BASE64.decode(text)
        };
        decoded.map(Content).map_err(|_| Error::custom("expected `content` in base64"))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, array: A) -> Result<Content, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(array)).map(Content)
    }

    fn visit_map<A: MapAccess<'de>>(self, object: A) -> Result<Content, A::Error> {
        #[derive(Deserialize)]
        enum Kind {
            Buffer,
        }
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Buffer {
            r#type: Kind,
            data: Vec<u8>,
        }

        let Buffer { r#type: Kind::Buffer, data } =
            Buffer::deserialize(MapAccessDeserializer::new(object))?;
        Ok(Content(data))
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for List<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        json.deserialize_any(Reader::<Self>(PhantomData))
    }
}

impl<'de> Deserialize<'de> for Addresses {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        json.deserialize_any(Reader::<Self>(PhantomData))
    }
}

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        json.deserialize_any(Reader::<Self>(PhantomData))
    }
}

impl<'de> Deserialize<'de> for Content {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        json.deserialize_any(Reader::<Self>(PhantomData))
    }
}
