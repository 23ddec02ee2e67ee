//! Schedules: storing them, and the one event for each due time. A test makes a time due by moving the schedule into the past.

use crate::support::harness::{Running, until};
use crate::support::site::{Server, Site, on_both};
use postbox_testkit::unique_name;
use serde_json::Value;

on_both! {
    downtime_gives_one_event_for_the_latest_time
    killed_relays_publish_each_time_once
    a_bad_schedule_says_why_and_stops_no_other
    a_typo_does_not_replace_a_working_schedule
    storing_the_same_again_changes_nothing
}

/// It is due at each new year in Berlin, and so never during a test.
const YEARLY: [&str; 9] = [
    "schedules",
    "add",
    "report",
    "--cron",
    "0 0 1 1 *",
    "--zone",
    "Europe/Berlin",
    "--type=report.due",
    "--payload=7",
];

fn store(site: &Site, name: &str, cron: &str, zone: &str) -> Result<(), String> {
    site.call(&format!("store_schedule('{name}', '{cron}', 'job.due', '{{}}', '{zone}')")).map(drop)
}

fn as_if_stored_in_2020(site: &Site) {
    site.sql("UPDATE postbox.schedule SET since = '2020-06-01', next_at = NULL");
}

fn events(site: &Site) -> i64 {
    site.number("SELECT count(*) FROM postbox.outbox")
}

fn first_message(relay: &Running) -> Value {
    relay.stdout.wait_for("due_at").parse().unwrap()
}

fn downtime_gives_one_event_for_the_latest_time(server: Server) {
    let site = Site::outbox(server);
    let year = jiff::Timestamp::now().in_tz("Europe/Berlin").unwrap().year();
    let next = format!("{year}-12-31T23:00:00");
    assert!(site.folder.ok(&YEARLY).stdout.contains(&next));

    // A new schedule starts at its next time.
    site.folder.leading_relay().stop();
    assert_eq!(events(&site), 0);

    as_if_stored_in_2020(&site);
    let relay = site.folder.leading_relay();
    let message = first_message(&relay);
    relay.stop();

    let due_at = format!("{}-12-31T23:00:00Z", year - 1);
    assert_eq!(message["payload"], 7);
    assert_eq!(message["headers"]["due_at"], *due_at);
    assert_eq!(site.sql("SELECT aggregate_id FROM postbox.outbox").concat(), [format!("report/{due_at}")]);

    assert!(site.folder.ok(&["status"]).stdout.contains(&next));
    assert_eq!(site.folder.json(&["status", "--json"])[1]["schedule"], "report");

    site.folder.run(&["schedules", "remove", "reprot"]).failed_with(1, &["no schedule"]);
    site.folder.ok(&["schedules", "remove", "report"]);
    assert_eq!(site.folder.json(&["schedules", "list", "--json"]), serde_json::json!([]));
}

/// Each stream's relay publishes, so on PostgreSQL two streams compete for every schedule. MySQL's outbox has only one.
fn killed_relays_publish_each_time_once(server: Server) {
    const SCHEDULES: i64 = 450;

    let site = Site::migrated(server).with_short_lease();
    if server.is_postgres() {
        site.write_config("[stream.main]\nsink = 'stdout'\n[stream.audit]\nsink = 'stdout'");
    }

    let rows = Vec::from_iter((0..SCHEDULES).map(|n| format!("('job-{n}', '@yearly', 'UTC', 'job.due', '{{}}')")));
    site.sql(&format!(
        "INSERT INTO postbox.schedule (name, cron, zone, event_type, payload) VALUES {}",
        rows.join(",")
    ));
    as_if_stored_in_2020(&site);

    for _ in 0..2 {
        let before = events(&site);
        let relays = [site.folder.relay(&[]), site.folder.relay(&[])];
        until("they publish", || events(&site) > before.min(SCHEDULES - 1));
        relays.into_iter().for_each(Running::kill);
    }

    let relay = site.folder.relay(&[]);
    site.wait_for_sql("SELECT count(*) FROM postbox.schedule WHERE next_at IS NULL", "0");
    relay.stop();

    assert_eq!(events(&site), SCHEDULES);
    assert_eq!(site.number("SELECT count(DISTINCT aggregate_id) FROM postbox.outbox"), SCHEDULES);
}

fn a_bad_schedule_says_why_and_stops_no_other(server: Server) {
    let site = Site::outbox(server);
    let add = |cron, zone| site.folder.run(&["schedules", "add", "job", "--cron", cron, "--zone", zone, "--type", "t"]);

    add("0 25 * * *", "UTC").failed_with(1, &["0 25 * * *", "invalid"]);
    add("0 3 * * *", "Europe/Berln").failed_with(1, &["Europe/Berln", "unknown"]);
    assert!(store(&site, "job", "0 0 3 * * *", "UTC").unwrap_err().contains("five fields"));
    assert!(store(&site, "my job", "0 3 * * *", "UTC").unwrap_err().contains("letters"));

    assert!(store(&site, "job", "@nightly", "UTC").unwrap_err().contains("five fields"));
    assert_eq!(store(&site, "b", "@yearly", "Europe/Berln").is_err(), server.is_postgres());

    // Only the relay can tell that these are wrong.
    store(&site, "a", "0 3 30 2 *", "UTC").unwrap();
    store(&site, "b", "@yearly", "ABC5").unwrap();
    store(&site, "c", "@yearly", "UTC").unwrap();
    as_if_stored_in_2020(&site);

    let relay = site.folder.leading_relay();
    assert_eq!(first_message(&relay)["headers"]["schedule"], "c");
    relay.stderr.wait_for("ABC5");
    site.folder.check(3, &["schedule a publishes nothing", "schedule b publishes nothing"]);

    store(&site, "b", "@yearly", "Europe/Berlin").unwrap();
    site.wait_for_sql("SELECT count(*) FROM postbox.schedule WHERE next_at IS NOT NULL AND error IS NULL", "2");
    relay.stop();
    assert_eq!(events(&site), 1);
}

fn a_typo_does_not_replace_a_working_schedule(server: Server) {
    const USUAL: [&str; 9] = [
        "* * * * *",
        "*/90 */12 */2 */3 *",
        "59 23 31 12 7",
        "00 09 01 01 0",
        "0,30 9-17/2 * JAN-Mar,dec mon-FRI",
        "0 3 L * ?",
        "0 3 15W * *",
        "0 3 ? * 5#3",
        "0 3 * * 5L",
    ];
    const TYPOS: [&str; 9] = [
        "60 * * * *",
        "0 24 * * *",
        "3 30 * * *",
        "0 9-170 * * *",
        "0 3 0 * *",
        "0 3 1,32 * *",
        "0 3 1 13 *",
        "0 3 * * 8",
        "every day at 3 am",
    ];

    let site = Site::outbox(server);
    for cron in USUAL {
        site.folder.ok(&["schedules", "add", "job", "--cron", cron, "--type", "job.due"]);
    }

    for cron in TYPOS {
        assert!(store(&site, "job", cron, "UTC").unwrap_err().contains("the hour 0-23"), "{cron}");
    }
    assert_eq!(site.sql("SELECT cron FROM postbox.schedule").concat(), ["0 3 * * 5L"]);
}

fn storing_the_same_again_changes_nothing(server: Server) {
    let site = Site::outbox(server);
    let stored = || site.sql("SELECT * FROM postbox.schedule");

    store(&site, "job", "@yearly", "UTC").unwrap();
    site.sql("UPDATE postbox.schedule SET since = '2020-06-01', next_at = '2021-01-01'");
    let before = stored();
    store(&site, "job", "@yearly", "UTC").unwrap();
    assert_eq!(stored(), before);

    // A deploy that changes the expression does not lose the time that was due.
    store(&site, "job", "0 0 1 7 *", "UTC").unwrap();
    let relay = site.folder.leading_relay();
    assert!(first_message(&relay)["headers"]["due_at"].as_str().unwrap().starts_with("202"));
    relay.stop();
    assert_eq!(events(&site), 1);
}

#[test]
fn the_printed_roles_can_store_and_publish_a_schedule_on_postgres() {
    let site = Site::outbox(Server::Postgres);
    let writer = unique_name("writer");
    let relay = unique_name("relay");
    site.sql(&format!("CREATE USER {writer}; CREATE USER {relay}"));
    site.sql(&site.folder.ok(&["migrate", "outbox", "--print", "--roles", &format!("{writer},{relay}")]).stdout);

    site.sql(&format!("SET ROLE {writer}; SELECT postbox.store_schedule('job', '@yearly', 'job.due'); RESET ROLE"));
    as_if_stored_in_2020(&site);

    let url = site.url.replace("postgres@", &format!("{relay}@"));
    let site = site.env("DATABASE_URL", &url);
    let relay = site.folder.leading_relay();
    assert_eq!(first_message(&relay)["headers"]["schedule"], "job");
    relay.stop();
}
