//! Tests the exit codes of `postbox run`, its handling of signals, and the order in which its processes stop.
//!
//! All processes inherit the same standard output, and `Running::wait` reads it to its end. So it also proves that none
//! of them is left behind.
//!
//! The application is a shell script. `start` runs the given lines, after which the script prints `ready` and waits for
//! signals (`WAIT`). `printing()` is an outbox on SQLite whose relay prints its events.
//! `start_as_service` takes all arguments instead, and does not wait. Both keep postbox out of the terminal's foreground,
//! where it treats signals differently.

use super::{KILLED_BY_SIGKILL, KILLED_BY_SIGTERM, arguments, printing, start, start_as_service, with_programs};
use crate::support::harness::{Folder, Running};

#[test]
fn the_exit_code_is_the_applications() {
    let folder = printing();
    let code = |script| folder.run(&arguments(&["--migrate"], script)).code;

    assert_eq!(code("true"), Some(0));
    assert_eq!(code("exit 7"), Some(7));
    assert_eq!(code("kill -KILL $$"), Some(KILLED_BY_SIGKILL));

    // As in a shell, 127 means that the program was not found, and 126 that it is not executable.
    folder.run(&["run", "--", "no such program"]).failed_with(127, &["cannot start \"no such program\"", "hint"]);
    folder.run(&["run", "--", "./postbox.toml"]).failed_with(126, &["cannot start"]);
}

#[test]
fn the_application_gets_its_arguments_and_input() {
    let folder = printing();
    std::fs::write(folder.file("input"), "typed\n").unwrap();

    let command = ["run", "--migrate", "sh", "-c", "cat; printf '%s|' \"$@\"", "sh", "a b", "--migrate", "--help", ""];
    let ended = folder.run_with_stdin(&command, "input");

    assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    assert_eq!(ended.stdout, "typed\na b|--migrate|--help||", "{}", ended.stderr);
}

#[test]
fn an_invalid_configuration_starts_and_changes_nothing() {
    let assert_refused = |folder: Folder, options: &[&str], words: &[&str]| {
        // With a `PATH`, the script could run `touch` if it were started. Exit code 2 means an invalid configuration.
        let folder = with_programs(folder);
        folder.run(&arguments(options, "touch started")).failed_with(2, words);
        assert!(!folder.file("started").exists() && !folder.file("shop.db").exists());
    };
    let with_url = |url| Folder::new().env("DATABASE_URL", url);

    assert_refused(Folder::new(), &["--migrate", "--consumer", "billing"], &["no database", "DATABASE_URL"]);
    // A stream without a sink delivers to consumers' queues, which SQLite does not have.
    assert_refused(with_url("sqlite:shop.db"), &["--migrate"], &["stream main has no sink", "PostgreSQL"]);
    assert_refused(printing(), &["--migrate", "--consumer", "billing"], &["[receive.billing]"]);
    assert_refused(Folder::with_config("relay.leas = '1s'"), &[], &["leas"]);
}

#[test]
fn signals_reach_the_application_and_its_last_events_are_delivered() {
    // The last event is published a second after the signal, so it arrives only if the relay outlives the application.
    let traps = "trap 'echo reloaded' HUP
        trap 'echo rotated' USR1
        trap 'sleep 1; postbox publish order 1 order.last {} >/dev/null; exit 5' TERM INT";

    for signal in ["TERM", "INT"] {
        let mut running = start(&printing(), &["--migrate"], traps);
        running.signal("HUP");
        running.stdout.wait_for("reloaded");
        running.signal("USR1");
        running.stdout.wait_for("rotated");

        running.signal(signal);
        assert_eq!(running.wait(), 5, "{}", running.stderr.text());
        let printed = running.stdout.all();
        assert_eq!(printed.iter().filter(|line| line.contains("order.last")).count(), 1, "{printed:?}");
    }
}

#[test]
fn the_children_of_a_wrapper_stop_before_the_relay() {
    let folder = printing();
    let server = format!("trap 'postbox publish order 1 order.last {{}} >/dev/null; exit' TERM\n{}", super::WAIT);
    std::fs::write(folder.file("server.sh"), server).unwrap();

    // The outer shell neither handles the signal nor passes it on. The `echo` keeps it from replacing itself with the
    // server through `exec`. It is the application, so its death by SIGTERM decides the exit code.
    let mut running = start_as_service(&folder, &arguments(&["--migrate"], "sh server.sh; echo unreachable"));
    running.stdout.wait_for("ready");
    running.signal("TERM");

    assert_eq!(running.wait(), KILLED_BY_SIGTERM);
    assert!(running.stdout.text().contains("order.last"), "{}", running.stderr.text());
}

/// Starts a worker below a shell, sends SIGTERM, and waits until the worker begins its `shutdown`.
fn stop_wrapped_worker(shutdown: &str) -> Running {
    let folder = printing();
    let worker = format!("trap 'echo stopping; {shutdown}; echo finished; exit' TERM\n{}", super::WAIT);
    std::fs::write(folder.file("worker.sh"), worker).unwrap();

    let running = start_as_service(&folder, &arguments(&["--migrate"], "true && sh worker.sh; echo unreachable"));
    running.stdout.wait_for("ready");
    running.signal("TERM");
    running.stdout.wait_for("stopping");
    running
}

#[test]
fn a_wrapped_worker_completes_a_long_shutdown() {
    // This is longer than the grace period for the children of a crashed application.
    let mut running = stop_wrapped_worker("sleep 12");

    assert_eq!(running.wait(), KILLED_BY_SIGTERM);
    assert_eq!(running.stdout.all(), ["ready", "stopping", "finished"]);
}

#[test]
fn a_second_signal_ends_the_shutdown_of_a_wrapped_worker() {
    // Signals within one second count as one.
    let mut running = stop_wrapped_worker("sleep 2; echo stuck; sleep 900");
    running.stdout.wait_for("stuck");

    running.signal("TERM");

    assert_eq!(running.wait(), KILLED_BY_SIGTERM);
    assert_eq!(running.stdout.all(), ["ready", "stopping", "stuck"]);
}

#[test]
fn killing_postbox_stops_the_application_its_children_and_the_relay() {
    let folder = printing();
    let mut running = start(&folder, &["--migrate"], "sleep 1000 &");
    running.stderr.wait_for("lease acquired");

    running.signal("KILL");

    assert_eq!(running.wait(), KILLED_BY_SIGKILL);
    // The lease has no owner, which shows that the relay shut down cleanly and released it.
    assert_eq!(folder.json(&["status", "--json"])[0]["owner"], serde_json::Value::Null);
}

/// In this way, the relay and the application can log in with different roles.
#[test]
fn the_relay_has_the_source_url_and_the_application_keeps_its_database_url() {
    let folder = with_programs(Folder::with_config("stream.main.sink = 'stdout'"))
        .env("POSTBOX__SOURCE__URL", "sqlite:relay.db")
        .env("DATABASE_URL", "sqlite:application.db");

    let output = folder.ok(&arguments(&["--setup"], "echo url $DATABASE_URL"));

    assert!(output.stdout.contains("url sqlite:application.db"), "{output:?}");
    assert!(folder.file("relay.db").exists() && !folder.file("application.db").exists());
}
