//! Generates the reference pages of `ppswctl` and `ppswd.toml`, and checks that they are current.
//!
//! They are made from `ppswctl --help` and `ppswd config`, which have the same sources as the man
//! pages: the doc comments of the command line and of the settings.

use std::{collections::BTreeSet, fs};

use regex::Regex;

use crate::{root, run};

/// With this environment variable, the tests write the pages instead of comparing them.
const UPDATE: &str = "PPSW_UPDATE_MANUAL";

/// Returns the subcommands that a help text lists.
pub(crate) fn subcommands(help: &str) -> Vec<String> {
    let lines = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let lines = lines.take_while(|line| !line.is_empty());
    let names = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    // The headings of groups begin with a capital letter.
    let names = names.filter(|name| name.starts_with(char::is_lowercase) && *name != "help");
    names.map(str::to_owned).collect()
}

/// Escapes what Markdown would take for markup, outside of code spans.
fn escaped(text: &str) -> String {
    let escape = |(index, part): (usize, &str)| match index % 2 {
        0 => part.replace('<', "&lt;").replace('*', "\\*"),
        _ => part.to_owned(),
    };
    text.split('`').enumerate().map(escape).collect::<Vec<_>>().join("`")
}

/// Many queue commands select messages with the same options, which the page lists only once.
fn without_repeated_selection(page: &str) -> String {
    let (_, summary) = page.split_once("### `ppswctl queue summary`").unwrap();
    let (_, options) = summary.split_once("Options:\n\n").unwrap();
    let (selection, rest) = options.split_once("\n\n").unwrap();
    let link =
        "* The options of [`queue summary`](#ppswctl-queue-summary), which select the messages";
    page.strip_suffix(rest).unwrap().to_owned() + &rest.replace(selection, link)
}

/// Appends the section of a command, and those of its subcommands.
fn describe(verbs: &[&str], page: &mut String) {
    let help = run("ppswctl", &[verbs, &["--help"]].concat()).unwrap();
    let (about, rest) = help.split_once("Usage: ").unwrap();
    let (usage, rest) = rest.split_once("\n\n").unwrap();
    let name = [&["ppswctl"], verbs].concat().join(" ");
    let level = "#".repeat(verbs.len().max(1) + 1);
    let about = escaped(about.trim().trim_end_matches('.'));
    *page += &format!("\n{level} `{name}`\n\n{about}.\n\n```text\nUsage: {usage}\n```\n\n");
    // An entry is a name and its description, which may continue on lines with a deeper indentation.
    let (mut entries, mut notes) = (Vec::<(&str, String, String)>::new(), Vec::new());
    let mut section = "";
    for line in rest.lines().filter(|line| !line.trim().is_empty()) {
        let text = line.trim();
        match (line.len() - line.trim_start().len(), entries.last_mut()) {
            (0, _) if text.ends_with(':') && !text.contains('.') => section = text,
            (0, _) => notes.push(escaped(text)),
            (7.., Some((_, _, description))) => description.extend([" ", text]),
            _ => {
                let (name, description) = text.split_once("  ").unwrap_or((text, ""));
                entries.push((section, name.to_owned(), description.to_owned()));
            }
        }
    }
    entries.retain(|(section, entry, _)| {
        let is_repeated = *section == "Global options:" && !verbs.is_empty();
        !is_repeated && !["help", "-h, --help"].contains(&entry.as_str())
    });
    let mut shown = "";
    for (section, entry, description) in entries {
        if std::mem::replace(&mut shown, section) != section {
            *page += &format!("\n{section}\n\n");
        }
        let description = escaped(description.trim());
        match section {
            "Commands:" if entry.ends_with(':') => *page += &format!("\n**{entry}**\n\n"),
            "Commands:" => {
                let anchor = format!("{name} {entry}").replace(' ', "-");
                *page += &format!("* [`{entry}`](#{anchor}): {description}\n");
            }
            _ if description.is_empty() => *page += &format!("* `{entry}`\n"),
            _ => *page += &format!("* `{entry}`: {description}\n"),
        }
    }
    if !notes.is_empty() {
        *page += &format!("\n{}\n", notes.join("\n"));
    }
    for verb in subcommands(&help) {
        describe(&[verbs, &[verb.as_str()]].concat(), page);
    }
}

/// Converts the annotated configuration, in which comments precede each section and setting.
fn settings(annotated: &str) -> String {
    let section = Regex::new(r"^#?(\[+(\w+)\]+)$").unwrap();
    let setting = Regex::new(r"^(#?)(\w+) = (.*)$").unwrap();
    let mut page = "\n## General settings\n".to_owned();
    let (mut comment, mut seen) = (Vec::new(), BTreeSet::new());
    let (mut prefix, mut is_example) = (String::new(), false);
    for line in annotated.split_once("\n\n").unwrap().1.lines() {
        let is_optional = comment.contains(&"Not set by default.");
        let text = comment.iter().filter(|line| **line != "Not set by default.").copied();
        let text = escaped(&text.collect::<Vec<_>>().join("\n"));
        if let Some(found) = section.captures(line) {
            (prefix, is_example) = (format!("{}.", &found[2]), line.starts_with('#'));
            if seen.insert(prefix.clone()) {
                page += &format!("\n## `{}`\n\n{text}\n", &found[1]);
            }
        } else if let Some(found) = setting.captures(line) {
            let (_, [mark, name, value]) = found.extract();
            let kind = match mark {
                _ if is_optional => "Not set by default. Example",
                "#" if !is_example => "Default",
                _ => "Example",
            };
            if seen.insert(format!("{prefix}{name}")) {
                page +=
                    &format!("\n### `{prefix}{name}`\n\n{text}\n\n{kind}: `{name} = {value}`\n");
            }
        } else if let Some(line) = line.strip_prefix('#') {
            comment.push(line.trim());
            continue;
        }
        comment.clear();
    }
    page
}

fn assert_current(name: &str, introduction: &str, body: &str) {
    let command = format!("{UPDATE}=1 cargo test --test manual generated");
    let note = format!("<!-- Generated. Change the doc comments, then run: {command} -->");
    let page = format!("# `{name}`\n\n{note}\n\n{introduction}\n{body}").replace("\n\n\n", "\n\n");
    let path = root().join("docs/reference").join(format!("{name}.md"));
    if std::env::var_os(UPDATE).is_some() {
        fs::write(&path, &page).unwrap();
    }
    let is_current = fs::read_to_string(&path).is_ok_and(|stored| stored == page);
    assert!(is_current, "{} is out of date. Run: {command}", path.display());
}

#[test]
fn page_of_ppswctl_is_current() {
    let introduction = "This page describes every command of `ppswctl`, as `--help` and the man pages do. \
                        The global\noptions can be given with any command.";
    let mut body = String::new();
    describe(&[], &mut body);
    assert_current("ppswctl", introduction, &without_repeated_selection(&body));
}

#[test]
fn page_of_the_settings_is_current() {
    let introduction = "This file contains the settings of one node. The [policy](policy.md) and the \
                        [tables](tables.md), which\nall nodes share, are kept separately. Relative paths \
                        are relative to the directory of the file.\n\n`ppswd config` prints an annotated \
                        file with all settings, and `ppswd check --config FILE` reports\nall errors in \
                        yours.";
    assert_current("ppswd.toml", introduction, &settings(&run("ppswd", &["config"]).unwrap()));
}
