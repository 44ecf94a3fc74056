//! Checks the commands in the manual.

use std::collections::{BTreeSet, HashMap};

use ppsw_tests::cluster::Cluster;
use regex::Regex;

use crate::{Page, assert_none, generated, pages, run};

/// Verbs that end by themselves, and leave a development cluster running.
const RUNNABLE: [&str; 13] = [
    "status", "queue", "log", "user", "suspend", "resume", "shed", "clients", "dkim", "route",
    "tables", "domains", "lists",
];

/// Options that select a cluster. Each has a value.
const CONNECTION: [&str; 3] = ["--cluster", "--address", "--credentials"];

/// A command of `ppswctl` or `ppswd`.
struct Documented {
    program: String,
    /// The arguments, without the options that select a cluster and the format of the output.
    words: Vec<String>,
    /// The command has a line of its own. Commands within a sentence are often abbreviated.
    is_complete: bool,
}

/// Finds the commands on a page, in the text and in code blocks.
fn commands(page: &Page) -> Vec<Documented> {
    let text = page.text.replace("\\\n", " ");
    let code = r"(?m)`(ppswctl|ppswd) ([^`]+)`|^ *(?:\$ )?(ppswctl|ppswd) ([^`\n]+)$";
    let (code, word) = (Regex::new(code).unwrap(), Regex::new(r#""[^"]*"|'[^']*'|\S+"#).unwrap());
    let command = |found: regex::Captures<'_>| {
        let (whole, [program, line]) = found.extract();
        let is_shell = |word: &&str| word.starts_with(['|', '>', '<', '#', '&', ';']);
        let mut all = word.find_iter(line).map(|word| word.as_str()).take_while(|w| !is_shell(w));
        let mut words = Vec::new();
        while let Some(word) = all.next() {
            if program == "ppswctl" && CONNECTION.contains(&word) {
                all.next();
            } else if !["--json", "--viewer"].contains(&word) {
                words.push(word.trim_matches(['"', '\'']).to_owned());
            }
        }
        Documented { program: program.to_owned(), words, is_complete: !whole.starts_with('`') }
    };
    code.captures_iter(&text).map(command).collect()
}

#[test]
fn documented_commands_exist() {
    let mut helps = HashMap::new();
    let mut help = |program: &str, verbs: &[&str]| {
        let help = helps.entry(format!("{program} {verbs:?}"));
        help.or_insert_with(|| run(program, &[verbs, &["--help"]].concat()).unwrap()).clone()
    };
    let (mut faults, mut count) = (Vec::new(), 0);
    for page in pages() {
        for Documented { program, words, .. } in commands(&page) {
            let mut fault = |word: &str| {
                faults.push(format!("{}: {program} {}: no {word}", page.name, words.join(" ")));
            };
            let (mut verbs, mut known) = (Vec::new(), help(&program, &[]));
            for word in words.iter().take_while(|word| word.starts_with(char::is_lowercase)) {
                let subcommands = generated::subcommands(&known);
                if subcommands.contains(word) {
                    verbs.push(word.as_str());
                    known = help(&program, &verbs);
                    continue;
                }
                // Some commands take either a subcommand or an argument.
                if !subcommands.is_empty() && !known.contains("\nArguments:") {
                    fault(word);
                }
                break;
            }
            let options = words.iter().filter(|word| word.starts_with("--"));
            for option in options.filter_map(|option| option.split('=').next()) {
                if !known.split([' ', '\n', '=', '[', ']', ',', '.']).any(|word| word == option) {
                    fault(option);
                }
            }
            count += 1;
        }
    }
    assert_none(&faults);
    println!("{count} commands");
    assert!(count > 200, "{count} commands");
}

/// A command may be refused because the cluster lacks the user or domain of the example, but it must
/// be understood and answered.
#[test]
fn documented_commands_run() {
    // Placeholders, paths and URLs stand for something that only the reader has.
    let foreign = Regex::new(r"^[A-Z][A-Z_:.]+$|^[/~.]|://|[$…]").unwrap();
    let runnable = pages().iter().flat_map(commands).collect::<Vec<_>>();
    let runnable = runnable.into_iter().filter(|command| {
        (command.is_complete && command.program == "ppswctl")
            && command.words.first().is_some_and(|verb| RUNNABLE.contains(&verb.as_str()))
            && !command.words.iter().any(|word| foreign.is_match(word))
    });
    let runnable: BTreeSet<_> = runnable.map(|command| command.words).collect();
    let cluster = Cluster::start();
    let (mut faults, mut succeeded) = (Vec::new(), 0);
    for words in &runnable {
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        match cluster.ctl(&words) {
            (0, _) => succeeded += 1,
            (1, text) => println!("refused: ppswctl {}: {text}", words.join(" ")),
            // For `route`, this code also means that the address fails.
            (2, text) if words[0] == "route" && !text.contains("Usage:") => {}
            (code, text) => faults.push(format!("ppswctl {}: {code}: {text}", words.join(" "))),
        }
    }
    assert_none(&faults);
    println!("{} commands, {succeeded} succeeded", runnable.len());
    assert!(succeeded > 10, "{succeeded} commands succeeded");
}
