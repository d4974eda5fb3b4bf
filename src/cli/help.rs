//! The top-level help: commands grouped by task, with examples.

use clap::Command;

/// A command that is not listed here appears under "Other".
const GROUPS: [(&str, &[&str]); 7] = [
    ("Run a node", &["serve", "emulator", "init", "secrets", "check-config", "healthcheck", "keys", "encryption-keys"]),
    ("Resources and messages", &["topics", "subscriptions", "snapshots", "schemas", "apply", "reset", "wait"]),
    ("Troubleshoot", &["diagnose", "peek", "tail", "redrive", "inspect"]),
    ("Review", &["audit", "access"]),
    ("Back up and repair", &["backup", "restore", "undo", "verify", "repair"]),
    ("Migrate", &["import", "mirror", "cutover", "move", "share-payloads"]),
    ("Other", &["completions", "bench"]),
];

const TEMPLATE: &str = "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}Options:\n{options}{after-help}";

const EXAMPLES: &str = "\
Examples:
  landline serve --port 8085 --broker embedded:./data
  landline topics create demo/orders
  landline subscriptions create demo/billing --topic orders
  landline topics publish demo/orders --message hello
  landline subscriptions pull demo/billing --auto-ack
  landline diagnose demo/billing

Run `landline COMMAND --help` for the options of a command.";

/// Replaces clap's single list of commands, which cannot have headings.
pub(super) fn grouped(root: Command) -> Command {
    let mut sections = GROUPS.map(|(heading, _)| format!("{heading}:"));
    let mut commands: Vec<_> =
        root.get_subcommands().filter(|command| !command.is_hide_set()).map(|c| (position(c), c)).collect();
    commands.sort_by_key(|(position, _)| *position);
    for ((group, _), command) in commands {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        sections[group] += &format!("\n  {:<15} {about}", command.get_name());
    }
    root.help_template(TEMPLATE).before_help(sections.join("\n\n")).after_help(EXAMPLES)
}

/// The command's group, and its index in that group.
fn position(command: &Command) -> (usize, usize) {
    let index = |names: &[&str]| names.iter().position(|name| *name == command.get_name());
    GROUPS.iter().enumerate().find_map(|(group, (_, names))| Some((group, index(names)?))).unwrap_or((GROUPS.len() - 1, 0))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::arguments::CommandLine;

    #[test]
    fn every_command_is_listed_once_and_every_example_parses() {
        let root = CommandLine::command();
        root.clone().debug_assert();
        let help = grouped(root.clone()).render_help().to_string();
        for command in root.get_subcommands() {
            let listed = help.matches(&format!("\n  {} ", command.get_name())).count();
            assert_eq!(listed, usize::from(!command.is_hide_set()), "{}", command.get_name());
        }
        assert!(help.contains("Resources and messages:\n  topics "), "{help}");
        let own = root.get_subcommands().filter_map(Command::get_after_help).map(ToString::to_string);
        for text in own.chain([EXAMPLES.to_owned()]) {
            for line in text.lines().filter(|line| line.starts_with("  landline ")) {
                root.clone().try_get_matches_from(line.split_whitespace()).unwrap();
            }
        }
    }
}
