//! Runs real programs as password commands.

use super::*;
use secrecy::ExposeSecret;

pub(in crate::login) fn command(program: &str, arguments: &[&str]) -> PasswordCommand {
    PasswordCommand {
        program: program.into(),
        arguments: arguments.iter().map(ToString::to_string).collect(),
        timeout: Duration::from_secs(180),
        lifetime: Duration::from_secs(300),
    }
}

/// Returns the command's error. Asserts that it has a hint, and does not show `hunter2`, which stands for the password.
async fn failure(command: PasswordCommand) -> String {
    let message = command.run().await.err().unwrap().to_string();
    assert!(message.contains("; hint: ") && !message.contains("hunter2"), "{message}");
    message
}

#[tokio::test]
async fn no_shell_expands_the_arguments_and_only_the_line_break_is_removed() {
    let fetched = command("printf", &["%s\r\n", " $HOME; * "]).run().await.unwrap();
    assert_eq!(fetched.value.expose_secret(), " $HOME; * ");
}

#[tokio::test]
async fn a_failure_is_explained_without_output_or_arguments() {
    for (script, expected) in [
        ("echo hunter2; echo hunter2 >&2; exit 3", "exit status: 3"),
        ("echo hunter2; echo hunter2", "more than one line"),
        (r"printf 'hunter2\377'", "not text"),
        ("while :; do echo hunter2; done", "more than 65536 bytes"),
        ("cat", "printed nothing"), // stdin is closed
    ] {
        let message = failure(command("sh", &["-c", script])).await;
        assert!(message.contains(expected), "{message}");
    }
    assert!(failure(command("./missing", &["hunter2"])).await.contains("\"./missing\" cannot be started"));
}

#[tokio::test]
async fn a_command_that_hangs_times_out() {
    let hanging = PasswordCommand { timeout: Duration::from_millis(50), ..command("sleep", &["600"]) };
    assert!(failure(hanging).await.contains("timed out"));
}
