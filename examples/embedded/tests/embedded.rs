//! Runs the example binary and checks its output and shutdown.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};

#[test]
fn its_orders_arrive_and_it_stops_cleanly() {
    let folder = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_embedded"));
    let mut service = command.current_dir(folder.path()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // Each event is a line; the pipe ends if the service does.
    let lines: Vec<String> =
        BufReader::new(service.stdout.take().unwrap()).lines().take(3).map(Result::unwrap).collect();
    for (line, total) in lines.iter().zip([10, 20, 30]) {
        assert!(line.contains(&format!("\"payload\":{{\"total\":{total}}}")), "{line}");
    }
    let sent = Command::new("sh").args(["-c", &format!("kill -INT {}", service.id())]).status().unwrap();
    assert!(sent.success() && service.wait().unwrap().success());
    let mut stderr = String::new();
    service.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
    assert!(stderr.contains("stopped: Clean"), "{stderr}");
}
