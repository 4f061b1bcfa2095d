//! The help of `untorn` itself, which groups the commands by task.
//!
//! clap can list subcommands under only one heading. So the list is generated here from clap's
//! definitions, and becomes part of the help's template.

use crate::command_line::Cli;
use clap::{Command, CommandFactory};

const FIRST_STEPS: &str = "\
To get started: untorn init SOURCE_URL... --to REPLICA_URL, then untorn run.
For a command's options and examples: untorn help COMMAND.
The manual is in the docs directory of untorn's source code; start with README.md.";

struct Group {
    heading: &'static str,
    commands: &'static [&'static str],
}

const GROUPS: &[Group] = &[
    Group { heading: "Set up", commands: &["demo", "init", "config", "check", "uninstall"] },
    Group { heading: "Run", commands: &["run", "tablet"] },
    Group {
        heading: "Watch",
        commands: &["status", "top", "explain", "verify", "scan", "log-level", "token"],
    },
    Group { heading: "Repair", commands: &["retry", "skip", "recopy"] },
    Group { heading: "Fail over", commands: &["switchover", "promote", "rejoin"] },
    Group { heading: "Maintain", commands: &["cut", "source", "log", "trim"] },
    Group { heading: "Tools", commands: &["bench", "completions", "man", "version"] },
];

/// The heading of a command that [`GROUPS`] lacks, so that it is still listed.
const UNGROUPED: &str = "Other";

/// Returns the definition of the command line, with the grouped help.
pub fn command() -> Command {
    let command = Cli::command();
    let header = command.get_styles().get_header();

    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    template += &command_list(&command);

    // `{header}` turns the style on, and `{header:#}` resets it.
    template += &format!("\n{header}Options:{header:#}\n");
    template += "{options}{after-help}";
    command.help_template(template).after_help(FIRST_STEPS)
}

/// Lists the commands in the order of their definition, with a heading wherever another group
/// begins. clap removes the styles unless it prints to a terminal.
fn command_list(program: &Command) -> String {
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let commands: Vec<&Command> =
        program.get_subcommands().filter(|command| !command.is_hide_set()).collect();
    let width = commands.iter().map(|command| command.get_name().len()).max().unwrap_or(0);

    let mut list = String::new();
    let mut current_heading = "";
    for command in commands {
        let name = command.get_name();
        let heading = heading_of(name);
        if heading != current_heading {
            list += &format!("\n{header}{heading}:{header:#}\n");
            current_heading = heading;
        }
        let summary = command.get_about().unwrap_or_default();
        list += &format!("  {literal}{name:width$}{literal:#}  {summary}\n");
    }
    list
}

fn heading_of(command: &str) -> &'static str {
    let group = GROUPS.iter().find(|group| group.commands.contains(&command));
    group.map_or(UNGROUPED, |group| group.heading)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_groups_have_every_command_in_the_order_of_definition() {
        let program = command();
        let defined: Vec<&str> = program.get_subcommands().map(Command::get_name).collect();
        let grouped: Vec<&str> = GROUPS.iter().flat_map(|group| group.commands).copied().collect();
        assert_eq!(grouped, defined);
    }

    #[test]
    fn every_form_of_help_lists_each_command_on_one_short_line() {
        for invocation in ["untorn", "untorn -h", "untorn --help", "untorn help"] {
            let help =
                command().try_get_matches_from(invocation.split(' ')).unwrap_err().to_string();
            for group in GROUPS {
                assert!(help.contains(&format!("\n{}:\n", group.heading)), "{help}");
                for name in group.commands {
                    let start = format!("  {name} ");
                    let lines: Vec<&str> =
                        help.lines().filter(|line| line.starts_with(&start)).collect();
                    assert_eq!(lines.len(), 1, "{name} in {help}");
                    assert!(lines[0].len() <= 80, "{}", lines[0]);
                }
            }
        }
    }

    #[test]
    fn every_example_parses() {
        let mut with_examples = Vec::new();
        let program = command();
        for subcommand in program.get_subcommands() {
            let help = subcommand.get_after_help().unwrap_or_default().to_string();
            for example in help.lines().filter(|line| line.starts_with("  untorn ")) {
                let matches = command()
                    .try_get_matches_from(example.split_whitespace())
                    .unwrap_or_else(|error| panic!("{example}: {error}"));
                assert_eq!(matches.subcommand_name(), Some(subcommand.get_name()));
                with_examples.push(subcommand.get_name());
            }
        }

        let main_commands = "init run status check verify explain recopy promote switchover \
            rejoin uninstall";
        for name in main_commands.split(' ') {
            assert!(with_examples.contains(&name), "{name} has no example");
        }
    }
}
