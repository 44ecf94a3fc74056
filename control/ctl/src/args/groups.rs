//! Groups the commands by task in `ppswctl --help`, which clap cannot do by itself.

use clap::Command;

/// The heading of each group and the names of its commands, in the order of the help text.
const GROUPS: &[(&str, &[&str])] = &[
    ("Watch the cluster and find mail", &["status", "top", "traffic", "events", "log", "trace"]),
    (
        "Control the flow of mail",
        &["queue", "suspend", "resume", "soft-bounce", "shed", "destination", "clients"],
    ),
    ("Test and change the policy", &["policy", "tables", "route", "session", "import"]),
    ("Manage users, domains and lists", &["user", "application", "domains", "lists"]),
    ("Set up DNS, signing and TLS", &["dns", "dkim", "certificates", "secrets"]),
    (
        "Maintain the cluster",
        &[
            "node",
            "balancer",
            "drain",
            "undrain",
            "rolling-restart",
            "placement",
            "backup",
            "restore",
        ],
    ),
    ("Control access to the cluster", &["credentials", "token", "ca"]),
    ("Get help", &["help", "man", "completions"]),
];

/// Describes `help`, which clap only adds while it parses the command line.
const ABOUT_HELP: &str = "Print this message, or the help of a command";

/// Replaces the list of commands in the help of `program`.
///
/// Scripts find the commands in the indented lines after `Commands:`, so the headings and the gaps
/// between the groups are indented too.
pub(crate) fn with_grouped_help(program: Command) -> Command {
    // A style is switched on by formatting it as `{style}`, and off by `{style:#}`.
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let names = program.get_subcommands().map(Command::get_name);
    let width = names.map(str::len).max().unwrap_or_default();
    let mut groups = Vec::new();
    for (task, names) in GROUPS {
        let mut group = format!("  {header}{task}:{header:#}\n");
        for name in *names {
            let about = program.find_subcommand(name).and_then(Command::get_about);
            let about = about.map_or_else(|| ABOUT_HELP.to_owned(), ToString::to_string);
            group += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
        groups.push(group);
    }
    let commands = groups.join("  \n");
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n\
         {header}Commands:{header:#}\n{commands}\n\
         {header}Global options:{header:#}\n{{options}}{{after-help}}"
    );
    program.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::args::Args;

    #[test]
    fn help_lists_each_command_once_in_one_indented_block() {
        let mut program = with_grouped_help(Args::command());
        let help = program.render_help().to_string();
        let (_, rest) = help.split_once("\nCommands:\n").unwrap();
        let block = rest.lines().map_while(|line| line.strip_prefix("  "));
        let entries = block.filter(|line| line.starts_with(char::is_lowercase));
        let mut listed: Vec<_> = entries.filter_map(|line| line.split(' ').next()).collect();
        let mut known: Vec<_> = program.get_subcommands().map(Command::get_name).collect();
        listed.sort_unstable();
        known.sort_unstable();
        assert_eq!(listed, known);
        assert!(rest.contains("--cluster <FILE>") && rest.contains("Exit codes"), "{help}");
    }
}
