//! Finds the stack in the error that a worker has stored for an event.
//!
//! The lines after an error's first may quote a payload. Unless the dashboard shows payloads, it therefore shows only the
//! lines that have the form of a stack frame.

use super::App;
use crate::service::Service;

impl App {
    /// The stack in the error of a consumer's event. A stream's error has none.
    pub(super) fn stack(&self, service: &Service, name: &str, error: &str) -> Option<String> {
        if !service.settings.receive.contains_key(name) {
            return None;
        }

        let lines = Vec::from_iter(error.lines().skip(1).filter(|line| self.section.payloads || is_frame(line)));
        (!lines.is_empty()).then(|| lines.join("\n"))
    }
}

/// Whether the line is indented, and names a line of code as one of the libraries' languages does.
fn is_frame(line: &str) -> bool {
    let text = line.trim_start();
    let has_number_after = |marker: &str| {
        text.rsplit_once(marker).is_some_and(|(_, rest)| rest.starts_with(|first: char| first.is_ascii_digit()))
    };

    let is_python = text.starts_with("File \"") && has_number_after("\", line ");
    let is_go = line.starts_with('\t') && has_number_after(".go:");
    let is_other = text.starts_with("at ") && ends_with_location(text); // JavaScript, Java and Rust
    text.len() < line.len() && (is_python || is_go || is_other)
}

/// Whether the text ends with a file and a line, or with what Java prints instead. The queue may have appended a note.
fn ends_with_location(text: &str) -> bool {
    let frame = text.split_once("; ").map_or(text, |(frame, _note)| frame).trim_end_matches(')');
    let has_line =
        frame.rsplit_once(':').is_some_and(|(file, number)| file.contains('.') && number.parse::<u32>().is_ok());

    has_line || frame.ends_with("(Unknown Source") || frame.ends_with("(Native Method")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_frames_of_all_languages_are_recognized() {
        let frames = [
            "  File \"/app/billing.py\", line 12, in bill",
            "    at bill (file:///app/billing.ts:12:9)",
            "\tat shop.Billing.bill(Billing.java:12)",
            "\tat shop.Billing.bill(Unknown Source); hint: a note",
            "\t/app/billing.go:12 +0x1d",
            "             at ./src/billing.rs:12:9",
        ];

        for frame in frames {
            assert!(is_frame(frame), "{frame}");
        }
    }

    #[test]
    fn the_rest_of_a_message_is_no_frame() {
        let lines = [
            "DETAIL:  Failing row contains (7, ada)",
            "  \"card\": 4242",
            "  at 12:30 Ada paid with 4242",
            // These two are not indented. The second is Go's line for a call, which shows the arguments' values.
            "at 12:30",
            "main.bill(0x7)",
        ];

        for line in lines {
            assert!(!is_frame(line), "{line}");
        }
    }
}
