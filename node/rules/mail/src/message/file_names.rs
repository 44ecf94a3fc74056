//! The names under which mail programs may show or save a part. Programs disagree about which of
//! several names counts, so all are collected.

use super::{
    parameters,
    values::{MediaType, PARAMETERS_BYTES_MAX, decoded_together, decoded_word_by_word},
};

/// Names that are kept for one part. Real mail has at most four.
pub(super) const NAMES_MAX: usize = 32;

/// Returns the names in a value of `Content-Type` or `Content-Disposition`.
pub(super) fn in_parameters(value: &[u8]) -> Vec<String> {
    let value = &value[..value.len().min(PARAMETERS_BYTES_MAX)];
    let lenient = MediaType::read_leniently(&for_lenient_parser(value)).unwrap_or_default();
    let all_parameters =
        lenient.into_parameters().chain(parameters::read(value).into_iter().flatten());
    // The keys that end with an underscore come from `for_lenient_parser`.
    let names = all_parameters
        .filter(|(key, _)| matches!(&**key, "filename" | "name" | "filenam_" | "nam_"));
    let mut names: Vec<String> = names.map(|(_, name)| name).collect();
    names.dedup();
    names
        .iter()
        .map(|name| with_base64_padding(name))
        .flat_map(|name| {
            let mut readings = Vec::from(
                [decoded_together, decoded_word_by_word].map(|decode| decode(name.as_bytes())),
            );
            readings.dedup();
            readings
        })
        .flat_map(|name| name_variants(&name))
        .collect()
}

/// Adds the padding that encoded words in Base64 may lack. Mail programs decode them without it.
fn with_base64_padding(name: &str) -> String {
    // In `=?charset?B?data?=`, the data is the piece between `B` and one that begins with `=`.
    let mut pieces: Vec<String> = name.split('?').map(str::to_owned).collect();
    for at in 2..pieces.len() {
        let ends_word = pieces.get(at + 1).is_some_and(|next| next.starts_with('='));
        if ends_word && pieces[at - 1].eq_ignore_ascii_case("b") {
            let missing = pieces[at].len().next_multiple_of(4) - pieces[at].len();
            pieces[at].push_str(&"=".repeat(missing));
        }
    }
    pieces.join("?")
}

/// Returns a value in which the lenient parser finds all names.
fn for_lenient_parser(value: &[u8]) -> Vec<u8> {
    // The parser would append the sections of a continued name (RFC 2231 §3) to a plain name in the
    // same field, so the sections get a parameter of their own: `filenam_*0`.
    let mut value = value.to_vec();
    for at in 0..value.len() {
        if let Some([word @ .., b'*', b'0'..=b'9']) = value.get_mut(at..at + 6)
            && word.eq_ignore_ascii_case(b"name")
        {
            word[3] = b'_';
        }
    }
    // Without a first word, the parser would ignore the parameters.
    if value.starts_with(b";") {
        value.insert(0, b'x');
    }
    value
}

/// Returns the names of a uuencoded file that begins with this line, such as `begin 644 a.exe`.
pub(super) fn in_uuencode_line(line: &[u8]) -> Vec<String> {
    let Some(rest) = line.strip_prefix(b"begin ") else { return Vec::new() };
    let mode_digits = rest.iter().take_while(|byte| matches!(byte, b'0'..=b'7')).count();
    match rest[mode_digits..].strip_prefix(b" ") {
        Some(name) if (3..=4).contains(&mode_digits) => {
            name_variants(&String::from_utf8_lossy(name))
        }
        _ => Vec::new(),
    }
}

/// Returns a name in lower case, as it is written and as a file would be called. Programs in C stop
/// at a NUL, others skip it, and Windows drops dots and spaces at the end. Some programs also drop
/// an incomplete last character.
fn name_variants(name: &str) -> Vec<String> {
    const DROPPED: [char; 3] = ['.', ' ', char::REPLACEMENT_CHARACTER];
    let name = name.trim().to_lowercase();
    let before_nul = name.split('\0').next().unwrap_or_default().trim_end_matches(DROPPED);
    let without_nuls = name.replace('\0', "");
    let variants = [name.as_str(), before_nul, without_nuls.trim_end_matches(DROPPED)];
    variants.into_iter().filter(|form| !form.is_empty()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_a_name_is_found() {
        let long = format!("filename={}a.exe", "x".repeat(5_000));
        for parameters in [
            "filename=\"A.EXE\"",
            "name=a.exe",
            "filename=\"a.txt\"; filename*=utf-8''a.exe",
            "filename*=utf-8''a.txt; filename=a.exe",
            "filename=a.txt; filename=a.exe",
            "filename=a.txt; FILENAME*1=xe; filename*0=a.e",
            "filename*=utf-8''a.txt; filename*0*=utf-8''a.%65; filename*1=xe",
            "filename=\"a.exe. .\"",
            "filename*=utf-8''a.exe%00.txt",
            "filename=\r\n \"a.exe\"",
            "filename\r\n =a.exe",
            "filename*0*=utf-16le''a%00.; filename*1*=%00e%00x%00e%00",
            "filename*=utf-32''a%00%00%00.%00%00%00e%00%00%00x%00%00%00e%00%00%00",
            "filename*=utf-8''a.e; filename*1=xe",
            "filename=(1)b(2)a.exe",
            // Only lenient programs find these.
            "filename=\"=?utf-8?B?YS5leGU?=\"",
            "filename=\"=?utf-8 ?B?YS5leGU=?=\"",
            "filename*=utf-16le''a%00.%00e%00x%00e%00%00",
            "filename=\"<a.exe>\"",
            "filename=a.exe,b",
            "filename*=utf-8''a.exe\\b",
            "filename=\r\n a.exe\"\"b",
            "filename=b\";a.exe\".txt",
            "filename*0*=utf-16le''a%00.%00; filename*1=exe",
            "filename=a.exe notes.txt",
            "size=1\r\n filename=a.exe",
            "filename=a.exe\r\n size=1",
            &long,
        ] {
            for kind in ["attachment", ""] {
                let names = in_parameters(format!("{kind}; {parameters}").as_bytes());
                assert!(
                    names.iter().any(|name| name.ends_with("a.exe")),
                    "{parameters}: {names:?}"
                );
            }
        }
        assert!(in_parameters(b"attachment; size=1; x=\"name=a.exe\"").is_empty());
    }

    #[test]
    fn uuencoded_files_have_names() {
        assert_eq!(in_uuencode_line(b"begin 644 My File.EXE\r\n")[0], "my file.exe");
        for line in ["begin with a.exe", "begin 1 a.exe", "begin 644", "> begin 644 a.exe"] {
            assert!(in_uuencode_line(line.as_bytes()).is_empty(), "{line}");
        }
    }
}
