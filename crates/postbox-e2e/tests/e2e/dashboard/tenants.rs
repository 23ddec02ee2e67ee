//! The API with `[tenants]`, where each tenant has a database of its own on PostgreSQL.
//!
//! The listing is the query that names the tenants, and a survey reads the status of each. A dead event has failed
//! permanently. `QUOTED` is private text in the webhook's error responses, which must not leak. The last argument of `call`
//! and `post` is the status to assert.

use super::{Client, encode};
use crate::commands::on_call::{QUOTED, Receiver};
use crate::support::harness::{Running, until};
use crate::support::site::{Server, Site, extends_site};
use serde_json::{Value, json};

/// A tenant's name that needs escaping in HTML, SQL and URLs. Unescaped, it could also pass for the parameter `tenant=acme`.
pub(super) const ODD_NAME: &str = "<script>alert(1)</script> \"o'Neil\" a/b?tenant=acme&c#d %41+é";

/// Tenants that a table lists. Their webhook rejects each payload with `13` in it.
pub(super) struct Shops {
    /// Its database has the table `shops`.
    site: Site,
}

extends_site!(Shops);

impl Shops {
    /// Migrates the tenants. `dashboard_keys` go into `[dashboard]`.
    pub(super) fn new(names: &[&str], dashboard_keys: &str) -> Shops {
        let site = Site::new(Server::Postgres);
        site.sql("CREATE TABLE shops (name text, db text)");

        let url = site.postgres().url("{db}");
        let stream_keys = Receiver::start().stream_keys();
        let config = format!(
            "[tenants]
             query = 'SELECT name, db FROM shops'
             url = '{url}'
             refresh_interval = '100ms'
             probe_interval = '200ms'
             [dashboard]
             listen = '127.0.0.1:0'
             {dashboard_keys}
             [stream.main]
             {stream_keys}"
        );
        site.write_config(&config);

        let shops = Shops { site };
        for name in names {
            shops.add_unmigrated(name);
        }
        shops.folder.ok(&["migrate"]);
        shops
    }

    pub(super) fn add_unmigrated(&self, name: &str) {
        let database = Site::new(Server::Postgres).database;
        self.sql(&format!("INSERT INTO shops VALUES ($name${name}$name$, '{database}')"));
    }

    /// Returns the event's id.
    pub(super) fn publish(&self, tenant: &str, payload: &str) -> String {
        let published = self.folder.ok(&["publish", "order", payload, "order.placed", payload, "--tenant", tenant]);
        published.stdout.trim().into()
    }

    pub(super) fn dead(&self, tenant: &str) -> u64 {
        self.status(tenant)["dead"].as_u64().unwrap_or_default()
    }

    pub(super) fn wait_for_dead(&self, tenant: &str, count: u64) {
        until("the events are dead", || self.dead(tenant) == count);
    }

    /// The status of the tenant's stream. It is null until a relay has started the stream.
    fn status(&self, tenant: &str) -> Value {
        self.folder.json(&["status", "--json", "--tenant", tenant])[0].clone()
    }

    /// The number of tenants' databases that have a connection.
    fn connected(&self) -> usize {
        let select = "SELECT DISTINCT db FROM shops JOIN pg_stat_activity ON datname = db
                      WHERE backend_type = 'client backend'";
        self.sql(select).len()
    }

    fn dashboard(&self, args: &[&str]) -> (Running, Client) {
        let dashboard = self.folder.start(&[&["dashboard"], args].concat());
        let api = Client::of(&dashboard);
        (dashboard, api)
    }
}

/// One field of each object in an array.
fn column(objects: &Value, field: &str) -> Value {
    objects.as_array().unwrap().iter().map(|object| object[field].clone()).collect()
}

#[test]
fn a_consumer_that_only_its_tenant_lists_makes_that_tenant_late() {
    let shops = Shops::new(&["acme"], "");
    let url = shops.postgres().url("{db}");
    shops.write_config(&format!(
        "[tenants]\nquery = 'SELECT name, db FROM shops'\nurl = '{url}'\n[stream.main]\nsink = 'queue'"
    ));
    shops.folder.ok(&["migrate"]);
    shops.folder.ok(&["consumers", "add", "billing", "--tenant", "acme", "--yes"]);
    shops.publish("acme", "1");

    let acme = Site::existing(&shops.value("SELECT db FROM shops"));
    let relay = shops.folder.relay(&[]);
    acme.wait_for_sql("SELECT count(*) FROM postbox.queue", "1");
    relay.stop();
    acme.sql("UPDATE postbox.queue SET received_at = now() - interval '1 hour'");

    let dashboard = shops.folder.start(&["dashboard", "--listen", "127.0.0.1:0"]);
    let api = Client::of(&dashboard);
    until("the survey has ended", || api.get("tenants")["at"].is_string());

    let summary = api.get("tenants");
    assert_eq!(summary["health"], "failing", "{summary}");
    assert!(summary["tenants"][0]["lag_s"].as_f64() >= Some(3_600.0), "{summary}");
}

#[test]
fn the_worst_tenants_come_first() {
    let shops = Shops::new(&["Acme", "one dead", "two dead"], "");
    shops.add_unmigrated("unmigrated");
    shops.publish("one dead", "13");
    shops.publish("two dead", "13");
    shops.publish("two dead", "913");

    let relay = shops.folder.relay(&[]);
    let api = Client::of(&relay);
    until("the relay is ready, and the events are dead", || {
        let summary = api.get("tenants");
        summary["totals"]["dead"] == 3 && summary["problems"] == json!([])
    });

    let summary = api.get("tenants");
    assert_eq!(column(&summary["tenants"], "name"), json!(["unmigrated", "two dead", "one dead", "Acme"]));
    assert_eq!(column(&summary["tenants"], "dead"), json!([null, 2, 1, 0]));
    // The unmigrated tenant is failing. Dead events are only a warning.
    assert_eq!(summary["states"], json!({ "failing": 1, "late": 0, "warning": 2, "paused": 0, "ok": 1 }));
    assert_eq!(summary["health"], "failing");
    assert!(!summary.to_string().contains(QUOTED), "{summary}");

    let filtered = api.get("tenants?name=DEAD&limit=1");
    assert_eq!(column(&filtered["tenants"], "name"), json!(["two dead"]));
    assert_eq!(filtered["has_more"], true);
    assert_eq!(filtered["totals"]["tenants"], 4);
    relay.stop();
}

#[test]
fn a_request_sees_and_changes_only_its_tenant() {
    let shops = Shops::new(&["acme", ODD_NAME], "");
    let acme_event = shops.publish("acme", "13");
    let odd_event = shops.publish(ODD_NAME, "913");
    let odd = format!("tenant={}", encode(ODD_NAME));

    let relay = shops.folder.relay(&[]);
    let api = Client::of(&relay);
    until("both events are dead", || api.get("tenants")["totals"]["dead"] == 2);

    let found = api.get(&format!("tenants?name={}", encode(ODD_NAME)));
    assert_eq!(column(&found["tenants"], "name"), json!([ODD_NAME]));
    assert_eq!(column(&api.get("events?tenant=acme")["events"], "event_id"), json!([acme_event]));
    assert_eq!(column(&api.get(&format!("events?{odd}"))["events"], "event_id"), json!([odd_event]));
    assert_eq!(column(&api.get(&format!("dead-letters?{odd}"))["groups"], "count"), json!([1]));
    api.get(&format!("events/{odd_event}?{odd}"));
    api.call("GET", &format!("events/{acme_event}?{odd}"), "", 404);

    // A GET previews the operation. The POST performs it, and passes the previewed count as `expected`.
    let discard = format!("operations/discard?state=dead&{odd}");
    assert_eq!(api.get(&discard)["total"], 1);
    assert_eq!(api.post(&discard, &json!({ "expected": 1 }), 200)["changed"], 1);
    api.post(&format!("streams/main/pause?{odd}"), &json!({}), 200);

    assert_eq!(column(&api.get(&format!("overview?{odd}"))["problems"], "code"), json!(["paused"]));
    assert_eq!(column(&api.get("overview?tenant=acme")["problems"], "code"), json!(["dead"]));
    assert_eq!(column(&api.get(&format!("operations?{odd}"))["operations"], "verb"), json!(["pause", "discard"]));
    assert_eq!(api.get("operations?tenant=acme")["operations"], json!([]));
    assert_eq!(api.get("series?tenant=acme")["points"][0]["streams"]["main"]["dead"], 1);
    assert_eq!(api.get(&format!("series?{odd}"))["points"][0]["streams"]["main"]["dead"], 0);
    until("the list shows the changes", || api.get("tenants")["totals"]["dead"] == 1);
    relay.stop();
}

#[test]
fn a_request_needs_one_listed_tenant() {
    let shops = Shops::new(&["acme"], "");
    let event = format!("events/{}", shops.publish("acme", "1"));
    let (dashboard, api) = shops.dashboard(&[]);
    assert_eq!(api.get("session")["has_tenants"], true);

    let reads = ["overview", "series", "events", &event, "dead-letters", "operations", "operations/retry"];
    let changes =
        ["operations/retry", "operations/discard", "operations/replay", "streams/main/pause", "streams/main/resume"];
    let requests = reads.iter().map(|path| ("GET", path, ""));

    for (method, path, body) in requests.chain(changes.iter().map(|path| ("POST", path, "{}"))) {
        let refuse = |query: &str| api.call(method, &format!("{path}?{query}"), body, 400);

        assert!(refuse("")["hint"].as_str().unwrap().contains("tenant=NAME"), "{path}");
        assert_eq!(refuse("tenant=ACME")["error"], "there is no tenant \"ACME\"");
        assert_eq!(refuse("tenant=")["error"], "the parameter tenant is empty");
        assert_eq!(refuse("tenant=acme&tenant=acme")["error"], "the parameter tenant is given more than once");
    }
    dashboard.stop();
}

#[test]
fn without_tenants_the_parameter_is_unknown() {
    let outbox = Site::outbox(Server::Sqlite);
    let dashboard = outbox.folder.start(&["dashboard", "--listen", "127.0.0.1:0"]);
    let api = Client::of(&dashboard);

    for path in ["overview", "series", "events", "dead-letters", "operations", "operations/retry"] {
        assert_eq!(api.call("GET", &format!("{path}?tenant=acme"), "", 400)["error"], "unknown parameter tenant");
    }
    api.post("streams/main/pause?tenant=acme", &json!({}), 400);
    api.call("GET", "tenants", "", 404);
    assert!(!api.get("session").to_string().contains("tenant"));
}

/// A relay holds a tenant's leases only during its turn, so a shard without an owner is normal.
#[test]
fn a_tenant_without_a_relay_is_healthy() {
    let shops = Shops::new(&["idle", "new"], "");
    shops.publish("idle", "1");
    shops.folder.ok(&["relay", "--once", "--tenant", "idle"]);

    let (all, api) = shops.dashboard(&[]);
    until("all tenants are healthy", || api.get("tenants")["health"] == "ok");
    assert_eq!(api.get("overview?tenant=new")["problems"], json!([]));
    assert_eq!(api.get("overview?tenant=idle")["problems"], json!([]));
    all.stop();

    let (one, api) = shops.dashboard(&["--tenant", "idle"]);
    let overview = api.get("overview");
    assert_eq!(column(&overview["streams"][0]["shards"], "owner"), json!([null]));
    assert_eq!(overview["problems"], json!([]));
    assert_eq!(api.get("session")["tenant"], "idle");
    api.call("GET", "events?tenant=new", "", 400);
    one.stop();
}

#[test]
fn a_failed_listing_is_a_problem_beside_the_last_result() {
    let shops = Shops::new(&["acme"], "");
    let (dashboard, api) = shops.dashboard(&[]);
    until("the tenant is healthy", || api.get("tenants")["health"] == "ok");

    shops.sql("ALTER TABLE shops RENAME TO gone");
    until("the listing fails", || column(&api.get("tenants")["problems"], "code") == json!(["listing"]));

    let summary = api.get("tenants");
    assert_eq!(summary["health"], "failing");
    assert_eq!(column(&summary["tenants"], "name"), json!(["acme"]));
    // The tenant cannot be looked up without the listing. The API reports such a refusal as 422.
    api.call("GET", "events?tenant=acme", "", 422);

    let relay = shops.folder.relay(&[]);
    let of_relay = Client::of(&relay);
    until("the relay's reason is shown too", || {
        let problems = of_relay.get("tenants")["problems"].take();
        // The first problem is the dashboard's own failed listing, which belongs to no stream.
        column(&problems, "stream") == json!([null, "main"]) && problems[1]["severity"] == "failing"
    });

    shops.sql("ALTER TABLE gone RENAME TO shops");
    until("the listing works again", || api.get("tenants")["health"] == "ok");
    relay.stop();
    dashboard.stop();
}

#[test]
fn a_request_does_not_wait_for_a_slow_survey() {
    let shops = Shops::new(&["acme"], "");
    let database = shops.value("SELECT db FROM shops");
    let acme = Site::existing(&database);
    let (dashboard, api) = shops.dashboard(&[]);

    // The lock blocks the survey. A prepared transaction keeps it after `sql` has closed its connection.
    acme.sql(&format!("BEGIN; LOCK postbox.lease; PREPARE TRANSACTION '{database}'"));
    let waiting = api.get("tenants");
    acme.sql(&format!("COMMIT PREPARED '{database}'"));

    assert_eq!(waiting["is_surveying"], true);
    assert_eq!(column(&waiting["problems"], "code"), json!(["surveying"]));
    until("the result arrives", || api.get("tenants")["health"] == "ok");
    dashboard.stop();
}

#[test]
fn connections_to_tenants_do_not_pile_up() {
    let names = ["a", "b", "c", "d"];
    let shops = Shops::new(&names, "");
    let (dashboard, api) = shops.dashboard(&[]);

    until("all tenants are surveyed", || api.get("tenants")["totals"]["tenants"] == 4);
    // The dashboard keeps the connections of two tenants (`SERVICES_MAX`), for five seconds (`SERVICE_LIFETIME`).
    until("only two tenants stay connected while all are in use", || {
        for name in names {
            api.get(&format!("events?tenant={name}"));
        }
        shops.connected() <= 2
    });

    until("the last connections close", || shops.connected() == 0);
    dashboard.stop();
}
