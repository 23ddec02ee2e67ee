//! `postbox check` reports each cause once, however many streams and consumers it affects.

use crate::support::harness::Folder;
use crate::support::site::{Server, Site};

const TWO_CONSUMERS: &str = "stream.main.sink = 'queue'\nreceive.billing.from = 'queue'\nreceive.mail.from = 'queue'";

#[test]
fn an_unreachable_database_is_one_problem() {
    let port = postbox_testkit::services::free_port().unwrap();
    let url = format!("postgres://postgres@127.0.0.1:{port}/shop");

    // Without a configuration, the stream delivers to the subscribers that the database lists.
    for config in ["", TWO_CONSUMERS] {
        let folder = Folder::with_config(config).env("DATABASE_URL", &url);

        let report = folder.check(3, &["check found 1 problem"]);
        assert!(!report.contains("no consumer has subscribed"), "{report}");
    }
}

#[test]
fn a_missing_schema_is_one_problem() {
    let site = Site::new(Server::Postgres);
    site.write_config(TWO_CONSUMERS);

    site.folder.check(3, &["the outbox does not exist", "check found 1 problem"]);
}

#[test]
fn unregistered_consumers_share_one_warning() {
    let site = Site::new(Server::Postgres);
    site.folder.ok(&["migrate", "outbox", "queue"]);
    site.write_config(TWO_CONSUMERS);

    let report = site.folder.run(&["check"]).stdout;
    assert!(report.contains("WARN  consumers billing, mail are not registered yet"), "{report}");
}

#[test]
fn streams_share_one_warning_about_their_sink() {
    let keys = "sink = 'webhook'\nwebhook.secret = 'whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw'";
    let folder = Folder::with_config(&format!("[stream.audit]\n{keys}\n[stream.main]\n{keys}\n"));

    let report = folder.run(&["check"]).stdout;
    assert!(report.contains("WARN  stream audit, stream main: sink webhook: `url` is not set"), "{report}");
    assert_eq!(report.matches("`url` is not set").count(), 1, "{report}");
}

#[test]
fn a_check_without_a_database_asks_for_its_url() {
    let folder = crate::support::harness::Folder::new().without_sink();
    folder.run(&["check"]).failed_with(2, &["no database is configured", "set DATABASE_URL"]);
}
