//! Translates the delivery agents that run a program.
//!
//! The arguments of a pipe(8) service are *attributes*, such as `user=` and `flags=`, followed by
//! `argv=` and the command. Macros in the command, such as `${sender}`, become the placeholders of
//! a `pipe` transport.

use super::{
    output::{Kind, literal, property, replace_macro},
    site::Site,
    transports::Target,
};
use crate::read::master::Service;

/// The macros of pipe(8), with their placeholders.
const MACROS: [(&str, &str); 7] = [
    ("recipient", "{address}"),
    ("original_recipient", "{address}"),
    ("sender", "{sender}"),
    ("mailbox", "{local_part}"),
    ("user", "{local_part}"),
    ("domain", "{domain}"),
    ("nexthop", "{domain}"),
];

/// The exit codes after which Postfix tries again: `EX_OSERR` and `EX_TEMPFAIL`.
const TEMPORARY_ERRORS: &str = "71 75";

/// Whether a program gets the same message and the same arguments as from Postfix.
fn has_same_input(attributes: &[String], command: &[String]) -> bool {
    let has_plain_attributes =
        attributes.iter().all(|word| word.starts_with("user=") || word == "flags=");
    let has_other_macros = command.iter().any(|word| word.contains('$') && !is_recipient(word));
    has_plain_attributes && !has_other_macros
}

fn is_recipient(word: &str) -> bool {
    word == "${recipient}" || word == "$recipient"
}

/// Whether an argument begins with the recipient where the program still expects options.
fn may_take_recipient_for_option(command: &[String]) -> bool {
    let mut options = command.iter().take_while(|word| *word != "--");
    options.any(|word| is_recipient(word))
}

/// Replaces the macros in a word of a command by placeholders, and quotes the word if necessary.
fn translate_word(word: &str, hop: &str) -> String {
    let hop = literal(hop);
    let mut text = literal(word.strip_prefix("argv=").unwrap_or(word));
    for (name, placeholder) in MACROS {
        let value = if name == "nexthop" && !hop.is_empty() { &hop } else { placeholder };
        text = replace_macro(&text, name, value);
    }
    if text.contains([' ', '\'']) { format!("\"{text}\"") } else { text }
}

impl Site<'_> {
    /// Defines the transport for a `pipe` service with this next hop, which may be empty.
    pub(super) fn define_pipe(&mut self, service: &Service, hop: &str) -> Target {
        let arguments = &service.arguments;
        let command_start = arguments.iter().position(|word| word.starts_with("argv="));
        let (attributes, command) = arguments.split_at(command_start.unwrap_or(arguments.len()));
        let has_same_input = has_same_input(attributes, command);

        let words: Vec<_> = command.iter().map(|word| translate_word(word, hop)).collect();
        let command_line = words.join(" ");
        if !command_line.starts_with('/') || command_line.contains('$') {
            let what = format!(
                "the command of {} has no full path, or a macro without an equivalent",
                service.name
            );
            let advice =
                "Its mail waits. Write a pipe transport for it (docs/reference/routing.md).";
            self.report.attention(&service.origin, &what, advice);
            return Target::unfinished();
        }

        // The command can be translated. Report how it will behave differently.
        let program = command_line.split(' ').next().unwrap_or_default();
        if has_same_input {
            let what = format!("the transport {} runs {program}", service.name);
            self.report.note(
                &service.origin,
                &what,
                "Install it on each node, or name one node with `via`.",
            );
        } else {
            let what = format!(
                "the transport {} runs a program, without its flags and with other values for some macros",
                service.name
            );
            let advice = "Check that the program does without them. {local_part} includes the extension, and the null sender is empty.";
            self.report.attention(&service.origin, &what, advice);
        }
        if self.allows_hyphens() && may_take_recipient_for_option(arguments) {
            let what = format!(
                "despite allow_min_user, the transport {} fails a recipient that begins with a hyphen",
                service.name
            );
            let advice =
                "If the program understands `--`, put that before the recipient, and import again.";
            self.report.attention(&service.origin, &what, advice);
        }

        self.main.mark_translated(&format!("{}_destination_recipient_limit", service.name));
        let user = attributes.iter().find_map(|word| word.strip_prefix("user=")?.split(':').next());
        let user = user.unwrap_or_default();
        self.report.need(&format!(
            "The program {program}, and the user {user}, who must be in `pipe_users` in ppswd.toml."
        ));
        let options = property("command", &command_line)
            + &property("user", user)
            + &property("temp-errors", TEMPORARY_ERRORS);
        let name =
            self.out.define(Kind::Pipe, &service.name, &service.origin.to_string(), &options);
        Target::Transport(name, String::new())
    }
}
