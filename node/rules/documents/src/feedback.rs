//! Reads aggregate DMARC reports (RFC 7489, RFC 9990), and unpacks them and TLS reports.

use std::{io::Read as _, net::IpAddr};

use flate2::read::GzDecoder;

use crate::{
    xml::{Event, Reader},
    zip::Archive,
};

/// Maximum unpacked size of a report. A ZIP archive has the limit of workbooks instead.
pub const UNPACKED_BYTES_MAX: u64 = 32 << 20;

/// Maximum nesting of elements. Reports need five levels.
const DEPTH_MAX: usize = 16;

/// A receiver's summary of the DMARC results for the mail of one domain.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Aggregate {
    pub organization: String,
    pub id: String,
    /// The domain whose policy the report is about.
    pub domain: String,
    pub records: Vec<Record>,
}

/// The results for a number of messages from one address.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Record {
    pub source: Option<IpAddr>,
    pub count: u64,
    /// Whether DKIM passed for a domain that is aligned with the author's.
    pub passes_dkim: bool,
    /// Whether SPF passed for a domain that is aligned with the author's.
    pub passes_spf: bool,
    /// The domain of the envelope sender, which often shows who is behind an address.
    pub spf_domain: String,
}

/// Returns the text of a report that may be compressed. `None` if it is damaged or too large.
/// Senders often get the media type wrong, so the content decides.
#[must_use]
pub fn unpack(file: &[u8]) -> Option<String> {
    let mut text = Vec::new();
    // The two signatures are those of ZIP and gzip.
    match file {
        [b'P', b'K', ..] => {
            let mut archive = Archive::open(file).ok()?;
            let name = archive.find(".xml")?;
            return archive.text(&name).ok()?;
        }
        [0x1f, 0x8b, ..] => {
            GzDecoder::new(file).take(UNPACKED_BYTES_MAX + 1).read_to_end(&mut text).ok()?
        }
        _ => file.take(UNPACKED_BYTES_MAX + 1).read_to_end(&mut text).ok()?,
    };
    if text.len() as u64 > UNPACKED_BYTES_MAX {
        return None;
    }
    Some(String::from_utf8_lossy(&text).into_owned())
}

/// Parses an aggregate report. Returns `None` if it is invalid or incomplete.
#[must_use]
pub fn aggregate(text: &str) -> Option<Aggregate> {
    let mut report = Aggregate::default();
    let mut record = Record::default();
    // The names of the open elements, as in `feedback/record/row/`.
    let mut path = String::new();
    // The length of the path before each open element.
    let mut parent_path_lengths = Vec::new();
    let mut content = String::new();
    let mut reader = Reader::new(text);
    while let Some(event) = reader.read().ok()? {
        match event {
            Event::Start(..) if parent_path_lengths.len() == DEPTH_MAX => return None,
            Event::Start(name, _) => {
                parent_path_lengths.push(path.len());
                path.extend([name, "/"]);
                content.clear();
            }
            Event::Text(text) => content += &text,
            Event::Other => {}
            Event::End(_) => {
                let value = content.trim();
                let is_pass = value.eq_ignore_ascii_case("pass");
                match path.strip_prefix("feedback/")? {
                    // An empty rest means that the root element has ended.
                    "" if report.domain.is_empty() => return None,
                    "" => return Some(report),
                    "report_metadata/org_name/" => value.clone_into(&mut report.organization),
                    "report_metadata/report_id/" => value.clone_into(&mut report.id),
                    "policy_published/domain/" => value.clone_into(&mut report.domain),
                    "record/row/source_ip/" => record.source = value.parse().ok(),
                    "record/row/count/" => record.count = value.parse().unwrap_or(0),
                    "record/row/policy_evaluated/dkim/" => record.passes_dkim = is_pass,
                    "record/row/policy_evaluated/spf/" => record.passes_spf = is_pass,
                    "record/auth_results/spf/domain/" => value.clone_into(&mut record.spf_domain),
                    "record/" if record.count == 0 => record = Record::default(),
                    "record/" => report.records.push(std::mem::take(&mut record)),
                    _ => {}
                }
                path.truncate(parent_path_lengths.pop()?);
                content.clear();
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::{Compression, write::GzEncoder};

    use super::*;

    #[test]
    fn prefixes_and_case_do_not_matter_but_the_end_does() {
        let text = "\u{feff}<?xml version='1.0'?><d:feedback xmlns:d='urn:x'><d:policy_published><d:domain> a.example \
                    </d:domain></d:policy_published><record><row><source_ip>2001:DB8::1</source_ip><count>7</count>\
                    <policy_evaluated><dkim>Pass</dkim><spf/></policy_evaluated></row></record></d:feedback>";
        let record = Record {
            source: "2001:db8::1".parse().ok(),
            count: 7,
            passes_dkim: true,
            ..<_>::default()
        };
        let expected =
            Aggregate { domain: "a.example".into(), records: vec![record], ..<_>::default() };
        assert_eq!(aggregate(text), Some(expected));
        assert_eq!(aggregate(text.trim_end_matches("</d:feedback>")), None);
        assert_eq!(aggregate(&"<feedback>".repeat(100)), None);
    }

    #[test]
    fn declared_entities_are_not_expanded_and_stray_ampersands_stay() {
        let text = "<!DOCTYPE feedback [<!ENTITY a 'x'><!ENTITY b '&a;&a;&b;'>]><feedback>\
                    <report_metadata><org_name>&b; R&D &#x41;&lt;<!-- c --><![CDATA[&lt;]]>\
                    </org_name></report_metadata>\
                    <policy_published><domain>a.example</Domain></policy_published></feedback>";
        assert_eq!(aggregate(text).unwrap().organization, "&b; R&D A<&lt;");
    }

    #[test]
    fn compression_bomb_is_refused() {
        let packed = |mebibytes| {
            let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
            (0..mebibytes).for_each(|_| gzip.write_all(&vec![b' '; 1 << 20]).unwrap());
            gzip.finish().unwrap()
        };
        assert_eq!(unpack(&packed(1)).map(|text| text.len()), Some(1 << 20));
        assert_eq!(unpack(&packed(33)), None);
    }

    #[test]
    fn zip64_is_read_but_its_counts_are_not_trusted() {
        let mut writer = zip::ZipWriter::new(std::io::Cursor::new(Vec::new()));
        writer.set_raw_zip64_extensible_data_sector(Box::default());
        let options = zip::write::SimpleFileOptions::default().large_file(true);
        writer.start_file("Report.XML", options).unwrap();
        writer.write_all(b"<feedback/>").unwrap();
        let mut file = writer.finish().unwrap().into_inner();
        // These values in the classic end record refer to that of ZIP64.
        let end = file.len() - 22;
        file[end + 8..end + 20].fill(0xff);
        assert_eq!(unpack(&file).as_deref(), Some("<feedback/>"));
        let end = file.windows(4).position(|mark| mark == b"PK\x06\x06").unwrap();
        file[end + 24..end + 48].copy_from_slice(&(1_u64 << 40).to_le_bytes().repeat(3));
        assert_eq!(unpack(&file), None);
    }
}
