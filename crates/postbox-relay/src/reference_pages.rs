//! Generates the manual's command and configuration references, and fails if the committed pages differ.

use crate::config::reference::{Entry, entries};
use std::path::Path;

const UPDATE: &str = "UPDATE_DOCS=1 cargo test -p postbox-relay --lib reference_pages";
const MARKER: &str = "<!-- The rest of this page is generated. See CONTRIBUTING.md. -->\n";
/// The commands that share the page `maintenance-commands.md`.
const MAINTENANCE: [&str; 6] = ["reshard", "rebase", "reset-copy", "recover", "repair", "retire"];

/// Compares the part of the page after the marker. The introduction before it is not generated.
fn assert_current(page: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference").join(page);
    let text = std::fs::read_to_string(&path).unwrap();
    let (introduction, committed) = text.split_once(MARKER).unwrap();

    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, [introduction, MARKER, generated].concat()).unwrap();
    } else {
        assert!(committed == generated, "{page} is outdated; hint: run `{UPDATE}`");
    }
}

/// One Markdown section for the command, and one for each subcommand. Only `postbox` itself lists the global options.
fn help_sections(command: &mut clap::Command) -> String {
    const GLOBAL_OPTIONS: [&str; 4] = ["--config <FILE>", "--tenant <NAME>", "--all-tenants", "-h, --help"];

    let is_global = |line: &str| GLOBAL_OPTIONS.iter().any(|option| line.trim().starts_with(option));
    let help = command.render_help().to_string();
    let lines = help.lines().filter(|line| command.get_name() == "postbox" || !is_global(line));
    let help = lines.flat_map(|line| [line.trim_end(), "\n"]).collect::<String>();

    // Removes a heading that has no options left.
    let help = (help + "\n").replace("\nOptions:\n\n", "\n").trim_end().to_owned() + "\n";
    let section = format!("\n## {}\n\n```text\n{help}```\n", command.get_bin_name().unwrap_or("postbox"));

    // These have their own pages.
    let on_this_page = command
        .get_subcommands_mut()
        .filter(|subcommand| !["consumers", "events", "schedules", "schema"].contains(&subcommand.get_name()))
        .filter(|subcommand| !MAINTENANCE.contains(&subcommand.get_name()));
    section + &on_this_page.map(help_sections).collect::<String>()
}

#[test]
fn commands() {
    let mut cli = crate::cli::definition();
    // Building gives each subcommand its full name, such as `postbox events list`, for its heading.
    cli.build();

    assert_current("commands.md", &help_sections(&mut cli));
    assert_current("consumer-commands.md", &help_sections(cli.find_subcommand_mut("consumers").unwrap()));
    assert_current("event-commands.md", &help_sections(cli.find_subcommand_mut("events").unwrap()));
    assert_current("schedule-commands.md", &help_sections(cli.find_subcommand_mut("schedules").unwrap()));
    assert_current("schema-commands.md", &help_sections(cli.find_subcommand_mut("schema").unwrap()));

    let maintenance = MAINTENANCE.map(|name| help_sections(cli.find_subcommand_mut(name).unwrap()));
    assert_current("maintenance-commands.md", &maintenance.concat());
}

#[test]
fn configuration() {
    // The entries come from the commented default configuration. One without a setting is the header of a TOML table.
    let lines = entries().into_iter().map(|Entry { table, setting, description }| {
        let Some((key, value)) = setting else {
            return format!("\n## `[{table}]`\n\n{description}\n\n| Key | Default | Description |\n|---|---|---|\n");
        };

        // The value in that file is the default, unless the description names another or says that the key is required.
        // The value is then only an example.
        match (description.split_once(" Default: "), description.strip_prefix("Required. ").map(|d| (d, "required"))) {
            (Some((about, default)), _) | (_, Some((about, default))) => {
                format!("| `{key}` | {default} | {about} Example: `{value}` |\n")
            }
            _ => format!("| `{key}` | `{value}` | {description} |\n"),
        }
    });

    assert_current("configuration.md", &lines.collect::<String>());
}
