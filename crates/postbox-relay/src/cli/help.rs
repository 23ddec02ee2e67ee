//! Lays out `postbox --help`, with the commands grouped by task. Clap itself lists them under one heading.

use clap::builder::Styles;

const GROUPS: [(&str, &[&str]); 7] = [
    ("Set up", &["init", "setup", "check", "config", "import", "verify"]),
    ("Run", &["run", "relay", "receive", "publish", "schedules"]),
    ("Find a problem", &["status", "dashboard", "trace", "reconcile"]),
    ("Handle an incident", &["events", "pause", "resume", "seek"]),
    ("Deploy a change", &["consumers", "schema", "allow-sink", "reshard", "retire"]),
    ("Recover a database", &["rebase", "reset-copy", "recover", "repair"]),
    ("Install help", &["completions", "man"]),
];

pub(super) fn grouped_by_task(commands: clap::Command) -> clap::Command {
    let template = template(&commands);
    commands.help_template(template)
}

/// Clap's template for the top-level help.
fn template(commands: &clap::Command) -> String {
    let styles = Styles::styled();
    let header = styles.get_header();
    let literal = styles.get_literal();

    // A style prints its escape code as `{header}`, and its reset as `{header:#}`. Clap fills in the other placeholders.
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (task, names) in GROUPS {
        template += &format!("\n{header}{task}:{header:#}\n");

        for command in names.iter().filter_map(|name| commands.find_subcommand(name)) {
            let mut about = command.get_about().map(ToString::to_string).unwrap_or_default();
            about.extend(command.get_visible_aliases().map(|alias| format!("; also called {alias}")));

            // The column fits the longest name, `completions`, and two spaces.
            template += &format!("  {literal}{:<13}{literal:#}{about}\n", command.get_name());
        }
    }
    template + &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::CommandFactory;

    #[test]
    fn every_command_is_in_one_group() {
        let commands = Cli::command();
        let mut defined = Vec::from_iter(commands.get_subcommands().map(clap::Command::get_name));
        let mut grouped = GROUPS.map(|(_, names)| names).concat();

        defined.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, defined);
    }
}
