//! Tests a tenant whose turn ends because another tenant needs its connections. The relay waits for the sends that are in
//! flight, and abandons them only at shutdown.
//!
//! A turn is the time in which the relay serves a tenant, and holds connections for it. `connections_max = 8` has room for
//! one tenant at a time.

use super::{Layout, Platform};
use crate::support::harness::{Running, until};
use crate::webhook::serve;
use std::sync::{Arc, Mutex, mpsc};

/// The turn of the tenant `slow` is ending while its event 1 is in flight. The event 2 of another tenant waits.
struct Scene {
    relay: Running,
    /// The bodies of the webhook's requests.
    received: Arc<Mutex<Vec<String>>>,
    /// The webhook answers once this is dropped.
    hold: mpsc::Sender<()>,
}

impl Scene {
    fn new(platform: &Platform) -> Scene {
        let received = Arc::new(Mutex::new(Vec::new()));
        let (hold, held) = mpsc::channel::<()>();
        let held = Mutex::new(held);
        let requests = received.clone();
        let url = serve(move |_, body| {
            requests.lock().unwrap().push(body);
            let _ = held.lock().unwrap().recv();
            (204, "")
        });

        // The send cannot time out during the test, while the drain timeout expires at once.
        let webhook = format!("webhook = {{ url = '{url}', allow_private = true, sign = false, timeout = '9m' }}");
        let timeouts = "[relay]\nsend_timeout = '10m'\ndrain_timeout = '0ms'";
        platform.configure("connections_max = 8", &format!("{timeouts}\n[stream.main]\nsink = 'webhook'\n{webhook}"));
        platform.add(&["slow"]);
        // A role that may not take its advisory lock turns early takeover off, so that no late renewal on a busy machine
        // cancels the send.
        let database = platform.database("slow");
        let withhold_lock = format!(
            "CREATE ROLE {database} IN ROLE postgres;
             ALTER DATABASE {database} SET role = {database};
             REVOKE EXECUTE ON FUNCTION pg_advisory_lock_shared(int, int) FROM PUBLIC, postgres"
        );
        platform.sql_of("slow", &withhold_lock);

        platform.publish("slow", 1);
        let relay = platform.folder.relay(&[]);
        until("the event is in flight", || !received.lock().unwrap().is_empty());

        platform.add(&["other"]);
        platform.publish("other", 2);
        // A stream deletes its row in `relay`, the table of live relays, as soon as it begins to drain.
        until("the turn is ending", || platform.sql_of("slow", "SELECT count(*) FROM SCHEMA.relay") == "0");
        Scene { relay, received, hold }
    }
}

#[test]
fn a_send_that_outlasts_the_drain_timeout_is_not_repeated() {
    let platform = Platform::new(Layout::Databases);
    let Scene { relay, received, hold } = Scene::new(&platform);

    drop(hold);

    // 1 and 2 are the payloads. Each event is the first row of its tenant's outbox, so both have the id 1.
    for tenant in ["slow", "other"] {
        until("the event is recorded", || platform.sql_of(tenant, "SELECT max(max_id) FROM SCHEMA.cursor") == "1");
    }
    assert_eq!(*received.lock().unwrap(), ["1", "2"]);
    relay.stop();
}

#[test]
fn a_shutdown_ends_the_wait_and_releases_the_lease() {
    let platform = Platform::new(Layout::Databases);
    let mut scene = Scene::new(&platform);

    scene.relay.signal("TERM");
    scene.relay.wait();

    scene.relay.stderr.wait_for("stopped at relay.drain_timeout: 1 events");
    assert_eq!(platform.sql_of("slow", "SELECT count(owner) FROM SCHEMA.lease"), "0");
}
