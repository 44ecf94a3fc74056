//! Compiles the command of a `pipe` transport.
//!
//! The command is split into words here, and each word becomes a template of its own. The value of
//! a placeholder therefore stays within one argument, whatever blanks or quotes it contains.

use std::time::Duration;

use kdl::KdlNode;
use miette::SourceSpan;

use crate::{
    language::{
        compiler::Compiler,
        source::{Setting, duration, size},
        template::{Piece, Placeholder, Scope, Template},
    },
    route::router::Command,
};

/// Default timeout for the program, the same as for a server after the final dot.
const PIPE_TIMEOUT: Duration = Duration::from_secs(600);

/// Maximum for `timeout`, which is Exim's default. A node that is draining has to wait for
/// its running programs.
const PIPE_TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// Maximum for `max-output`, which is Exim's default. The program's further output is discarded.
const PIPE_OUTPUT_BYTES_MAX: u64 = 20 * 1024;

/// Options of a `pipe` transport.
pub(super) const WORDS: [&str; 9] = [
    "command",
    "user",
    "timeout",
    "max-output",
    "return-fail-output",
    "temp-errors",
    "message-prefix",
    "message-suffix",
    "via",
];

/// `EX_CANTCREAT` and `EX_TEMPFAIL` of `sysexits.h`, as in Exim.
const TEMP_ERRORS: [i32; 2] = [73, 75];

/// Compiles the options of the `pipe` transport in `node`, and reports errors to `compiler`.
pub(super) fn compile(node: &KdlNode, compiler: &mut Compiler<'_>) -> Option<Command> {
    let mut compiled = Command {
        program: Template::of_pieces(Vec::new()).typed(),
        arguments: Vec::new(),
        operands: Vec::new(),
        user: None,
        via: None,
        timeout: PIPE_TIMEOUT,
        max_output: PIPE_OUTPUT_BYTES_MAX,
        return_fail_output: false,
        temp_errors: TEMP_ERRORS.to_vec(),
        prefix: String::new(),
        suffix: String::new(),
    };

    let mut command = Vec::new();
    for setting in Setting::inner(node, &mut compiler.errors) {
        setting.only(&[], &mut compiler.errors);
        match setting.name {
            "command" => {
                let source = owned_text(&setting, "a program and its arguments", compiler)?;
                command = compile_words(&source, setting.span, compiler);
                let warning = injection_warning(&command).map(str::to_owned);
                compiler.warn(setting.span, &source, warning);
                for note in misfit_notes(&command) {
                    compiler.errors.note(setting.span, note.to_owned());
                }
            }
            "user" => compiled.user = owned_text(&setting, "a user, or UID:GID", compiler),
            "via" => compiled.via = owned_text(&setting, "the name of a node", compiler),
            "timeout" => compiled.timeout = parse_timeout(&setting, compiler)?,
            "max-output" => {
                let entry = setting.value("a size", &mut compiler.errors)?;
                let size = size(entry, &mut compiler.errors)?;
                compiled.max_output = size.min(PIPE_OUTPUT_BYTES_MAX);
            }
            "return-fail-output" => {
                compiled.return_fail_output = setting.flag(&mut compiler.errors)
            }
            "temp-errors" => {
                let source = owned_text(&setting, "exit codes", compiler)?;
                let codes = source.split_whitespace().map(str::parse::<u8>);
                match codes.collect::<Result<Vec<u8>, _>>() {
                    Ok(codes) => compiled.temp_errors = codes.into_iter().map(i32::from).collect(),
                    Err(_) => compiler.errors.at(setting.span, "expected exit codes, 0 to 255"),
                }
            }
            "message-prefix" => compiled.prefix = owned_text(&setting, "a text", compiler)?,
            "message-suffix" => compiled.suffix = owned_text(&setting, "a text", compiler)?,
            other => compiler.errors.unknown(setting.span, "option of pipe", other, WORDS),
        }
    }

    // Words after `--` get another type, because the program cannot mistake them for options.
    let end_of_options = command.iter().position(|word| word.literal() == Some("--"));
    let operands = command.split_off(end_of_options.map_or(command.len(), |at| at + 1));
    let mut words = command.into_iter();
    let Some(program) = words.next() else {
        compiler.errors.at(node.name().span(), "pipe needs command=");
        return None;
    };
    compiled.program = program.typed();
    compiled.arguments = words.map(Template::typed).collect();
    compiled.operands = operands.into_iter().map(Template::typed).collect();
    Some(compiled)
}

fn owned_text(
    setting: &Setting<'_>,
    expected: &str,
    compiler: &mut Compiler<'_>,
) -> Option<String> {
    setting.text(expected, &mut compiler.errors).map(str::to_owned)
}

fn parse_timeout(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Duration> {
    let entry = setting.value("a time", &mut compiler.errors)?;
    let time = duration(entry, &mut compiler.errors)?;
    if time.is_zero() || time > PIPE_TIMEOUT_MAX {
        let max = PIPE_TIMEOUT_MAX.as_secs() / 60;
        compiler.errors.at(entry.span(), format!("expected a time up to {max} minutes"));
    }
    Some(time)
}

/// Compiles each word of a command into a template. Returns no words if a quote is not closed or a
/// template is invalid.
fn compile_words(source: &str, span: SourceSpan, compiler: &mut Compiler<'_>) -> Vec<Template> {
    let Some(words) = split_words(source) else {
        compiler.errors.at(span, "this command has an unclosed quote");
        return Vec::new();
    };
    if words.first().is_none_or(|program| !program.starts_with('/')) {
        compiler.errors.at(span, "expected the full path of a program: PATH is not searched");
    }
    let templates = words.iter().map(|word| compiler.template(span, word, Scope::Router));
    templates.collect::<Option<Vec<_>>>().unwrap_or_default()
}

/// Returns a warning if the program would execute a value from the client, as `sh -c` and `env` do.
/// Keeping the value within one argument is no protection then.
fn injection_warning(command: &[Template]) -> Option<&'static str> {
    let (_, program) = command.first()?.literal()?.rsplit_once('/')?;
    let mut arguments = command.iter().skip(1);
    // A shell executes the script after `-c`, and a wrapper executes the program that it is given.
    let (executed_argument, warning) = match program {
        "sh" | "bash" | "dash" | "ksh" | "zsh" => (
            arguments.skip_while(|word| !word.literal().is_some_and(is_script_option)).nth(1)?,
            "the shell parses this placeholder, so a client can run commands; use the variables of \
             the environment in the script, as in \"$LOCAL_PART\"",
        ),
        "env" | "nice" | "nohup" => (
            arguments.find(|word| !is_option_or_assignment(word))?,
            "a client can choose the program that this one runs; take it from a table",
        ),
        _ => return None,
    };

    if executed_argument.pieces().iter().any(is_client_input) { Some(warning) } else { None }
}

fn is_client_input(piece: &Piece) -> bool {
    matches!(piece, Piece::Placeholder(it) if !it.facts().is_empty())
}

/// Describes the addresses that fail because they do not fit into the words of a command.
fn misfit_notes(command: &[Template]) -> Vec<&'static str> {
    let mut notes = Vec::new();
    let mut arguments = command.iter().skip(1).take_while(|word| word.literal() != Some("--"));
    if arguments.clone().any(may_become_an_option) {
        notes.push(
            "mail fails if its address would turn an argument of this command into an option; to \
             allow such addresses, write \"--\" before the argument if the program accepts that",
        );
    }
    if arguments.any(may_begin_with_suffix) {
        notes.push(
            "a suffix such as \"-x\" is passed on, so the program must not take it for an option",
        );
    }
    if command.iter().any(is_path_with_client_input) {
        notes.push("mail fails if its address would lead out of a path in this command");
    }
    notes
}

/// Whether nothing but hyphens is written before the first value of an argument.
fn may_become_an_option(word: &Template) -> bool {
    word.pieces().iter().find(|piece| !is_hyphens(piece)).is_some_and(is_client_input)
}

fn may_begin_with_suffix(word: &Template) -> bool {
    let prefix = Piece::Placeholder(Placeholder::Prefix);
    let first = word.pieces().iter().find(|piece| !is_hyphens(piece) && **piece != prefix);
    first == Some(&Piece::Placeholder(Placeholder::Suffix))
}

fn is_hyphens(piece: &Piece) -> bool {
    matches!(piece, Piece::Text(text) if text.bytes().all(|byte| byte == b'-'))
}

fn is_path_with_client_input(word: &Template) -> bool {
    let pieces = word.pieces();
    pieces.iter().any(is_client_input)
        && pieces.iter().any(|piece| matches!(piece, Piece::Text(text) if text.contains('/')))
}

/// Whether a word is a shell's `-c`, alone or combined with other options as in `-ec`.
fn is_script_option(word: &str) -> bool {
    word.starts_with('-') && !word.starts_with("--") && word.contains('c')
}

/// Whether a word is an option, or sets a variable.
fn is_option_or_assignment(word: &Template) -> bool {
    matches!(word.pieces().first(), Some(Piece::Text(text)) if text.starts_with('-') || text.contains('='))
}

/// Splits a command into words and removes their quotes. Returns `None` if a quote is not closed.
fn split_words(source: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    // This is `None` between words, so that `""` can make an empty word.
    let mut word: Option<String> = None;
    let mut quote = None;
    // The nesting depth of braces. Blanks inside `{table:…}` belong to the placeholder.
    let mut depth = 0_usize;
    for c in source.chars() {
        match (quote, c) {
            (Some(open), c) if c == open => quote = None,
            (None, '"' | '\'') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, c) if c.is_whitespace() && depth == 0 => words.extend(word.take()),
            (_, c) => {
                depth = match c {
                    '{' => depth + 1,
                    '}' => depth.saturating_sub(1),
                    _ => depth,
                };
                word.get_or_insert_default().push(c);
            }
        }
    }
    if quote.is_some() {
        return None;
    }
    words.extend(word);
    Some(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_that_the_program_would_run_is_noticed() {
        for (source, is_noticed) in [
            ("/bin/sh -c 'ticket {local_part}'", true),
            ("/bin/bash -ec 'ticket {sender}'", true),
            ("/usr/bin/env LANG=C {local_part}", true),
            ("/bin/sh -c 'ticket \"$1\"' sh {local_part}", false),
            ("/bin/sh /opt/ticket {local_part}", false),
            ("/usr/bin/env QUEUE={local_part} /opt/ticket {sender}", false),
        ] {
            let words = split_words(source).unwrap();
            let words: Vec<_> =
                words.iter().map(|word| Template::parse(word, Scope::Router).unwrap()).collect();
            assert_eq!(injection_warning(&words).is_some(), is_noticed, "{source}");
        }
    }

    #[test]
    fn only_words_that_can_refuse_an_address_get_a_note() {
        for (source, expected) in [
            ("/opt/ticket {local_part}", vec!["option"]),
            ("/opt/ticket -{local_part} -- /var/{sender}", vec!["option", "path"]),
            ("/opt/list -{prefix}{suffix}", vec!["option", "suffix"]),
            ("/opt/list {suffix}", vec!["option", "suffix"]),
            ("/opt/queues/{local_part}", vec!["path"]),
            ("/opt/ticket --queue={local_part} /var/{qualify_domain} -- {sender}", vec![]),
        ] {
            let words = split_words(source).unwrap();
            let words: Vec<_> =
                words.iter().map(|word| Template::parse(word, Scope::Router).unwrap()).collect();
            let notes = misfit_notes(&words);
            assert_eq!(notes.len(), expected.len(), "{source}");
            assert!(notes.iter().zip(expected).all(|(note, word)| note.contains(word)), "{source}");
        }
    }

    #[test]
    fn commands_are_split_without_a_shell() {
        for (source, expected) in [
            ("/bin/x", Some(vec!["/bin/x"])),
            ("/bin/x  -a 'b c' \"d'e\"", Some(vec!["/bin/x", "-a", "b c", "d'e"])),
            ("/bin/x '' {local_part}", Some(vec!["/bin/x", "", "{local_part}"])),
            (
                "/bin/x {table:a b:{domain}} $HOME;",
                Some(vec!["/bin/x", "{table:a b:{domain}}", "$HOME;"]),
            ),
            ("/bin/x 'b", None),
            ("", Some(vec![])),
        ] {
            let expected = expected.map(|words| words.into_iter().map(str::to_owned).collect());
            assert_eq!(split_words(source), expected, "{source}");
        }
    }
}
