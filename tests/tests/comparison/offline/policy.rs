//! A generated policy: a few statements and table entries in a fixed frame.

use std::{collections::BTreeMap, fs, path::Path};

const FRAME: &str = include_str!("frame.kdl");

const STORES: &str = "anna store.example.edu\nben store.example.edu\nclub store.example.edu\n";

/// An offline command asks no name server. It assumes that all other names exist.
const DNS: &str = r#"dns {
    mx "far.example" "mx1.far.example" "mx2.far.example"
    address "old.example.bl.example" "127.0.0.2"
    missing "gone.example"
    broken "broken.example"
}
"#;

const MESSAGE: &str = "From: anna@example.edu\nSubject: Hello\n\nHello.\n";

/// The file with the message of all sessions. A policy's directory may have such hidden files.
pub(super) const MESSAGE_FILE: &str = ".message";

pub(super) struct Policy {
    pub(super) statements: Vec<Statement>,
}

pub(super) struct Statement {
    /// A place that the frame marks, or the path of a table.
    pub(super) place: String,
    pub(super) text: String,
}

impl Statement {
    pub(super) fn is_table_entry(&self) -> bool {
        self.place.contains('/')
    }

    /// Returns the keyword of a statement, or the key of a table entry.
    pub(super) fn first_word(&self) -> &str {
        self.text.split(' ').next().unwrap_or_default().trim_end_matches(':')
    }
}

impl Policy {
    /// Reads lines of the form `PLACE: TEXT`.
    pub(super) fn parse(lines: &str) -> Self {
        let mut statements = Vec::new();
        for line in lines.lines() {
            let (place, text) = line.trim().split_once(": ").expect("each line names its place");
            statements.push(Statement { place: place.to_owned(), text: text.to_owned() });
        }
        Self { statements }
    }

    pub(super) fn description(&self) -> String {
        let lines = self.statements.iter().map(|one| format!("{}: {}\n", one.place, one.text));
        lines.collect()
    }

    pub(super) fn write(&self, folder: &Path) {
        for (name, text) in self.files() {
            let path = folder.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
    }

    /// Returns the text of a line, whose number counts from 1.
    pub(super) fn line(&self, file: &str, number: usize) -> Option<String> {
        let files = self.files();
        let line = files.get(file)?.lines().nth(number.checked_sub(1)?)?;
        Some(line.trim().to_owned())
    }

    fn files(&self) -> BTreeMap<&str, String> {
        let mut files = BTreeMap::from([
            ("policy.kdl", self.framed()),
            ("tests.kdl", DNS.to_owned()),
            ("users/stores", STORES.to_owned()),
            (MESSAGE_FILE, MESSAGE.to_owned()),
        ]);
        for entry in self.statements.iter().filter(|one| one.is_table_entry()) {
            *files.entry(&entry.place).or_default() += &format!("{}\n", entry.text);
        }
        files
    }

    fn framed(&self) -> String {
        let mut text = FRAME.to_owned();
        for statement in self.statements.iter().filter(|one| !one.is_table_entry()) {
            let mark = format!("// {}\n", statement.place);
            assert!(text.contains(&mark), "frame.kdl lacks the place {:?}", statement.place);
            text = text.replace(&mark, &format!("{}\n{mark}", statement.text));
        }
        text
    }
}
