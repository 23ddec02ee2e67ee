//! Runs the package managers and compilers of the examples, recipes and starters.
//!
//! A download or a cold build can take any time, so it runs before a test's first deadline starts.

use std::process::Command;

/// Skips work that no test needs. The JVM options trade peak speed for a faster start.
const VARIABLES: [(&str, &str); 5] = [
    ("MAVEN_OPTS", "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"),
    ("PIP_DISABLE_PIP_VERSION_CHECK", "1"),
    ("npm_config_audit", "false"),
    ("npm_config_fund", "false"),
    ("npm_config_update_notifier", "false"),
];

/// A shell that runs `script` in this machine's environment, and exits at the first error. It keeps an existing virtual
/// environment, because creating one again takes seconds.
pub(crate) fn shell(script: &str) -> Command {
    let script = script.replace("python3 -m venv .venv", "(test -x .venv/bin/pip || python3 -m venv .venv)");
    let mut shell = Command::new("sh");
    shell.args(["-ec", &script]).envs(VARIABLES);
    shell
}

/// Runs a [`shell`] to its end without a deadline, and returns everything that it printed. It must succeed.
pub(crate) fn run(shell: &mut Command) -> String {
    let script = shell.get_args().last().unwrap().to_string_lossy().into_owned();
    // Maven does not lock the local repository that all projects share.
    let _maven_lock = script.contains("mvn ").then(|| postbox_testkit::lock("maven"));
    let output = shell.output().unwrap();

    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{script}\n{printed}");
    printed
}

/// Splits a README's command into a script that installs and builds, and the command that then starts the service.
pub(crate) fn split(command: &str) -> (String, &str) {
    let (setup, start) = command.rsplit_once(" && ").unwrap_or(("true", command));
    let (build, start) = match start {
        // With `exec.skip`, Maven downloads the plugin but does not start the service.
        "mvn compile exec:java" => ("mvn compile exec:java -Dexec.skip", "mvn exec:java"),
        "cargo run" => ("cargo build", start),
        _ => ("true", start),
    };
    (format!("{setup} && {build}"), start)
}
