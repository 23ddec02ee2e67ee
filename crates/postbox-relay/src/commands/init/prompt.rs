//! Prompts on the terminal for options that the command line omits.

use crate::console;
use crate::failure::Failure;
use clap::ValueEnum;
use std::io::IsTerminal;

/// Returns `given`, or prompts until `parse` accepts the input. Uses `default` for empty input or without a terminal.
pub(super) fn ask<T>(
    given: Option<T>,
    question: &str,
    default: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<T, Failure> {
    if let Some(given) = given {
        return Ok(given);
    }

    while std::io::stdin().is_terminal() {
        console::notice(&format!("{question} [{default}]"));
        let mut line = String::new();
        if std::io::stdin().read_line(&mut line)? == 0 {
            return Err(Failure::failed("input ended before the last prompt; nothing was written"));
        }

        match parse(if line.trim().is_empty() { default } else { line.trim() }) {
            Ok(answer) => return Ok(answer),
            Err(error) => console::notice(&error),
        }
    }

    parse(default).map_err(Failure::usage)
}

/// Like [`ask`], and lists the possible values after the question.
pub(super) fn ask_choice<T: ValueEnum>(given: Option<T>, question: &str, default: &str) -> Result<T, Failure> {
    ask(given, &format!("{question} ({})", possible_values::<T>()), default, parse_choice)
}

pub(super) fn parse_choice<T: ValueEnum>(text: &str) -> Result<T, String> {
    T::from_str(text, true).map_err(|_| format!("invalid choice {text:?}; hint: use one of {}", possible_values::<T>()))
}

fn possible_values<T: ValueEnum>() -> String {
    let values = T::value_variants().iter().filter_map(T::to_possible_value);
    values.map(|value| value.get_name().to_owned()).collect::<Vec<_>>().join(", ")
}
