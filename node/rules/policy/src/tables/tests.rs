use super::*;

fn tables(files: &[(&str, &str)]) -> Result<Tables, Vec<TableError>> {
    let files = files.iter().map(|(name, text)| ((*name).to_owned(), text.as_bytes().to_vec()));
    Tables::from_files(&files.collect())
}

#[test]
fn entries_load_with_blank_or_colon() {
    let t = tables(&[(
        "tables/t",
        "# comment\n\nplain\nKey value  and more \nalias: a@x, b@y # who\nclose:xyz789@cam.ac.uk\n\
         gone :fail: moved to room #5\nspaced : v\n",
    )])
    .unwrap();
    assert_eq!(t.get("t", "plain"), Some(""));
    assert_eq!(t.get("t", "KEY"), Some("value  and more"));
    assert_eq!(t.get("t", "alias"), Some("a@x, b@y"));
    assert_eq!(t.get("t", "close"), Some("xyz789@cam.ac.uk"));
    assert_eq!(t.get("t", "gone"), Some(":fail: moved to room #5"));
    assert_eq!(t.get("t", "spaced"), Some("v"));
    assert_eq!(t.get("t", "absent"), None);
    assert_eq!(t.get("absent", "plain"), None);
}

#[test]
fn entry_is_continued_only_after_a_comma() {
    let t = tables(&[("tables/t", "a b,\n  c, # x\n\n  # y\n\td\ne f\n")]).unwrap();
    assert_eq!(t.entries("t").collect::<Vec<_>>(), [("a", "b, c, d", 1), ("e", "f", 6)]);
    assert_eq!(tables(&[("tables/t", "a b\n  c\n")]).unwrap_err()[0].line, 2);
    assert_eq!(tables(&[("users/t", "a b,\n  c\n")]).unwrap_err()[0].line, 2);
}

#[test]
fn find_shows_the_wildcard_that_the_policy_uses() {
    let t = tables(&[("tables/t", "*.example 1\n*.a.example 2\n")]).unwrap();
    for domain in ["example", "a.example", "b.example", "b.a.example"] {
        let found = t.find("t", domain).unwrap();
        let value = found.first().map(|entry| &*entry.value);
        assert_eq!(value, t.get_partial("t", domain), "{domain}");
    }
}

#[test]
fn most_specific_wildcard_wins() {
    let t = tables(&[("tables/t", "*.cam.ac.uk 1\n*.ch.cam.ac.uk 2\nx.ch.cam.ac.uk 3\n")]).unwrap();
    assert_eq!(t.get_partial("t", "x.ch.cam.ac.uk"), Some("3"));
    assert_eq!(t.get_partial("t", "Y.ch.cam.ac.uk"), Some("2"));
    assert_eq!(t.get_partial("t", "ch.cam.ac.uk"), Some("2"));
    assert_eq!(t.get_partial("t", "cam.ac.uk"), Some("1"));
    assert_eq!(t.get_partial("t", "evilcam.ac.uk"), None);
}

#[test]
fn longest_prefix_wins() {
    let t = tables(&[(
        "tables/n",
        "10.0.0.0/8 wide\n10.1.0.0/16: near\n10.1.2.3 one\n2001:db8::/32 six\n",
    )])
    .unwrap();
    assert!(t.is_nets("n"));
    for (address, value) in [
        ("10.9.9.9", Some("wide")),
        ("10.1.9.9", Some("near")),
        ("10.1.2.3", Some("one")),
        ("::ffff:10.1.2.3", Some("one")),
        ("2001:db8::1", Some("six")),
        ("192.0.2.1", None),
    ] {
        assert_eq!(t.get_net("n", address.parse().unwrap()), value, "{address}");
    }
}

#[test]
fn all_errors_have_file_and_line() {
    let errors = tables(&[
        ("tables/a", "x 1\nX 2\n continued\n:novalue\n"),
        ("tables/n", "10.0.0.1/8\n"),
        ("tables/../etc/passwd", "x\n"),
        ("lists/punting/ownres", "x\n"),
    ])
    .unwrap_err();
    let places: Vec<_> = errors.iter().map(|e| (e.file.as_str(), e.line)).collect();
    for place in [
        ("tables/a", 2),
        ("tables/a", 3),
        ("tables/a", 4),
        ("tables/n", 1),
        ("tables/../etc/passwd", 0),
        ("lists/punting/ownres", 0),
    ] {
        assert!(places.contains(&place), "{place:?} in {errors:?}");
    }
    assert!(errors.iter().any(|e| e.to_string().contains("is already in line 1")));
}

#[test]
fn lookups_cannot_escape_their_table() {
    let t = tables(&[("tables/a", "x 1\n"), ("domains/d.example/aliases", "x y@z\n")]).unwrap();
    assert_eq!(t.get("domains/../tables/a", "x"), None);
    assert_eq!(t.get("domains/d.example/../d.example/aliases", "x"), None);
    assert_eq!(t.get("domains/d.example/aliases", "x"), Some("y@z"));
}

#[test]
fn lists_keep_their_order() {
    let t = tables(&[("lists/p/members", "# c\nb@x\na@x # second\n")]).unwrap();
    assert_eq!(t.lines("lists/p/members").unwrap(), ["b@x", "a@x"]);
    assert_eq!(t.lines("lists/q/members"), None);
}

proptest::proptest! {
    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(0_u8.., 0..200)) {
        let files = BTreeMap::from([("tables/t".to_owned(), bytes)]);
        let _ = Tables::from_files(&files);
    }
}

/// Reads tables as release 14aef74 does, without its limits. Clusters may have stored such tables.
mod earlier {
    use std::{collections::HashMap, net::IpAddr};

    use ipnet::IpNet;

    fn without_comment(line: &str) -> &str {
        if line.trim_start().starts_with('#') {
            return "";
        }
        let bytes = line.as_bytes();
        let blank = |at: usize| bytes.get(at).is_none_or(|b| matches!(b, b' ' | b'\t'));
        let begins = |at: &usize| bytes[*at] == b'#' && blank(*at - 1) && blank(*at + 1);
        (1..bytes.len()).find(begins).map_or(line, |at| &line[..at])
    }

    fn split(content: &str) -> (&str, &str) {
        let end = content.find([' ', '\t']).unwrap_or(content.len());
        let (word, rest) = content.split_at(end);
        let rest = rest.trim_start();
        let is_net = word.parse::<IpNet>().is_ok() || word.parse::<IpAddr>().is_ok();
        match word.find(':').filter(|_| !is_net) {
            Some(colon) => (&word[..colon], content[colon + 1..].trim_start()),
            None if !is_net && rest == ":" => (word, ""),
            None => (word, rest.strip_prefix(": ").unwrap_or(rest).trim_start()),
        }
    }

    /// Returns the entries, or `None` if the release refuses the table.
    pub(super) fn entries(text: &str) -> Option<HashMap<String, String>> {
        let mut entries = HashMap::new();
        for line in text.lines() {
            let content = without_comment(line).trim_end();
            if content.is_empty() {
                continue;
            }
            let (key, value) = split(content);
            let bad = content.starts_with([' ', '\t'])
                || content.chars().any(|c| c.is_control() && c != '\t')
                || key.is_empty();
            if bad || entries.insert(key.to_ascii_lowercase(), value.to_owned()).is_some() {
                return None;
            }
        }
        let net = |key: &String| {
            key.parse::<IpNet>().ok().or_else(|| key.parse::<IpAddr>().ok().map(IpNet::from))
        };
        let nets: Option<Vec<IpNet>> = entries.keys().map(net).collect();
        let has_bits = |nets: Vec<IpNet>| nets.iter().any(|net| net.trunc() != *net);
        (!nets.is_some_and(has_bits)).then_some(entries)
    }
}

/// Whether the key has two lines that both contain a no-break space. Release 14aef74 took them for
/// different keys. All later releases use the first line and warn about the second.
fn has_two_odd_lines(text: &str, key: &str) -> bool {
    let lines = text.lines().map(|line| line.trim_start_matches(['\u{feff}', '\u{a0}']));
    let has_key = |line: &&str| line::split(line).0.eq_ignore_ascii_case(key);
    let own: Vec<&str> = lines.filter(has_key).collect();
    own.len() > 1 && own.iter().all(|line| line.contains('\u{a0}'))
}

#[test]
fn first_of_two_odd_lines_is_used_with_a_warning() {
    let text = "@\u{a0}2001::/16\r\n@:\u{a0}10.0.0.0/8";
    assert!(has_two_odd_lines(text, "@"));
    let tables = tables(&[("tables/t", text)]).unwrap();
    assert_eq!(tables.get("t", "@"), Some("2001::/16"));
    assert_eq!(tables.doubts("t").len(), 1);
}

proptest::proptest! {
    /// Stored tables must load, and entries that worked must keep their values.
    #[test]
    fn stored_tables_load_after_an_upgrade(
        text in "(\u{feff})?((büch|xn--bch-hoa|ab|A)(\\.e|@e)?|:fail:|10\\.0\\.0\\.0/8|2001::/16|[ :#@,\t\n]|\r\n|\u{a0}){0,24}"
    ) {
        if let Some(before) = earlier::entries(&text) {
            for path in ["tables/t", "users/t", "domains/d.example/aliases"] {
                let tables = tables(&[(path, &text)]);
                let tables = tables.unwrap_or_else(|errors| panic!("{path}: {errors:?}"));
                let name = path.strip_prefix("tables/").unwrap_or(path);
                let plain = before.iter().filter(|(key, value)| {
                    let good = |c: char| c.is_ascii_alphanumeric() || "@.:/".contains(c);
                    // The earlier release kept separate values for the two forms of one domain, and for
                    // a first key with and without a byte order mark.
                    !key.contains("xn--") && !before.contains_key(&format!("\u{feff}{key}")) && key.chars().all(good) && value.chars().all(good)
                        && !value.starts_with(':') && !has_two_odd_lines(&text, key)
                });
                for (key, value) in plain {
                    proptest::prop_assert_eq!(tables.get(name, key), Some(value.as_str()), "{}", path);
                }
            }
        }
    }
}
