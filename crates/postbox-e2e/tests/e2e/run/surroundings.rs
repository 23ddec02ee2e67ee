//! Tests `postbox run` as process 1, on a terminal, under `nohup`, during outages, and when a signal goes directly to one
//! of its processes.
//!
//! The application is a shell script. `start` runs the given lines, after which the script prints `ready` and waits for
//! signals (`WAIT`). `printing()` is an outbox on SQLite whose relay prints its events.
//!
//! The supervisor is `postbox run` itself, and the relay and the application are its children. It returns the application's
//! exit code, so the scripts use distinctive ones. `stop()` sends SIGTERM, and asserts the exit code 0.

use super::{KILLED_BY_SIGKILL, KILLED_BY_SIGTERM, WAIT, arguments, printing, start, with_programs};
use crate::support::harness::{Folder, POSTBOX, Running, until};
use postbox_testkit::services::{PgVersion, Postgres};
use std::process::{Command, Stdio};

/// Makes the application print the process ids of the supervisor and of the relay.
const PRINT_PIDS: &str = "echo ids $PPID $(pgrep -P $PPID -f '^postbox.relay')";

/// The process ids of the supervisor and of the relay, in that order.
fn pids(running: &Running) -> [String; 2] {
    let line = running.stdout.wait_for("ids ");
    Vec::from_iter(line.split_whitespace().skip(1).map(String::from)).try_into().unwrap()
}

fn kill(signal: &str, pids: &[String]) {
    assert!(Command::new("kill").arg(format!("-{signal}")).args(pids).status().unwrap().success());
}

/// Starts a program that starts `postbox`.
fn start_through(folder: &Folder, program: &str, arguments: &[&str]) -> Running {
    let mut command = Command::new(program);
    command.args(arguments).current_dir(folder.path()).env_remove("DATABASE_URL").env("SHELL", "/bin/sh");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    Running::new(command.spawn().unwrap())
}

#[test]
fn killing_the_relay_stops_the_application() {
    let mut running = start(&printing(), &["--migrate"], &format!("trap 'echo stopped; exit' TERM; {PRINT_PIDS}"));

    kill("KILL", &pids(&running)[1..]);

    assert_eq!(running.wait(), 1);
    assert!(running.stdout.text().contains("stopped"));
    assert!(running.stderr.text().contains("the relay has exited"));
}

#[test]
fn killing_both_postbox_processes_stops_the_application() {
    let mut running = start(&printing(), &["--migrate"], PRINT_PIDS);

    // A suspended process cannot react to the death of the other.
    kill("STOP", &pids(&running));
    kill("KILL", &pids(&running));

    // `wait` also waits until the output pipes are closed, so it fails if the application survives.
    assert_eq!(running.wait(), KILLED_BY_SIGKILL);
}

#[test]
fn the_relay_outlasts_the_application_if_every_process_is_signalled() {
    // The application publishes a second after the signal. A relay that obeyed its own SIGTERM would miss that event.
    let trap =
        "trap 'echo reloaded' HUP; trap 'sleep 1; postbox publish order 1 order.last {} >/dev/null; exit 0' TERM";
    let mut running = start(&printing(), &["--migrate"], &format!("{trap}; {PRINT_PIDS}"));

    // As in a log rotation.
    kill("HUP", &pids(&running));
    running.stdout.wait_for("reloaded");
    kill("TERM", &pids(&running));

    assert_eq!(running.wait(), 0);
    assert!(running.stdout.text().contains("order.last"), "{}", running.stderr.text());
}

#[test]
fn a_suspended_application_still_stops() {
    let running = start(&printing(), &["--migrate"], "trap 'exit 0' TERM; echo application $$");
    let line = running.stdout.wait_for("application ");

    kill("STOP", &[line.replace("application ", "")]);

    running.stop();
}

#[test]
fn as_process_1_it_collects_orphans_and_forwards_signals() {
    let folder = printing();
    // The orphan stays in /proc as a zombie until process 1 collects it. Only then does the script print `ready`.
    let script = format!(
        "trap 'exit 3' TERM
         orphan=$(sh -c 'sleep 0.2 >/dev/null & echo $!')
         while [ -e /proc/$orphan ]; do sleep 0.1; done
         echo parent $PPID
         {WAIT}"
    );
    let namespace = ["--user", "--map-root-user", "--pid", "--fork", "--mount-proc", "--kill-child", POSTBOX];

    let mut running =
        start_through(&folder, "unshare", &[&namespace[..], &arguments(&["--migrate"], &script)].concat());
    running.stdout.wait_for("ready");
    // `running` is `unshare`, whose child is the supervisor.
    running.signal_child("TERM");

    assert_eq!(running.wait(), 3, "{}", running.stderr.text());
    assert_eq!(running.stdout.all()[0], "parent 1");
}

#[test]
fn on_a_terminal_the_application_reads_input_and_gets_one_ctrl_c() {
    let folder = printing();
    // The last `sleep` leaves time for a second SIGINT, which would arrive if the supervisor forwarded the terminal's.
    let application = "trap 'echo interrupted; stopping=1' INT
        echo ready; read -r line; echo \"read $line\"
        until [ \"$stopping\" ]; do sleep 0.1; done
        sleep 1; exit 4";
    std::fs::write(folder.file("app.sh"), application).unwrap();

    // The program `script` runs the command on a pseudo-terminal.
    let command = format!("exec {POSTBOX} run --migrate -- sh app.sh");
    let mut running =
        start_through(&folder, "script", &["--quiet", "--return", "--flush", "--command", &command, "/dev/null"]);
    running.stdout.wait_for("ready");
    running.write_line("hello");
    running.stdout.wait_for("read hello");
    running.write_line("\x03");

    assert_eq!(running.wait(), 4, "{}", running.stdout.text());
    assert_eq!(running.stdout.text().matches("interrupted").count(), 1);
}

#[test]
fn on_a_terminal_a_wrapped_worker_completes_its_shutdown() {
    let folder = printing();
    let worker = format!("trap 'sleep 1; {POSTBOX} publish order 1 order.last {{}} >/dev/null; exit' TERM\n{WAIT}");
    std::fs::write(folder.file("worker.sh"), worker).unwrap();

    // The `echo` keeps the wrapping shell from replacing itself with the worker. That shell dies at SIGTERM and decides the
    // exit code, while the worker still needs a second.
    let command = format!("exec {POSTBOX} run --migrate -- sh -c 'sh worker.sh; echo unreachable'");
    let mut running =
        start_through(&folder, "script", &["--quiet", "--return", "--flush", "--command", &command, "/dev/null"]);
    // The terminal also shows the log, which mentions /readyz.
    running.stdout.wait_until(|lines| lines.iter().any(|line| line.trim().ends_with("ready")));
    running.signal_child("TERM");

    assert_eq!(running.wait(), KILLED_BY_SIGTERM, "{}", running.stdout.text());
    assert!(running.stdout.text().contains("order.last"), "{}", running.stdout.text());
}

#[test]
fn without_a_terminal_the_signals_of_job_control_reach_the_application() {
    let folder = printing();
    let signals = ["TSTP", "TTIN", "TTOU", "CONT"];
    let traps = signals.map(|signal| format!("trap 'echo got {signal}' {signal}; ")).concat();
    let script = format!("{traps}trap 'exit 0' TERM; {WAIT}");

    // A new session has no controlling terminal, even if the tests run on one.
    let running = start_through(&folder, "setsid", &[&[POSTBOX][..], &arguments(&["--migrate"], &script)].concat());
    running.stdout.wait_for("ready");
    for signal in signals {
        running.signal(signal);
        running.stdout.wait_for(&format!("got {signal}"));
    }

    running.stop();
}

#[test]
fn nohup_also_protects_the_application() {
    let folder = printing();
    // The script sends SIGHUP to the supervisor and to itself, and both must survive.
    let script = format!("trap 'exit 0' TERM; kill -HUP $PPID $$; {WAIT}");

    let running = start_through(&folder, "nohup", &[&[POSTBOX][..], &arguments(&["--migrate"], &script)].concat());
    running.stdout.wait_for("ready");

    running.stop();
}

#[test]
fn a_database_outage_delays_the_start_but_does_not_end_the_application() {
    let mut server = Postgres::start(PgVersion::installed()).unwrap();
    let url = server.create_database();
    let database = url.rsplit('/').next().unwrap().to_owned();
    let folder = with_programs(Folder::new().env("DATABASE_URL", &url));
    let script = format!("trap 'exit 0' TERM; {WAIT}");
    let command = arguments(&["--migrate", "--consumer", "billing"], &script);

    // An application may create its own database.
    let without_database = with_programs(Folder::new().env("DATABASE_URL", &server.url("missing")));
    assert_eq!(without_database.run(&arguments(&[], "exit 6")).code, Some(6));

    server.crash().unwrap();
    let mut interrupted = folder.start(&command);
    interrupted.stderr.wait_for("the application starts once");
    interrupted.signal("TERM");
    assert_eq!(interrupted.wait(), KILLED_BY_SIGTERM);
    assert_eq!(interrupted.stdout.text(), "");

    // Without `--migrate` and `--consumer`, the application needs nothing from postbox to start.
    assert_eq!(folder.run(&arguments(&[], "exit 6")).code, Some(6));

    let running = folder.start(&command);
    running.stderr.wait_for("the application starts once");
    server.restart().unwrap();
    running.stderr.wait_for("lease acquired");

    let lines_before = running.stderr.all().len();
    server.crash().unwrap();
    running.stderr.wait_until(|lines| lines[lines_before..].iter().any(|line| line.contains("unavailable")));
    server.restart().unwrap();

    folder.ok(&["publish", "order", "1", "order.placed", "{}"]);
    until("it is received", || server.execute(&database, "SELECT 1 FROM postbox.queue").unwrap().len() == 1);
    running.stop();
}

#[test]
fn a_broker_outage_keeps_the_events_and_the_exit_code() {
    // The webhook accepts connections, and never answers.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let folder = with_programs(Folder::with_config(&format!(
        "source.url = 'sqlite:shop.db'\nrelay.drain_timeout = '1s'\nstream.main.sink = 'webhook'\n\
         stream.main.webhook = {{ url = 'http://{}/', allow_private = true, secret = 'whsec_c2VjcmV0LWtleS1vZi10aGlzLXRlc3Q=' }}",
        silent.local_addr().unwrap()
    )));

    let ended = folder.run(&arguments(&["--migrate"], "postbox publish order 1 order.placed {}; exit 9"));

    ended.failed_with(9, &["the next relay delivers them"]);
    assert_eq!(folder.json(&["status", "--json"])[0]["pending"], 1);
}
