//! Bodies that careless programs write. Each flaw occurs in each structure, and meets a banner and a
//! disclaimer.

use super::{
    Generator,
    content::{Entity, base64_lines, leaf, multipart_of},
    mail::Sender,
};

/// The structures, as in `content.rs`. An asterisk marks the part that has the flaw.
const AROUND_A_TEXT: [&str; 5] = [
    "plain*",
    "html*",
    "alternative(plain* html)",
    "mixed(plain* html)",
    "mixed(alternative(plain html*) file)",
];

const AROUND_A_MULTIPART: [&str; 3] =
    ["alternative*(plain html)", "mixed*(plain file)", "mixed(alternative*(plain html) file)"];

const NO_VERSION: &str = "no MIME-Version";

/// The ways in which the content of a text is written.
#[derive(Clone, Copy)]
enum Writing {
    AsItIs,
    /// These bytes take the place of the text.
    Only(&'static [u8]),
    /// These bytes follow the text.
    Before(&'static [u8]),
    /// This follows the text in Base64.
    Base64Before(&'static str),
    Base64WithoutPadding,
    Base64InPieces,
    Utf16,
}

use Writing::{AsItIs, Base64Before, Base64InPieces, Base64WithoutPadding, Before, Only, Utf16};

/// The name of a flaw, the fields of the text, and its content. `TYPE` stands for the whole field
/// `Content-Type`, and `ENCODING` for the name of the field `Content-Transfer-Encoding`.
const FLAWED_TEXTS: [(&str, &str, Writing); 29] = [
    ("no content", "TYPE", Only(b"")),
    ("only white space", "TYPE", Only(b" \r\n\r\n")),
    ("no last line break", "TYPE", Before(b"Bye")),
    (NO_VERSION, "TYPE", AsItIs),
    ("no fields", "", AsItIs),
    ("a name in the type", "TYPE; name=letter", AsItIs),
    ("an inline disposition", "TYPE|Content-Disposition: inline", AsItIs),
    ("an inline file name", "TYPE|Content-Disposition: inline; filename=\"letter\"", AsItIs),
    ("the disposition of an attachment", "TYPE|Content-Disposition: attachment", AsItIs),
    ("an unknown disposition", "TYPE|Content-Disposition: body", AsItIs),
    ("an id and a description", "TYPE|Content-ID: <a>|Content-Description: Mail body", AsItIs),
    ("two types", "TYPE|TYPE; charset=utf-8", AsItIs),
    ("a type without a subtype", "Content-Type: text", AsItIs),
    ("odd parameters", "TYPE;; charset = \"utf-8\" (Unicode); flowed;", AsItIs),
    ("an empty character set", "TYPE; charset=\"\"", AsItIs),
    ("an unknown character set", "TYPE; charset=unknown-8bit", Before(b"\xfc\r\n")),
    ("eight bits without a label", "TYPE|ENCODING: 7bit", Before(b"Gr\xfc\xdfe\r\n")),
    ("invalid UTF-8", "TYPE; charset=utf-8|ENCODING: 8bit", Before(b"Gr\xfc\xdfe\r\n")),
    ("UTF-7", "TYPE; charset=utf-7", Before(b"Gr+APwA3w-e\r\n")),
    ("UTF-16", "TYPE; charset=utf-16|ENCODING: base64", Utf16),
    ("ISO-2022-JP", "TYPE; charset=iso-2022-jp", Before(b"\x1b$B$3$s\x1b(B\r\n")),
    ("GB2312", "TYPE; charset=gb2312|ENCODING: 8bit", Before(b"\xc4\xe3\xba\xc3\r\n")),
    ("text after Base64", "TYPE|ENCODING: base64", Base64Before("-- \r\nScanned, no virus.\r\n")),
    ("Base64 without padding", "TYPE|ENCODING: BASE64", Base64WithoutPadding),
    ("Base64 in pieces", "TYPE|ENCODING: base64", Base64InPieces),
    ("bad quoted-printable", "TYPE|ENCODING: quoted-printable", Before(b"a=b =fc =\r\n")),
    ("a misspelled encoding", "TYPE|ENCODING: 8-bit", AsItIs),
    ("a binary encoding", "TYPE|ENCODING: binary", AsItIs),
    ("two encodings", "TYPE|ENCODING: 7bit|ENCODING: quoted-printable", AsItIs),
];

/// The name of a flaw, a text in a sound multipart, and what takes its place. `@` is the boundary.
const FLAWED_MULTIPARTS: [(&str, &str, &str); 12] = [
    ("no last boundary", "--@--\r\n", ""),
    ("an open last boundary", "--@--", "--@"),
    ("two last boundaries", "--@--", "--@--\r\n--@--"),
    ("an epilogue", "--@--", "--@--\r\nScanned, no virus."),
    ("white space after boundaries", "--@\r\n", "--@ \t\r\n"),
    ("an empty first part", "\"\r\n\r\n--@", "\"\r\n\r\n--@\r\n\r\n--@"),
    ("no boundary in the type", ";\r\n boundary=\"@\"", ""),
    ("another boundary in the type", "\"@\"", "\"other\""),
    ("a boundary without quotes", "\"@\"", "@"),
    ("an encoded multipart", "\"@\"", "\"@\"\r\nContent-Transfer-Encoding: quoted-printable"),
    ("a named multipart", "\"@\"", "\"@\"\r\nContent-Disposition: inline; filename=letter"),
    ("no empty line after the fields", "\"@\"\r\n", "\"@\""),
];

impl Generator<'_> {
    pub(super) fn send_flawed_bodies(&mut self) {
        for structure in AROUND_A_TEXT {
            for (flaw, (name, ..)) in FLAWED_TEXTS.iter().enumerate() {
                self.send_both_ways(structure, flaw, name);
            }
        }
        for structure in AROUND_A_MULTIPART {
            for (flaw, (name, ..)) in FLAWED_MULTIPARTS.iter().enumerate() {
                self.send_both_ways(structure, flaw, name);
            }
        }
        self.end_round();
    }

    /// Sends a body from outside to all users, and from inside to a stranger.
    fn send_both_ways(&mut self, structure: &str, flaw: usize, name: &str) {
        let spaced = structure.replace('(', "( ").replace(')', " )");
        let body = entity(&mut spaced.split(' '), flaw).unwrap();
        let stranger = ["dora@far.example".to_owned()];
        let users = self.site.users.iter().map(|user| format!("{user}@{}", self.site.domain));
        let users = Vec::from_iter(users);
        let ways = [
            (Sender::Stranger, &stranger[0], &users[..]),
            (Sender::OwnMachine, &users[0], &stranger[..]),
        ];
        for (sender, from, to) in ways {
            let mut mail = self.plain_mail(sender, from, &to[0]);
            mail.recipients = to.iter().map(|address| format!("<{address}>")).collect();
            let version = if name == NO_VERSION { "" } else { "MIME-Version: 1.0\r\n" };
            let header = format!("From: {from}\r\nSubject: {}\r\n{version}", self.token());
            mail.content = [header.as_bytes(), &body.bytes].concat();
            if !mail.content.ends_with(b"\r\n") {
                mail.content.extend(b"\r\n");
            }
            mail.shape = format!("{structure} with {name}");
            self.send(mail);
        }
    }
}

/// Returns `None` at the end of a multipart. `flaw` is a position in one of the tables.
fn entity(words: &mut dyn Iterator<Item = &str>, flaw: usize) -> Option<Entity> {
    Some(match words.next()? {
        ")" => return None,
        "file" => leaf("application/pdf; name=paper.pdf", "base64", b"%PDF-1.4\r\n"),
        "plain" => leaf("text/plain", "", letter("plain").as_bytes()),
        "html" => leaf("text/html", "", letter("html").as_bytes()),
        "plain*" => flawed_text("plain", flaw),
        "html*" => flawed_text("html", flaw),
        word => {
            let parts = Vec::from_iter(std::iter::from_fn(|| entity(words, flaw)));
            let subtype = word.trim_end_matches(['*', '(']);
            let mut multipart = multipart_of(subtype, "", parts, true);
            if word.contains('*') {
                let (_, sound, flawed) = FLAWED_MULTIPARTS[flaw];
                let boundary = format!("=_{subtype}");
                let [sound, flawed] = [sound, flawed].map(|text| text.replace('@', &boundary));
                let text = String::from_utf8(multipart.bytes).unwrap();
                assert!(text.contains(&sound), "expected {sound:?} in {text:?}");
                multipart.bytes = text.replace(&sound, &flawed).into_bytes();
            }
            multipart
        }
    })
}

/// The lengths of these texts are no multiples of three, so their Base64 has padding.
fn letter(subtype: &str) -> &'static str {
    match subtype {
        "html" => "<html><body>\r\n<p>Please pay today.</p>\r\n</body></html>\r\n",
        _ => "Please pay today.\r\n",
    }
}

fn flawed_text(subtype: &str, flaw: usize) -> Entity {
    let (name, fields, writing) = FLAWED_TEXTS[flaw];
    let fields = fields.replace("TYPE", &format!("Content-Type: text/{subtype}"));
    let fields = fields.replace("ENCODING", "Content-Transfer-Encoding");
    let lines = fields.split_terminator('|').chain([""]);
    let header = String::from_iter(lines.map(|line| format!("{line}\r\n")));
    let bytes = [header.into_bytes(), writing.write(letter(subtype))].concat();
    Entity { bytes, shape: name.to_owned() }
}

impl Writing {
    fn write(self, text: &str) -> Vec<u8> {
        let bytes = text.as_bytes();
        match self {
            Self::AsItIs => bytes.to_vec(),
            Self::Only(content) => content.to_vec(),
            Self::Before(end) => [bytes, end].concat(),
            Self::Base64Before(end) => [base64_lines(bytes), end.into()].concat(),
            Self::Base64WithoutPadding => {
                base64_lines(bytes).into_iter().filter(|byte| *byte != b'=').collect()
            }
            Self::Base64InPieces => bytes.chunks(10).flat_map(base64_lines).collect(),
            Self::Utf16 => {
                let units = [0xfeff].into_iter().chain(text.encode_utf16());
                base64_lines(&Vec::from_iter(units.flat_map(u16::to_le_bytes)))
            }
        }
    }
}
