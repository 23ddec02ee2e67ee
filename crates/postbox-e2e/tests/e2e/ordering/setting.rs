//! How the setting `commit_order` is stored, checked and kept.
//!
//! In `race()`, the event `first` is published after `second`, but commits before it. The result is the order of delivery:
//! "first second" with the setting, and "second first" without. A bin is a partition of the outbox.

use super::shop::{CONFIG, Shop, shops};
use crate::deploys::Site;
use crate::receive::Server;
use crate::support::hints::follow_hints;
use postbox_testkit::services::PgVersion;
use postbox_testkit::unique_name;

const ON: &str = "source.commit_order = true";

fn configure(shop: &Shop, keys: &str) {
    std::fs::write(shop.folder.file("postbox.toml"), format!("{CONFIG}{keys}")).unwrap();
}

/// Asserts that `postbox check` reports a problem, and follows its hints until none is left.
fn follow_check_hints(shop: &Shop) {
    follow_hints(&shop.folder, |sql| drop(shop.sql(sql)));
}

#[test]
fn check_offers_the_setting_and_it_stays_until_it_is_turned_off() {
    let shop = Shop::new(PgVersion::installed(), "");
    assert_eq!(shop.race(), "second first");
    assert!(shop.folder.ok(&["check"]).stdout.contains(&format!("set {ON}")));

    configure(&shop, ON);
    follow_check_hints(&shop);

    // Without the key, a migration keeps the stored value. Only an explicit `false` turns the setting off.
    configure(&shop, "");
    shop.folder.ok(&["migrate"]);
    assert_eq!(shop.race(), "first second");

    configure(&shop, "source.commit_order = false");
    follow_check_hints(&shop);
    assert_eq!(shop.race(), "second first");
}

#[test]
fn a_relay_warns_until_a_migration_has_stored_the_key() {
    let shop = Shop::new(PgVersion::installed(), "");
    configure(&shop, ON);
    let warnings = || {
        let commands = [["relay", "--once"], ["run", "/bin/true"]];
        commands.map(|command| shop.folder.ok(&command).stderr.contains("stores false; hint: run `postbox migrate`"))
    };

    assert_eq!(warnings(), [true; 2]);
    assert!(shop.folder.ok(&["migrate"]).stderr.contains("stores commit_order = true"));
    assert_eq!(warnings(), [false; 2]);
}

/// A role whose grants predate the function `commit_order` may be unable to call it.
#[test]
fn a_role_without_the_new_functions_passes_the_check() {
    let shop = Shop::new(PgVersion::installed(), "");
    let role = unique_name("relay");
    shop.sql(&shop.folder.ok(&["migrate", "--print", "--roles", &format!("{role}_writer,{role}")]).stdout);
    shop.sql(&format!("ALTER ROLE {role} LOGIN; REVOKE ALL ON FUNCTION postbox.commit_order FROM PUBLIC, {role}"));

    let folder = shop.folder.env("DATABASE_URL", &shop.url.replace("postgres@", &format!("{role}@")));
    assert!(folder.ok(&["check"]).stdout.contains("commit_order was not checked"));
}

#[test]
fn migrating_again_waits_for_no_writer() {
    let shop = Shop::new(PgVersion::installed(), ON);
    let open = shop.begin("open");

    shop.folder.ok(&["migrate"]);
    open.finish();
    assert_eq!(shop.deliver(), "open");
}

#[test]
fn a_printed_script_stores_it_in_any_schema() {
    // The name has characters that are special in SQL literals and in `format()`, and a placeholder of the trigger's source.
    let shop = Shop::empty(PgVersion::installed(), &format!("{ON}\nsource.schema = \"It's 9% $bin\""));
    shop.sql(&shop.folder.ok(&["migrate", "--print"]).stdout);

    assert!(shop.folder.ok(&["check"]).stdout.contains("sent in commit order"));
    shop.sql("SELECT \"It's 9% $bin\".publish('order', '1', n::text, '1') FROM generate_series(1, 2) n");
    assert_eq!(shop.deliver(), "1 2");
}

#[test]
fn repair_restores_the_triggers() {
    let shop = Shop::new(PgVersion::installed(), ON);
    let bin = shop.sql("SELECT postbox.bin()");

    for damage in [
        format!("DROP TABLE postbox.outbox_{bin}"),
        format!("ALTER TABLE postbox.outbox_{bin} DISABLE TRIGGER commit_order"),
        format!("DROP FUNCTION postbox.commit_order_{bin} CASCADE"),
    ] {
        shop.sql(&damage);
        follow_check_hints(&shop);
        assert_eq!(shop.race(), "first second", "{damage}");
    }
}

#[test]
fn repair_keeps_the_order_of_the_rows_that_it_moves() {
    for shop in shops() {
        assert_eq!(shop.race(), "first second");

        // Bin -1 is `outbox_kept`, which no cursor reads, so `repair` must move this row. `replica` turns triggers off.
        shop.sql(
            "SET session_replication_role = replica;
             INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, bin)
             VALUES ('order', '1', 'hidden', -1)",
        );
        shop.begin("later").finish();

        shop.folder.ok(&["repair", "--yes"]);
        assert_eq!(shop.deliver(), "hidden later");
    }
}

#[test]
fn a_restored_outbox_keeps_the_setting() {
    let original = Shop::new(PgVersion::installed(), ON);
    original.race();
    original.begin("pending").finish();

    let copy = Shop::empty(PgVersion::installed(), "");
    let restored = copy.folder.shell(&format!("pg_dump '{}' | psql -qXv ON_ERROR_STOP=1 '{}'", original.url, copy.url));
    assert_eq!(restored.code, Some(0), "{restored:?}");

    // Relays refuse a restored outbox until this command has run.
    copy.folder.ok(&["rebase", "--yes"]);
    assert_eq!(copy.race(), "pending first second");
}

#[test]
fn mysql_refuses_the_key() {
    let folder = Site::new(Server::MySql).folder.env("POSTBOX__SOURCE__COMMIT_ORDER", "true");
    folder.run(&["migrate"]).failed_with(2, &["commit_order needs postbox's own outbox on PostgreSQL"]);
}
