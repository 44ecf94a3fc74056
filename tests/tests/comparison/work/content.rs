//! Bodies: MIME structures, character sets and encodings.

use base64::{Engine, engine::general_purpose::STANDARD};
use ppsw_tests::filters::{EICAR, GTUBE};

use super::Generator;

/// The structures of a body. A word before a parenthesis is the subtype of a multipart.
const STRUCTURES: [&str; 20] = [
    "bare",
    "bare",
    "plain",
    "plain",
    "html",
    "alternative(plain html)",
    "alternative(plain related(html image))",
    "alternative(plain html invitation)",
    "related(html image)",
    "mixed(plain file)",
    "mixed(plain file file)",
    "mixed(plain file file file)",
    "mixed(plain image file plain)",
    "mixed(html file)",
    "mixed(html file file)",
    "mixed(alternative(plain html) file)",
    "mixed(file)",
    "mixed(plain message)",
    "signed(plain signature)",
    "report(plain status message)",
];

/// The labels of character sets, each with a greeting.
const CHARSETS: [(&str, &[u8]); 7] = [
    ("us-ascii", b"Hello"),
    ("utf-8", b"Hello"),
    ("utf-8", "Grüße".as_bytes()),
    ("\"UTF-8\"; format=flowed", "Привет ".as_bytes()),
    ("iso-8859-1", b"Gr\xfc\xdfe"),
    ("windows-1252", b"\x93Hello\x94"),
    ("x-unknown", b"Hello"),
];

const ENCODINGS: [&str; 4] = ["", "8bit", "quoted-printable", "base64"];

/// The types of attached files, each with a file name and its content.
const FILES: [(&str, &str, &str); 6] = [
    ("text/plain", "export.txt", "id;amount\r\n1;20\r\n"),
    ("text/html", "saved.html", "<html><body>A saved page</body></html>\r\n"),
    ("text/csv", "table.csv", "id,amount\r\n1,20\r\n"),
    ("text/calendar; method=PUBLISH", "event.ics", "BEGIN:VCALENDAR\r\nEND:VCALENDAR\r\n"),
    ("application/pdf", "paper.pdf", "%PDF-1.4\r\n"),
    ("application/octet-stream", "setup.exe", "MZ\r\n"),
];

/// The ways in which programs mark a file. Each follows the type, and `NAME` is the file name.
const MARKS: [&str; 6] = [
    "; name=\"NAME\"\r\nContent-Disposition: attachment; filename=\"NAME\"",
    "\r\nContent-Disposition: attachment;\r\n filename*=UTF-8''NAME",
    "\r\nContent-Disposition: inline; filename=NAME",
    "; name=NAME",
    "\r\nContent-Description: NAME",
    "",
];

/// A MIME entity: its own header fields, an empty line, and its content.
pub(super) struct Entity {
    pub(super) bytes: Vec<u8>,
    pub(super) shape: String,
}

impl Generator<'_> {
    pub(super) fn body(&mut self) -> Entity {
        let structure = self.dice.deal("structure", &STRUCTURES);
        if structure == "bare" {
            let (name, text) = self.text();
            let bytes = format!("\r\nHello,\r\n{text}").into_bytes();
            return Entity { bytes, shape: format!("no MIME, {name}") };
        }
        let spaced = structure.replace('(', "( ").replace(')', " )");
        let mut entity = self.entity(&mut spaced.split(' ')).unwrap();
        entity.bytes.splice(..0, *b"MIME-Version: 1.0\r\n");
        entity
    }

    /// Returns `None` at the end of a multipart.
    fn entity(&mut self, words: &mut dyn Iterator<Item = &str>) -> Option<Entity> {
        Some(match words.next()? {
            ")" => return None,
            "plain" => self.text_part("plain"),
            "html" => self.text_part("html"),
            "file" => self.file(),
            "image" => leaf("image/png\r\nContent-ID: <logo>", "base64", b"\x89PNG\r\n"),
            "invitation" => leaf("text/calendar; method=REQUEST", "", FILES[3].2.as_bytes()),
            "message" => leaf("message/rfc822", "", b"From: erik@far.example\r\n\r\nEarlier\r\n"),
            "signature" => leaf("application/pgp-signature", "", b"A signature\r\n"),
            "status" => leaf("message/delivery-status", "", b"Reporting-MTA: dns; far.example\r\n"),
            subtype => self.multipart(subtype.strip_suffix('(').unwrap(), words),
        })
    }

    fn multipart(&mut self, subtype: &str, words: &mut dyn Iterator<Item = &str>) -> Entity {
        let preamble = self.dice.pick(&["", "This is a message in MIME format.\r\n"]);
        let parts = Vec::from_iter(std::iter::from_fn(|| self.entity(words)));
        let is_closed = !self.dice.one_in(20);
        multipart_of(subtype, preamble, parts, is_closed)
    }

    fn text_part(&mut self, subtype: &str) -> Entity {
        let (charset, greeting) = self.dice.deal("charset", &CHARSETS);
        let (name, text) = self.text();
        let mut content = [greeting, b"\r\n", text.as_bytes()].concat();
        if subtype == "html" && !self.dice.one_in(4) {
            content = [b"<html><body>\r\n", &content[..], b"</body></html>\r\n"].concat();
        }
        let encoding = self.dice.deal("encoding of a text", &ENCODINGS);
        let mut part = leaf(&format!("text/{subtype}; charset={charset}"), encoding, &content);
        part.shape += &format!(", {name}");
        part
    }

    /// Returns a description of some lines, and the lines.
    fn text(&mut self) -> (&'static str, String) {
        if !self.dice.one_in(4) {
            return ("a sentence", "see you at noon.\r\n".to_owned());
        }
        let texts = [
            ("dots", ".\r\n..\r\n.x\r\nFrom here on\r\n".to_owned()),
            ("white space", "a \r\nb\t\r\n\r\n-- \r\nAnna\r\n\r\n\r\n".to_owned()),
            ("a long line", format!("{}\r\n", "word ".repeat(250))),
            ("many lines", format!("{}\r\n", "text ".repeat(14)).repeat(200)),
            ("a NUL", "a\0b\r\n".to_owned()),
            ("a bare LF", "a\nb\r\n".to_owned()),
            ("uuencode", "begin 644 a.txt\r\n#86)C\r\n`\r\nend\r\n".to_owned()),
            ("inline PGP", "-----BEGIN PGP SIGNED MESSAGE-----\r\n\r\nSigned\r\n".to_owned()),
            ("a virus", format!("{EICAR}\r\n")),
            ("spam", format!("{GTUBE}\r\n")),
        ];
        self.dice.deal("text", &texts)
    }

    /// Half of the files are plain text, which is the easiest to mistake for the body.
    fn file(&mut self) -> Entity {
        let file = if self.dice.one_in(2) { FILES[0] } else { self.dice.deal("file", &FILES) };
        let (kind, name, content) = file;
        let mark = self.dice.deal("mark of a file", &MARKS).replace("NAME", name);
        let encoding = self.dice.deal("encoding of a file", &ENCODINGS);
        leaf(&format!("{kind}{mark}"), encoding, content.as_bytes())
    }
}

/// The boundary is `=_` and the subtype.
pub(super) fn multipart_of(
    subtype: &str,
    preamble: &str,
    parts: Vec<Entity>,
    is_closed: bool,
) -> Entity {
    let boundary = format!("=_{subtype}");
    let field = format!("Content-Type: multipart/{subtype};\r\n boundary=\"{boundary}\"");
    let mut bytes = format!("{field}\r\n\r\n{preamble}").into_bytes();
    let mut shapes = Vec::new();
    for part in parts {
        bytes.extend(format!("--{boundary}\r\n").bytes());
        bytes.extend(part.bytes);
        bytes.extend(b"\r\n");
        shapes.push(part.shape);
    }
    if is_closed {
        bytes.extend(format!("--{boundary}--\r\n").bytes());
    } else {
        shapes.push("no last boundary".to_owned());
    }
    Entity { bytes, shape: format!("{subtype}({})", shapes.join(" | ")) }
}

/// Further fields may follow the type. An empty encoding stands for a missing field.
pub(super) fn leaf(kind: &str, encoding: &str, content: &[u8]) -> Entity {
    let mut header = format!("Content-Type: {kind}\r\n");
    if !encoding.is_empty() {
        header += &format!("Content-Transfer-Encoding: {encoding}\r\n");
    }
    let encoded = match encoding {
        "base64" => base64_lines(content),
        "quoted-printable" => quoted_printable(content),
        _ => content.to_vec(),
    };
    Entity {
        bytes: [header.as_bytes(), b"\r\n", &encoded].concat(),
        shape: format!("{} {encoding}", kind.replace("\r\n", " ")).trim_end().to_owned(),
    }
}

pub(super) fn base64_lines(content: &[u8]) -> Vec<u8> {
    content.chunks(57).flat_map(|chunk| (STANDARD.encode(chunk) + "\r\n").into_bytes()).collect()
}

fn quoted_printable(content: &[u8]) -> Vec<u8> {
    let mut text = String::new();
    for line in content.split_inclusive(|byte| *byte == b'\n') {
        let line = line.strip_suffix(b"\r\n").unwrap_or(line);
        let mut width = 0;
        for (position, byte) in line.iter().enumerate() {
            if width > 72 {
                text += "=\r\n";
                width = 0;
            }
            let is_inner_space = *byte == b' ' && position + 1 < line.len();
            if is_inner_space || byte.is_ascii_graphic() && *byte != b'=' {
                text.push(char::from(*byte));
                width += 1;
            } else {
                text += &format!("={byte:02X}");
                width += 3;
            }
        }
        text += "\r\n";
    }
    text.into_bytes()
}
