//! One file per command.

pub(crate) mod check;
pub(crate) mod config;
pub(crate) mod events;
pub(crate) mod init;
pub(crate) mod migrate;
pub(crate) mod publish;
pub(crate) mod rebase;
pub(crate) mod relay;
pub(crate) mod repair;
pub(crate) mod reshard;
pub(crate) mod retire;
pub(crate) mod schema;
pub(crate) mod status;
pub(crate) mod trace;

use crate::cli::YesArgs;
use crate::database::Database;
use crate::failure::Failure;
use crate::{escape, screen};
use postbox_sources::AnyAdmin;
use std::io::{IsTerminal, Write};

/// Asks before something that cannot be taken back.
///
/// # Errors
/// The answer was no, or there is nobody to ask.
pub(crate) fn agreed(what: &str, args: YesArgs) -> Result<(), Failure> {
    screen::tell(what);
    if args.yes {
        return Ok(());
    }
    if !std::io::stdin().is_terminal() {
        return Err(Failure::usage("nothing was changed: there is no terminal to ask on").remedy("add --yes"));
    }
    screen::tell("Go on? [y/N]");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    match answer.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => Err(Failure::failed("nothing was changed")),
    }
}

/// Asks several databases. One that fails keeps nobody from the others' answers, and is told behind them.
pub(crate) async fn ask<'a, T>(
    databases: Vec<Database<'a>>,
    question: impl AsyncFn(Database<'a>, AnyAdmin) -> Result<T, Failure>,
) -> (Vec<(Database<'a>, T)>, Result<(), Failure>) {
    let (mut answers, mut failed) = (Vec::new(), Ok(()));
    for database in databases {
        let answer = match database.admin() {
            Ok(admin) => question(database, admin).await,
            Err(failure) => Err(failure),
        };
        match answer {
            Ok(answer) => answers.push((database, answer)),
            Err(failure) => {
                if let Err(before) = std::mem::replace(&mut failed, Err(database.failed(failure))) {
                    before.report();
                }
            }
        }
    }
    (answers, failed)
}

/// Writes data. A reader that has gone (`| head`) is no error.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
    let mut stdout = std::io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        other => Ok(other?),
    }
}

/// Writes one JSON value, for scripts.
pub(crate) fn print_json(value: &serde_json::Value) -> Result<(), Failure> {
    print(&escape::json(&format!("{value:#}\n")))
}

/// Rows below their names, in columns.
pub(crate) fn table(names: &[&str], rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<String>> = rows.iter().map(|row| row.iter().map(|cell| escape::line(cell)).collect()).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).chain([names[column].len()]).max();
    let widths: Vec<usize> = (0..names.len()).map(|column| width(column).unwrap_or_default()).collect();
    let line = |cells: Vec<&str>| {
        // Not a format width, which panics above 65,535.
        let padded =
            cells.iter().zip(&widths).map(|(cell, width)| [*cell, &" ".repeat(width - cell.chars().count())].concat());
        padded.collect::<Vec<_>>().join("  ").trim_end().to_owned() + "\n"
    };
    let body = rows.iter().map(|row| line(row.iter().map(String::as_str).collect()));
    line(names.to_vec()) + &body.collect::<String>()
}

#[cfg(test)]
mod tests {
    #[test]
    fn columns_line_up() {
        let rows = vec![vec!["main".into(), "1".into()], vec!["a".into(), "é22".into()]];
        assert_eq!(super::table(&["stream", "n"], &rows), "stream  n\nmain    1\na       é22\n");
    }
}
