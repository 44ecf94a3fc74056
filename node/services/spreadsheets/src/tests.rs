//! Files as people have them.

use std::io::Write as _;

use flate2::{Compression, Crc, write::DeflateEncoder};

use super::*;

const DOMAIN: &str = "d.example";

/// The rows with remarks, and their outcomes.
fn remarks(table: &Table) -> Vec<(usize, RowStatus)> {
    table.report.remarks().iter().map(|remark| (remark.row.unwrap_or(0), remark.outcome)).collect()
}

fn members(file: impl AsRef<[u8]>) -> Table {
    people(file.as_ref(), Author::Manager).unwrap()
}

fn addresses(table: &Table) -> Vec<&str> {
    table
        .lines
        .iter()
        .filter_map(|line| line.text.split_whitespace().next())
        .filter(|word| *word != "#")
        .collect()
}

fn domain(file: impl AsRef<[u8]>) -> Table {
    aliases(file.as_ref(), DOMAIN, Author::Manager).unwrap()
}

#[test]
fn people_are_read_from_all_usual_texts() {
    for file in [
        "ida@x.example\r\njo@x.example",
        "ida@x.example\rjo@x.example\r",
        "ida@x.example, jo@x.example",
        "ida@x.example jo@x.example",
        "To: Ida Lee <ida@x.example>; Kim, Jo <jo@x.example>",
        "\"Lee, Ida\" <ida@x.example>, 'jo@x.example' <jo@x.example>",
        "ida@x.example (Ida Lee)\njo@x.example Jo Kim\n",
        "- mailto:ida@x.example\n2. jo@x.example.\n",
        "```\nE-Mail\nida@x.example\n\n jo\u{200b}@x.example\u{a0}\n```\n",
        "No.,Name,Email\n#1,Ida,ida@x.example\n#2,Jo,jo@x.example\n,,\n",
        "#1,Ida,ida@x.example\n#2,Jo,jo@x.example\n",
        "sep=;\nAddress;College e-mail\n1 High St;ida@x.example\n\"2; Low St\";jo@x.example\n",
        "Name, Email\n\"Lee, Ida\", \"ida@x.example\"\nJo, jo@x.example\n",
        "Name|Email\nIda|ida@x.example\nJo|jo@x.example\n",
        "Name,Email\n\"Ida,ida@x.example\n\"Jo\",jo@x.example\n",
        "\"Ida\",\"ida@x.example\"\n\"Jo\",\"jo@x.example\"\n",
        "Notes,E-mail 1 - Value,E-mail 2 - Value\n\"met @ the\nfair\",ida@x.example,\n,,jo@x.example\n",
        "E-mail Address,E-mail Display Name\n/o=Org/cn=ida,\"Lee, Ida (ida@x.example)\"\njo@x.example,Jo (jo@x.example)\n",
        "date 1\nemail ida@x.example\ngecos Ida Lee\n\nemail jo@x.example\nreception mail\n",
        "BEGIN:VCARD\nFN:Ida\nitem1.EMAIL;TYPE=WORK:ida@x.\n example\nEND:VCARD\nBEGIN:VCARD\nEMAIL:jo@x.example\nEND:VCARD\n",
    ] {
        let table = members(file);
        assert_eq!(addresses(&table), ["ida@x.example", "jo@x.example"], "{file}");
        assert_eq!(table.report.remarks(), [] as [&Remark; 0], "{file}");
    }
}

#[test]
fn names_become_comments() {
    for file in [
        "Ida Lee <ida@x.example>",
        "ida@x.example (Ida Lee)",
        "Ida;Lee;ida@x.example;5",
        "Last Name,First Name,E-mail Address\nLee,Ida,ida@x.example",
    ] {
        assert_eq!(members(file).text(), "ida@x.example  # Ida Lee\n", "{file}");
    }
}

#[test]
fn rows_of_people_that_are_not_used_are_reported() {
    use RowStatus::{Invalid, Skipped, Used};
    for (file, expected) in [
        (
            "Spring term\n\nName,Email\nIda,ida@x.example\nPlumber,\n",
            &[(1, Skipped), (5, Skipped)][..],
        ),
        ("Notes,Email\nAssistant: Pat <pat@x.example>,ida@x.example\n", &[(2, Used)]),
        ("Name,Email\nJo,jo.x.example\nIda,ida@x.example\n", &[(2, Invalid)]),
        ("Jo,jo.x.example\nIda,ida@x.example\n", &[(1, Invalid)]),
        ("ida@x.example\nIDA@x.example\n#jo@x.example is away\n", &[(2, Skipped), (3, Skipped)]),
        (
            "ida@x.example\njo kim@x.example\njo@x,example\njo@x..example\nJo Kim\n",
            &[(2, Invalid), (3, Invalid), (4, Invalid), (5, Invalid)],
        ),
        ("Jo Kim; Ida Lee <ida@x.example>", &[(1, Skipped)]),
        ("Name,E-mail Address\nJo,/o=Org/cn=jo\nIda,ida@x.example\n", &[(2, Invalid)]),
    ] {
        let table = members(file);
        let mut used = addresses(&table);
        used.retain(|address| !address.starts_with('#'));
        assert_eq!((used, remarks(&table).as_slice()), (vec!["ida@x.example"], expected), "{file}");
    }
    assert_eq!(remarks(&members("No addresses here")), [(1, Invalid)]);
}

#[test]
fn torn_addresses_are_reported() {
    for author in [Author::Manager, Author::Operator] {
        let read = |file: &str| people(file.as_bytes(), author).unwrap();
        for file in [
            "anna@mail.example. org",
            "bob@example.co uk",
            "BOB@EXAMPLE.AC;UK",
            "Bob,bob@example.ac,uk",
            "Name,Email\nBob,bob@example.ac,uk",
            "Name,Email\nBob,bob@example.co uk",
        ] {
            let table = read(file);
            assert_eq!(
                (table.lines.len(), table.report.count(RowStatus::Invalid)),
                (0, 1),
                "{file}"
            );
        }
        for file in [
            "anna,smith@example.org",
            "Anna;Smith@example.org",
            "bob@example.ac,uk",
            "bob@example.com au",
        ] {
            assert_eq!(read(file).report.total(), 1, "{file}");
        }
        for file in [
            "Anna,anna@example.org",
            "Anna,Smith,as1@example.org,UK",
            "anna;anna.smith@example.org",
            "anna@example.org Anna Smith",
            "wu@example.org Li",
            "Email,Language\nanna@example.org,en",
        ] {
            let table = read(file);
            assert_eq!((table.lines.len(), table.report.total()), (1, 0), "{file}");
        }
    }
}

#[test]
fn people_who_should_get_no_mail_are_skipped() {
    let groups = "Email address,Nickname,Group status,Email status,Email preference\n\
                  ida@x.example,Left,member,not bouncing,email\njo@x.example,Jo,";
    for file in [
        format!("{groups}banned,,email"),
        format!("{groups}member,bouncing,email"),
        format!("{groups}owner,,no email"),
        "Name,Email,Status\nIda,ida@x.example,Active\nJo,jo@x.example,Pending approval".to_owned(),
        "Email,Unsubscribed\nida@x.example,no\njo@x.example,TRUE".to_owned(),
        "Email,Subscribed\nida@x.example,1\njo@x.example,0".to_owned(),
        "\nIda,ida@x.example,subscribed\nJo,jo@x.example,cleaned".to_owned(),
    ] {
        let table = members(&file);
        assert_eq!(addresses(&table), ["ida@x.example"], "{file}");
        assert_eq!(remarks(&table), [(3, RowStatus::Skipped)], "{file}");
    }
}

#[test]
fn rows_of_an_alias_must_have_the_same_last_day() {
    for (first, second) in [("2027-01-31", ""), ("", "2027-01-31"), ("2027-01-31", "2027-02-01")] {
        let table =
            domain(format!("alias,targets,until\nx,a@x.example,{first}\nx,b@x.example,{second}\n"));
        assert_eq!(remarks(&table), [(3, RowStatus::Invalid)], "{first} {second}");
        assert_eq!(table.refused, ["x"]);
    }
}

#[test]
fn indented_lines_continue_an_entry_of_postfix() {
    let line = "x: a@x.example, b@d.example, c@x.example\n";
    let table = domain("x@d.example a@x.example\n  b@d.example c@x.example\n");
    assert_eq!((table.text().as_str(), remarks(&table)), (line, vec![(2, RowStatus::Used)]));
    let table = domain("x@d.example a@x.example\n# more\n\tb@d.example,c@x.example\n");
    assert_eq!((table.text(), table.report.total()), (format!("# more\n{line}"), 0));
    let table = domain("  x@d.example a@x.example\n  b@d.example c@x.example\n");
    assert_eq!(table.text(), "x: a@x.example\nb: c@x.example\n", "all lines are indented");
}

#[test]
fn encodings_are_recognized() {
    let text = "Name,Email\r\nZoë,zoe@x.example\r\n";
    let utf16 = |mark: &str, bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
        format!("{mark}{text}").encode_utf16().flat_map(bytes).collect()
    };
    for file in [
        format!("\u{feff}{text}").into_bytes(),
        utf16("\u{feff}", u16::to_le_bytes),
        utf16("\u{feff}", u16::to_be_bytes),
        utf16("", u16::to_le_bytes),
    ] {
        let table = members(file);
        assert_eq!((table.text().as_str(), table.report.total()), ("zoe@x.example  # Zoë\n", 0));
    }
    let table = members(b"Name,Email\nZo\xeb,zoe@x.example\nJo,jo@b\xfccher.example\n");
    assert_eq!(table.text(), "zoe@x.example  # Zoë\n");
    assert_eq!(remarks(&table), [(3, RowStatus::Invalid), (0, RowStatus::Used)]);
}

#[test]
fn aliases_are_read_from_all_usual_texts() {
    for file in [
        "desk: a@x.example, b@x.example\ngate: c@x.example\n",
        "desk: a@x.example; Kim, Jo <b@x.example>\ngate: mailto:c@x.example\n",
        "desk: a@x.example,\n\tb@x.example\ngate: c@x.example\n",
        "desk: a@x.example\ngate: c@x.example\nDesk: b@x.example, a@x.example\n",
        "d.example anything\ndesk@d.example a@x.example, b@x.example\ngate@D.example\tc@x.example\n",
        "desk\ta@x.example\tb@x.example\ngate\tc@x.example\n",
        " desk ,a@x.example,b@x.example\n gate ,c@x.example\n",
        "\"desk\"\t\"a@x.example, b@x.example\"\n\"gate\"\t\"c@x.example\"\n",
        "desk,a@x.example,b@x.example\ngate,c@x.example\n",
        "desk;a@x.example b@x.example\ngate;c@x.example\n",
        "Report,\n,\nalias,target\ndesk,a@x.example\ndesk,b@x.example\ngate,c@x.example\n",
        "Forwards to;Room;Address\na@x.example, b@x.example;1;desk\nc@x.example;2;gate@d.example\n",
        "alias,target 1,target 2\ndesk,a@x.example,b@x.example\ngate,,c@x.example\n",
        "alias, targets\ndesk, \"a@x.example,\nb@x.example\"\ngate, c@x.example\n",
    ] {
        let table = domain(file);
        assert_eq!(table.text(), "desk: a@x.example, b@x.example\ngate: c@x.example\n", "{file}");
        assert_eq!(table.report.count(RowStatus::Invalid), 0, "{file}");
    }
}

#[test]
fn headings_decide_about_notes_and_last_days() {
    for (file, comment) in [
        ("until,note,targets,alias\n31/03/2027,Lent,a@x.example,desk", "until=2027-03-31 Lent"),
        ("alias,targets,until\ndesk,a@x.example,2027-03-31", "until=2027-03-31"),
        ("Address,Name,Forwards to\ndesk,Ida Lee,a@x.example", "Ida Lee"),
        ("desk,a@x.example,\"two\nlines\",31 Mar 2027", "until=2027-03-31 two lines"),
        ("desk,a@x.example,'=1+1", "=1+1"),
    ] {
        let table = domain(file);
        assert_eq!(
            (table.text(), table.report.total()),
            (format!("desk: a@x.example  # {comment}\n"), 0)
        );
    }
}

#[test]
fn rows_of_aliases_that_are_not_used_are_reported() {
    for (file, cause) in [
        ("c@x.example,gate\ndesk,a@x.example\n", "add a heading"),
        ("gate,c.x.example\ndesk,a@x.example\n", "add the @"),
        ("gate@other.example c@x.example\ndesk: a@x.example\n", "not in the domain"),
        ("@d.example c@x.example\ndesk: a@x.example\n", "catch all"),
        (
            "alias,targets,until\ngate,c@x.example,01/02/2027\ndesk,a@x.example,\n",
            "the day or the month",
        ),
        ("alias,targets\ngate,\ndesk,a@x.example\n", "no address"),
        ("alias,targets\n,c@x.example\ndesk,a@x.example\n", "expected an alias"),
        ("alias,targets\nthe gate,c@x.example\ndesk,a@x.example\n", "without blanks"),
        ("alias,targets\ngate,|mail c@x.example\ndesk,a@x.example\n", "only addresses"),
        ("gate: c@x.example fred\ndesk: a@x.example\n", "add the @"),
    ] {
        let table = domain(file);
        assert_eq!(table.text(), "desk: a@x.example\n", "{file}");
        let remarks = table.report.remarks();
        assert!(
            matches!(remarks[..], [one] if one.outcome == RowStatus::Invalid && one.text.contains(cause)),
            "{file}: {remarks:?}"
        );
    }
}

#[test]
fn tables_of_operators_stay_as_they_are() {
    let file = "# Ours\n\nRoot: ida, Jo Kim <jo@x.example> # until=2027-01-31 both\n*: ida\ngone: :fail: see room #5\n\
                old :fail: moved\nrun: \"|/bin/mail jo@x.example\"\nshort\tida@ucs\n";
    let table = aliases(file.as_bytes(), DOMAIN, Author::Operator).unwrap();
    assert_eq!((table.text().as_str(), table.report.total()), (file, 0));
    let file = "# name, email\nida\njo@ucs # Kim, Jo\n\"a b\"@x.example\n# away: al@x.example\n";
    let table = people(file.as_bytes(), Author::Operator).unwrap();
    assert_eq!((table.text().as_str(), table.report.total()), (file, 0));
    let table = aliases(b"front desk,a@x.example", DOMAIN, Author::Operator).unwrap();
    assert_eq!(remarks(&table), [(1, RowStatus::Used)]);
    let table = people(b"Email\nKim, Jo <jo@x.example>\n", Author::Operator).unwrap();
    assert_eq!(table.text(), "jo@x.example  # Kim, Jo\n");
    let table = people(b"ida, jo@x.example\n", Author::Operator).unwrap();
    assert_eq!(
        (table.text().as_str(), remarks(&table)),
        ("ida\njo@x.example\n", vec![(1, RowStatus::Used)])
    );
}

/// Packs files. `claimed` replaces their sizes.
fn zip(files: &[(&str, &str)], claimed: Option<u32>) -> Vec<u8> {
    let (mut out, mut directory) = (Vec::new(), Vec::new());
    for (name, content) in files {
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(content.as_bytes()).unwrap();
        let (packed, mut crc) = (encoder.finish().unwrap(), Crc::new());
        crc.update(content.as_bytes());
        let sizes = [
            crc.sum(),
            packed.len() as u32,
            claimed.unwrap_or(content.len() as u32),
            name.len() as u32,
        ];
        let shared =
            [&[20, 0, 0, 0, 8, 0, 0, 0, 0, 0][..], &sizes.map(u32::to_le_bytes).concat()].concat();
        let offset = (out.len() as u32).to_le_bytes();
        directory.extend(
            [&b"PK\x01\x02\x14\0"[..], &shared, &[0; 10], &offset, name.as_bytes()].concat(),
        );
        out.extend([&b"PK\x03\x04"[..], &shared, name.as_bytes(), &packed].concat());
    }
    let count = (files.len() as u16).to_le_bytes();
    let place = [directory.len() as u32, out.len() as u32].map(u32::to_le_bytes).concat();
    [&out[..], &directory, b"PK\x05\x06\0\0\0\0", &count, &count, &place, &[0, 0]].concat()
}

/// Makes a workbook with three sheets, which have these rows.
fn workbook(strings: &str, sheets: [&str; 3], claimed: Option<u32>) -> Vec<u8> {
    let each = |element: &str| [1, 2, 3].map(|n| element.replace('N', &n.to_string())).concat();
    let index = format!(
        "<workbook><sheets>{}</sheets></workbook>",
        each("<sheet name='a > N' r:id='rN'/>")
    );
    let paths = each("<Relationship Id=\"rN\" Target=\"worksheets/sN.xml\"/>");
    let sheets =
        sheets.map(|rows| format!("<x:worksheet><x:sheetData>{rows}</x:sheetData></x:worksheet>"));
    let files = [
        ("xl/workbook.xml", index.as_str()),
        ("xl/_rels/workbook.xml.rels", &paths),
        ("xl/sharedStrings.xml", strings),
        ("xl/styles.xml", "<cellXfs><xf numFmtId=\"0\"/><xf numFmtId=\"14\"/></cellXfs>"),
        ("xl/worksheets/s1.xml", &sheets[0]),
        ("xl/worksheets/s2.xml", &sheets[1]),
        ("xl/worksheets/s3.xml", &sheets[2]),
    ];
    zip(&files, claimed)
}

#[test]
fn workbooks_are_read() {
    let strings = "<sst><si><t>desk</t></si><si><r><t>a@x</t></r><r><t>.example</t></r><rPh><t>no</t></rPh></si></sst>";
    let inline = |text: &str| format!("<row><c t=\"inlineStr\"><is><t>{text}</t></is></c></row>");
    let data = "<row r=\"4\"><c r=\"B4\" t=\"s\"><v>0</v></c><c r=\"C4\" t=\"s\"><v>1</v></c>\
                <c t=\"str\"><f>A1</f><v>R&amp;D &#233;</v></c><c r=\"E4\" s=\"1\"><v>46477</v></c><c r=\"F4\" s=\"1\"/></row>";
    let table =
        domain(workbook(strings, [&inline("Read me"), data, &inline("old@x.example")], None));
    assert_eq!(
        table.lines,
        [Line { row: 4, text: "desk: a@x.example  # until=2027-03-31 R&D é".to_owned() }]
    );
    assert!(
        matches!(table.report.remarks()[..], [one] if one.text.contains("the sheet \"a > 3\""))
    );
}

#[test]
fn workbooks_cannot_take_much_memory() {
    let read = |file: Vec<u8>| people(&file, Author::Manager).unwrap_err();
    assert!(matches!(read(workbook("", [""; 3], Some(u32::MAX))), ImportError::Unpacked(_)));
    assert!(
        matches!(read(workbook("", [""; 3], Some(10))), ImportError::Damaged(_)),
        "more than it claims"
    );
    let long = format!("<si><t>{}</t></si>", "x".repeat(1 << 20));
    let repeated = "<row><c t=\"s\"><v>0</v></c></row>".repeat(100);
    assert!(matches!(read(workbook(&long, [&repeated, "", ""], None)), ImportError::Unpacked(_)));
    let far = "<row><c r=\"ZZZZ1\"><v>1</v></c></row>".repeat(20);
    assert!(matches!(read(workbook("", [&far, "", ""], None)), ImportError::Cells(_)));
}

/// If the time for any of these were quadratic, the test would take hours.
#[test]
fn repetitive_xml_is_read_in_linear_time() {
    let attributes: String = (0..500_000).map(|n| format!(" a{n}=''")).collect();
    let [ampersands, brackets] = ["&", ">"].map(|text| text.repeat(500_000));
    let row = format!(
        "{ampersands}<!--{brackets}--><![CDATA[{brackets}]]><?a {brackets}?>\
         <row><c{attributes} a0='' t='s'><v>0</v></c></row>"
    );
    let table = members(workbook("<si><t>a@x.example</t></si>", [&row, "", ""], None));
    assert_eq!(table.text(), "a@x.example\n");
}

#[test]
fn deep_or_broken_xml_is_refused() {
    for (strings, cause) in [("<a>".repeat(65), "too deeply"), ("<si><t".to_owned(), "invalid")] {
        let error = people(&workbook(&strings, [""; 3], None), Author::Manager).unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[test]
fn work_for_the_directory_of_an_archive_is_limited() {
    let name = "n".repeat(60_000);
    let long_names = zip(&[(name.as_str(), ""); 40], None);
    // Each false end record claims a comment of 30,000 bytes, which the library reads.
    let false_end = [&b"PK\x05\x06"[..], &[1; 16], &30_000_u16.to_le_bytes()].concat();
    let false_ends = [workbook("", [""; 3], None), false_end.repeat(2_900)].concat();
    for file in [long_names, false_ends] {
        let error = people(&file, Author::Manager).unwrap_err();
        assert_eq!(error, ImportError::Damaged("its list of parts is too long"));
    }
}

#[test]
fn other_files_are_refused_with_their_cause() {
    let whole = workbook("", [""; 3], None);
    for (file, cause) in [
        (b"\xd0\xcf\x11\xe0\xa1\xb1".to_vec(), ".xls"),
        (b"%PDF-1.7".to_vec(), "PDF"),
        (b"<!DOCTYPE html><p>a@x.example".to_vec(), "web page"),
        (b"\xff\xfea\0b".to_vec(), "UTF-16"),
        (zip(&[("content.xml", "")], None), "OpenDocument"),
        (whole[..whole.len() / 2].to_vec(), "incomplete"),
        ("a\r".repeat(500_001).into_bytes(), "rows"),
        (",".repeat(5_000_001).into_bytes(), "cells"),
    ] {
        let error = people(&file, Author::Manager).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
    let table = members("no body\n".repeat(5_000));
    assert_eq!((table.report.total(), table.report.remarks().len()), (5_000, 1_000));
}

proptest::proptest! {
    /// A valid address in a file is in the table, or the file has a remark.
    #[test]
    fn no_row_is_lost_silently(
        before in "([a-cA-C#,;\t \"<>():é]|Email|alias|target|\n){0,12}",
        after in "([a-cA-C#@,;\t \"<>():.é]|\n){0,12}",
    ) {
        let table = members(format!("{before}\nida@x.example\n{after}"));
        proptest::prop_assert!(table.text().contains("ida@x.example") || table.report.total() > 0);
        let table = domain(format!("{before}\ndesk: ida@x.example\n{after}"));
        proptest::prop_assert!(table.text().contains("ida@x.example") || table.report.total() > 0);
    }

    #[test]
    fn damaged_workbooks_cause_no_panic(at in 0_usize..2_000, byte: u8) {
        let mut file = workbook("<si><t>a@x.example</t></si>", ["<row><c t=\"s\"><v>0</v></c></row>", "", ""], None);
        let at = 4 + at % (file.len() - 4);
        file[at] = byte;
        if let Ok(table) = people(&file, Author::Manager) {
            proptest::prop_assert_eq!(table.text(), "a@x.example\n");
        }
    }
}
