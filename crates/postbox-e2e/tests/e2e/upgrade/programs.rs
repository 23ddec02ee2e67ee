//! Runs the programs that were written against the client libraries of each release, with the current libraries.
//! `released.sha256` pins them, and the files `tests/released*.rs` are their counterparts in Rust.

use crate::libraries::{prepare, tasks};
use crate::support::site::{Server, Site};
use crate::support::{lease, toolchains};
use postbox_testkit::services::{PgVersion, Postgres};

const CONFIG: &str = "stream.main.sink = 'queue'
    receive.billing = { from = 'queue', lease = '10m', retry.base = '10ms' }";

/// The notes that each program commits. Its billing handler fails once on purpose, which uses an attempt. Its reminder is
/// deferred once, which uses none, and has the correlation id `req-1`.
const EFFECTS: [&str; 3] = ["billed 10, attempts 1", "reminded for req-1, attempts 0", "skipped order.archived"];

fn runs_unchanged(library: &str, release: &str) {
    prepare(library);

    let Site { folder, database, .. } = Site::new(Server::Postgres);
    // Like the workers' lease in `CONFIG`, the relay's lease is too long to expire during the test.
    let folder = folder.env(lease::VARIABLE, lease::LONG);
    std::fs::write(folder.file("postbox.toml"), CONFIG).unwrap();
    folder.ok(&["migrate"]);
    Site::existing(&database).sql("CREATE TABLE effects (id serial, note text)");

    // Another test's Maven could replace the classes that the program loads.
    let _maven_lock = (library == "java").then(|| postbox_testkit::lock("maven"));
    let url = Postgres::shared(PgVersion::installed()).url(&database);
    let relay = folder.leading_relay();
    // The library's task `released` runs that release's program, which must succeed.
    toolchains::run(tasks(library, &format!("released {release}")).env("DATABASE_URL", url));
    relay.stop();

    let effects = Site::existing(&database).sql("SELECT note FROM effects ORDER BY id");
    assert_eq!(effects, EFFECTS.map(|note| [note]));
}

#[test]
fn full_tier_release_0_3_typescript() {
    runs_unchanged("typescript", "0_3");
}

#[test]
fn full_tier_release_0_4_typescript() {
    runs_unchanged("typescript", "0_4");
}

#[test]
fn full_tier_release_0_5_typescript() {
    runs_unchanged("typescript", "0_5");
}

#[test]
fn full_tier_release_0_3_python() {
    runs_unchanged("python", "0_3");
}

#[test]
fn full_tier_release_0_4_python() {
    runs_unchanged("python", "0_4");
}

#[test]
fn full_tier_release_0_5_python() {
    runs_unchanged("python", "0_5");
}

#[test]
fn full_tier_release_0_3_go() {
    runs_unchanged("go", "0_3");
}

#[test]
fn full_tier_release_0_4_go() {
    runs_unchanged("go", "0_4");
}

#[test]
fn full_tier_release_0_5_go() {
    runs_unchanged("go", "0_5");
}

#[test]
fn full_tier_release_0_3_java() {
    runs_unchanged("java", "0_3");
}

#[test]
fn full_tier_release_0_4_java() {
    runs_unchanged("java", "0_4");
}

#[test]
fn full_tier_release_0_5_java() {
    runs_unchanged("java", "0_5");
}
