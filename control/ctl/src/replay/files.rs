//! Reads log files, which may be rotated and compressed.
#![allow(clippy::disallowed_methods, reason = "the operator's files, which are read once")]

use std::{
    cmp::Reverse,
    fs::File,
    io::{self, BufRead, BufReader, Read},
    path::{Path, PathBuf},
};

use flate2::bufread::MultiGzDecoder;

/// Longest line. An event with a thousand long recipients fits.
const LINE_BYTES_MAX: u64 = 512 << 10;

const BUFFER_BYTES: usize = 256 << 10;

const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];

/// The first bytes of formats that are not read, with the programs that unpack them.
const OTHER_FORMATS: [(&[u8], &str); 4] = [
    (b"\xfd7zXZ", "xzcat"),
    (b"\x28\xb5\x2f\xfd", "zstdcat"),
    (b"BZh", "bzcat"),
    (b"LPKSHHRH", "journalctl --file"),
];

/// Sorts the rotated files of each log by age, because a message may continue in the next one. A
/// shell sorts them the other way round.
pub(super) fn oldest_first(paths: &[PathBuf]) -> Vec<PathBuf> {
    let mut sorted = paths.to_vec();
    sorted.sort_by_cached_key(|path| {
        let name = path.to_string_lossy();
        let name = name.strip_suffix(".gz").unwrap_or(&name);
        let base_name =
            name.trim_end_matches(|c: char| c.is_ascii_digit() || matches!(c, '.' | '-' | '_'));
        // `mail.log.2` is older than `mail.log.1`, but `mail.log-20260102` is newer than
        // `mail.log-20260101`. Only the counters fit into a `u16`.
        let suffix = name[base_name.len()..].trim_start_matches(['.', '-', '_']);
        let is_current = suffix.is_empty();
        let rotation_counter = suffix.parse::<u16>().ok();
        (base_name.to_owned(), is_current, Reverse(rotation_counter), suffix.to_owned())
    });
    sorted.dedup();
    sorted
}

/// Passes on each line with its number. A line that is too long is `None`.
pub(super) fn read(path: &Path, on_line: impl FnMut(u64, Option<&str>)) -> io::Result<()> {
    if path == Path::new("-") {
        read_lines(io::stdin(), on_line)
    } else {
        read_lines(File::open(path)?, on_line)
    }
}

fn read_lines(file: impl Read, mut on_line: impl FnMut(u64, Option<&str>)) -> io::Result<()> {
    let mut file = BufReader::with_capacity(BUFFER_BYTES, file);
    let first_bytes = file.fill_buf()?;
    if let Some((_, program)) =
        OTHER_FORMATS.iter().find(|(magic, _)| first_bytes.starts_with(magic))
    {
        return Err(io::Error::other(format!(
            "expected text or gzip; use `{program} FILE | ppswctl policy replay DIR -`"
        )));
    }
    let mut text: Box<dyn BufRead> = if first_bytes.starts_with(GZIP_MAGIC) {
        Box::new(BufReader::with_capacity(BUFFER_BYTES, MultiGzDecoder::new(file)))
    } else {
        Box::new(file)
    };

    let mut line = Vec::new();
    let mut number = 0;
    while text.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? > 0 {
        number += 1;
        if line.len() as u64 == LINE_BYTES_MAX && !line.ends_with(b"\n") {
            text.skip_until(b'\n')?;
            on_line(number, None);
        } else {
            on_line(number, Some(&String::from_utf8_lossy(line.trim_ascii_end())));
        }
        line.clear();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::{Compression, write::GzEncoder};

    use super::*;

    #[test]
    fn rotated_files_are_sorted_by_age() {
        for expected in [
            ["a/mail.log.10.gz", "a/mail.log.2.gz", "a/mail.log.1", "a/mail.log", "b/mail.log.1"],
            ["maillog-20251231.gz", "maillog-20260101.gz", "maillog-20260102", "maillog", "x"],
        ] {
            let mut given = expected.map(PathBuf::from);
            given.sort();
            assert_eq!(oldest_first(&given), expected.map(PathBuf::from));
        }
    }

    #[test]
    fn long_lines_are_skipped_and_damage_is_an_error() {
        let text = format!("one\r\n{}\nthree", "x".repeat(3 * LINE_BYTES_MAX as usize));
        let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
        packed.write_all(text.as_bytes()).unwrap();
        let packed = packed.finish().unwrap();
        for bytes in [text.as_bytes(), &packed] {
            let mut found = Vec::new();
            read_lines(bytes, |number, line| found.push(format!("{number} {line:?}"))).unwrap();
            assert_eq!(found, ["1 Some(\"one\")", "2 None", "3 Some(\"three\")"]);
        }
        assert!(read_lines(&packed[..packed.len() / 2], |_, _| {}).is_err());
        assert!(read_lines(&b"BZh9"[..], |_, _| {}).unwrap_err().to_string().contains("bzcat"));
    }
}
