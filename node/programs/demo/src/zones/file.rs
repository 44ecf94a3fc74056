//! Parses zone files with hickory's parser. It accepts underscores only at the beginning of a
//! label, but hosts like `mail_gw` exist. So a placeholder stands in for them during parsing.

use std::collections::BTreeMap;

use hickory_proto::{
    rr::{LowerName, Name, RData, RecordSet, RecordType, RrKey},
    serialize::txt::{ParseError, Parser},
};

pub(super) type Records = BTreeMap<RrKey, RecordSet>;

/// Replaces underscores for the parser. Begins with a letter, because a label must not begin with a
/// hyphen.
const PLACEHOLDER: &str = "u-5f-";

#[derive(Debug, thiserror::Error)]
pub(super) enum ZoneError {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error("expected `)`, found the end of the file")]
    UnclosedParenthesis,
    /// The parser's message, with any underscores restored.
    #[error("{0}")]
    Syntax(String),
}

/// Parses the text of the zone `origin`.
pub(super) fn parse(text: &str, origin: &Name) -> Result<Records, ZoneError> {
    let text = unfold(text)?;
    match parse_strictly(&text, origin) {
        Ok(records) => Ok(records),
        Err(_) if text.contains('_') => parse_with_placeholders(&text, origin),
        Err(error) => Err(ZoneError::Syntax(error.to_string())),
    }
}

fn parse_with_placeholders(text: &str, origin: &Name) -> Result<Records, ZoneError> {
    match parse_strictly(&text.replace('_', PLACEHOLDER), origin) {
        Ok(records) => Ok(with_underscores(records)),
        Err(error) => Err(ZoneError::Syntax(error.to_string().replace(PLACEHOLDER, "_"))),
    }
}

fn parse_strictly(text: &str, origin: &Name) -> Result<Records, ParseError> {
    let (_, records) = Parser::new(text, None, Some(origin.clone())).parse()?;
    Ok(records)
}

/// Puts each record on one line, without parentheses and comments. Between parentheses, hickory
/// ignores quotes, and would take the `;` in a DKIM record for the start of a comment.
fn unfold(text: &str) -> Result<String, ZoneError> {
    let mut unfolded = String::with_capacity(text.len());
    let mut is_quoted = false;
    let mut in_parentheses = false;
    for line in text.lines() {
        let mut characters = line.chars();
        while let Some(character) = characters.next() {
            match character {
                '\\' => {
                    unfolded.push(character);
                    unfolded.extend(characters.next());
                }
                '"' => {
                    is_quoted = !is_quoted;
                    unfolded.push(character);
                }
                ';' if !is_quoted => break,
                '(' | ')' if !is_quoted => {
                    in_parentheses = character == '(';
                    unfolded.push(' ');
                }
                _ => unfolded.push(character),
            }
        }
        unfolded.push(if in_parentheses { ' ' } else { '\n' });
    }
    if in_parentheses { Err(ZoneError::UnclosedParenthesis) } else { Ok(unfolded) }
}

/// Turns the placeholders back into underscores, in owner names and in record data.
fn with_underscores(records: Records) -> Records {
    let mut restored = Records::new();
    for (key, set) in records {
        let owner = restore_name(&key.name);
        let set = restore_set(&set, &owner, key.record_type);
        restored.insert(RrKey::new(LowerName::new(&owner), key.record_type), set);
    }
    restored
}

/// Copies a set of records under the name `owner`, and restores their data.
fn restore_set(set: &RecordSet, owner: &Name, record_type: RecordType) -> RecordSet {
    let mut restored = RecordSet::with_ttl(owner.clone(), record_type, set.ttl());
    for record in set.records_without_rrsigs() {
        let mut record = record.clone();
        record.name = owner.clone();
        restore_record_data(&mut record.data);
        restored.insert(record, /* serial */ 0);
    }
    restored
}

/// Restores the data of types that contain names or texts and matter for mail.
fn restore_record_data(data: &mut RData) {
    match data {
        RData::CNAME(cname) => cname.0 = restore_name(&cname.0),
        RData::MX(mx) => mx.exchange = restore_name(&mx.exchange),
        RData::NS(ns) => ns.0 = restore_name(&ns.0),
        RData::PTR(ptr) => ptr.0 = restore_name(&ptr.0),
        RData::SRV(srv) => srv.target = restore_name(&srv.target),
        RData::SOA(soa) => {
            soa.mname = restore_name(&soa.mname);
            soa.rname = restore_name(&soa.rname);
        }
        RData::TXT(txt) => {
            txt.txt_data = txt.txt_data.iter().map(|text| restore_octets(text).into()).collect();
        }
        _ => {}
    }
}

fn restore_name(name: &Name) -> Name {
    // Cannot fail, because labels only become shorter.
    Name::from_labels(name.iter().map(restore_octets)).unwrap_or_else(|_| name.clone())
}

fn restore_octets(text: &[u8]) -> Vec<u8> {
    let mut restored = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&first, others)) = rest.split_first() {
        if let Some(after) = rest.strip_prefix(PLACEHOLDER.as_bytes()) {
            restored.push(b'_');
            rest = after;
        } else {
            restored.push(first);
            rest = others;
        }
    }
    restored
}
