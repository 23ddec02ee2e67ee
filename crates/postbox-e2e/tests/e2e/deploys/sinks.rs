//! Tests that a stream refuses a second service with the same stream name, and that a real move takes one command.
//!
//! The relays of one stream share a lease, so each event would reach only the sink of the relay that holds it.

use crate::support::harness::{Folder, Running, until};
use crate::support::lease;
use crate::support::site::{Server, Site};
use postbox_testkit::brokers::dynamodb::{DynamoDbLocal, transact};
use postbox_testkit::brokers::{aws, mongodb};
use postbox_testkit::services::{Kafka, PgOptions, PgVersion, Postgres, free_port};
use std::sync::{Arc, Mutex};

const OTHER_SINK: &str = "stream main delivers to [";
const OTHER_EVENTS: &str = "no event in common";
const TABLE: &str = "source = { type = 'table', table = { name = 'event', done = 'shop_at' } }";

/// Services that share one source. Each service has a file `NAME.toml`, and commands use that of the service `shop`.
struct Services {
    folder: Folder,
    /// The part of the configuration that describes the source.
    source: String,
    /// The site with the table `event`, for a source into which postbox does not publish.
    table: Option<Site>,
    dynamodb_table: Option<String>,
    /// A server with a webhook for each service, and the requests that it has got.
    url: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Services {
    fn new(folder: Folder, source: &str) -> Services {
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let received = requests.clone();
        let url = crate::webhook::serve(move |head, _| {
            received.lock().unwrap().push(head);
            (204, "")
        });

        let folder = folder.env(lease::VARIABLE, lease::SHORT);
        let services = Services { folder, source: source.into(), table: None, dynamodb_table: None, url, requests };

        let file = services.folder.file(&services.with_webhook("shop", "main"));
        std::fs::copy(file, services.folder.file("postbox.toml")).unwrap();
        services.folder.ok(&["migrate"]);
        services
    }

    fn on(server: Server) -> Services {
        Services::new(Site::new(server).folder, "")
    }

    fn with_table(source: &str) -> Services {
        // The WAL source creates its replication slot only on a server that has this limit.
        let extra = vec![("max_slot_wal_keep_size".into(), "1GB".into())];
        let server =
            Postgres::start_with(PgVersion::installed(), &PgOptions { extra, ..PgOptions::default() }).unwrap();
        let create = "CREATE TABLE event (
            id bigserial PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, payload json,
            created_at timestamptz DEFAULT now(), shop_at timestamptz, mail_at timestamptz)";
        let site = Site::on_own_server(server);
        site.sql(create);

        let services = Services::new(site.folder.clone(), source);
        Services { table: Some(site), ..services }
    }

    /// Writes the service's file, and returns its name. A stream other than `main` gets its own done column.
    fn configure(&self, service: &str, stream: &str, keys: &str) -> String {
        let source = if stream == "main" { self.source.clone() } else { self.source.replace("shop_at", "mail_at") };
        let text = format!("{source}\n[relay]\nname = '{service}'\n[stream.{stream}]\n{keys}");

        let file = format!("{service}.toml");
        std::fs::write(self.folder.file(&file), text).unwrap();
        file
    }

    fn webhook(&self, service: &str) -> String {
        let url = &self.url;
        format!(
            "sink = 'webhook'\nwebhook.url = '{url}/secret-{service}'\nwebhook.allow_private = true\nwebhook.sign = false"
        )
    }

    fn with_webhook(&self, service: &str, stream: &str) -> String {
        self.configure(service, stream, &self.webhook(service))
    }

    /// A service that prints these aggregate types, and ignores all others.
    fn selecting(&self, service: &str, stream: &str, aggregate_types: &[&str]) -> String {
        let route = |name: &&str| format!("{{ aggregate_type = '{name}', topic = '{name}' }}, ");
        let routes = String::from_iter(aggregate_types.iter().map(route));

        self.configure(service, stream, &format!("sink = 'stdout'\nroutes = [{routes}{{ ignore = true }}]"))
    }

    fn start(&self, file: &str) -> Running {
        self.folder.relay(&["--config", file])
    }

    fn lead(&self, file: &str) -> Running {
        let relay = self.start(file);
        relay.stderr.wait_for("lease acquired");
        relay
    }

    fn publish(&self, event_type: &str) {
        if let Some(table) = &self.dynamodb_table {
            put_item(table, event_type);
        } else if let Some(site) = &self.table {
            site.sql(&format!(
                "INSERT INTO event (aggregate_type, aggregate_id, event_type, payload)
                 VALUES ('order', '1', '{event_type}', '{{}}')"
            ));
        } else {
            let tenants = self.source.starts_with("tenants").then_some("--all-tenants");
            self.folder.ok(&Vec::from_iter(["publish", "order", "1", event_type, "{}"].into_iter().chain(tenants)));
        }
    }

    /// Publishes an event, and waits until the service's webhook has it.
    fn assert_receives(&self, service: &str, event_type: &str) {
        self.publish(event_type);

        let is_wanted = |head: &String| head.contains(&format!("/secret-{service} ")) && head.contains(event_type);
        until("the webhook has the event", || self.requests.lock().unwrap().iter().any(is_wanted));
    }

    /// Publishes an event of this aggregate type, and waits until the relay has printed it.
    fn assert_prints(&self, relay: &Running, aggregate_type: &str) {
        let id = self.folder.ok(&["publish", aggregate_type, "1", "happened", "{}"]).stdout;
        relay.stdout.wait_for(id.trim());
    }

    /// Returns the message with which a relay is refused for its sink. `postbox check` must fail too.
    fn refusal(&self, file: &str) -> String {
        let check = self.folder.run(&["check", "--config", file]);
        assert!(check.code == Some(3) && check.stdout.contains(OTHER_SINK), "{check:?}");

        // A relay with tenants goes on to serve the other tenants.
        if self.source.starts_with("tenants") {
            return self.start(file).stderr.wait_for(OTHER_SINK);
        }

        let refused = self.folder.run_relay(&["--config", file]);
        refused.failed_with(1, &[OTHER_SINK]);
        refused.stderr
    }

    /// Runs the command that the refusal names for a move.
    fn follow(&self, refusal: &str, file: &str) {
        let command = refusal.split('`').find(|part| part.starts_with("postbox allow-sink")).expect(refusal);
        self.folder.shell(&format!("{command} --config {file} --yes")).failed_with(0, &["allows ["]);
    }
}

fn put_item(table: &str, event_type: &str) {
    let event = postbox::Event::new("order", "1", event_type).json_text("{}");
    let put = postbox::dynamodb::Outbox::item_per_aggregate(table).put(&event).unwrap();

    let client = DynamoDbLocal::shared().unwrap().client();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    assert!(runtime.block_on(transact(&client, vec![put])).unwrap());
}

/// Follows both hints: `moved` replaces the sink of `shop` and is rolled back, and `mail` gets a stream of its own.
fn a_further_sink_needs_a_command(services: &Services) {
    let shop = services.start("shop.toml");
    services.assert_receives("shop", "order.first");
    if services.source.starts_with("tenants") {
        shop.stop();
    } else {
        services.refusal(&services.with_webhook("mail", "main"));
        shop.stop();
    }

    let file = services.with_webhook("moved", "main");
    let refusal = services.refusal(&file);
    assert!(!refusal.contains("secret"), "{refusal}");
    services.follow(&refusal, &file);

    let moved = services.start(&file);
    services.assert_receives("moved", "order.second");
    moved.stop();

    let _shop = services.start("shop.toml");
    services.assert_receives("shop", "order.third");

    if !refusal.contains("MySQL has only one stream") {
        assert!(refusal.contains("rename [stream.main] in this service"), "{refusal}");
        let _mail = services.start(&services.with_webhook("mail", "own"));
        services.assert_receives("mail", "order.fourth");
    }
}

mod a_further_sink_needs_a_command {
    use super::*;

    #[test]
    fn mysql() {
        a_further_sink_needs_a_command(&Services::on(Server::MySql));
    }

    #[test]
    fn tenants() {
        let tenants = "tenants = { query = \"SELECT 'acme'\", schema = '{tenant}', probe_interval = '300ms' }";
        a_further_sink_needs_a_command(&Services::new(Site::new(Server::Postgres).folder, tenants));
    }

    #[test]
    fn postgres() {
        a_further_sink_needs_a_command(&Services::on(Server::Postgres));
    }

    #[test]
    fn sqlite() {
        a_further_sink_needs_a_command(&Services::on(Server::Sqlite));
    }

    #[test]
    fn table() {
        a_further_sink_needs_a_command(&Services::with_table(TABLE));
    }

    #[test]
    fn event_store() {
        let source = "source = { type = 'event_store', event_store = { name = 'event', position = 'id' } }";
        a_further_sink_needs_a_command(&Services::with_table(source));
    }

    #[test]
    fn wal() {
        a_further_sink_needs_a_command(&Services::with_table("source = { type = 'wal', wal = { table = 'event' } }"));
    }

    #[test]
    fn mongodb() {
        let folder = Folder::new().env("DATABASE_URL", &mongodb::shared_database().unwrap());
        a_further_sink_needs_a_command(&Services::new(folder, ""));
    }

    #[test]
    fn dynamodb() {
        let folder = aws::environment().iter().fold(Folder::new(), |folder, (name, value)| folder.env(name, value));
        let table = format!("outbox-{}", uuid::Uuid::now_v7());
        let source = DynamoDbLocal::shared().unwrap().source_config(&table);
        a_further_sink_needs_a_command(&Services { dynamodb_table: Some(table), ..Services::new(folder, &source) });
    }
}

/// Waits until one of two relays has ended with this refusal. Returns the index of the other one.
fn survivor(relays: &mut [Running; 2], refusal: &str) -> usize {
    until("a relay has ended", || relays.iter_mut().any(Running::has_exited));
    let refused = usize::from(relays[1].has_exited());

    relays[refused].stderr.wait_for(refusal);
    1 - refused
}

#[test]
fn of_two_sinks_that_start_a_stream_together_one_gets_nothing() {
    for server in [Server::Postgres, Server::MySql, Server::Sqlite] {
        let services = Services::on(server);
        services.publish("order.first");

        let names = ["shop", "mail"];
        let mut relays = names.map(|name| services.start(&services.with_webhook(name, "main")));
        let name = names[survivor(&mut relays, OTHER_SINK)];
        services.assert_receives(name, "order.second");

        let requests = services.requests.lock().unwrap();
        assert!(requests.iter().all(|head| head.contains(&format!("/secret-{name} "))), "{requests:?}");
    }
}

#[test]
fn a_first_sink_new_routes_and_new_credentials_need_no_command() {
    let site = Site::new(Server::Postgres);
    let services = Services::new(site.folder.clone(), "");
    let changed = services.webhook("shop") + "\nwebhook.headers.Authorization = 'secret'\nroutes = [{ topic = 'new' }]";

    for keys in ["", "sink = 'stdout'", &services.webhook("shop"), &changed, "sink = 'queue'"] {
        services.lead(&services.configure("shop", "main", keys)).stop();
    }

    let stored = site.value("SELECT destinations FROM postbox.lease");
    assert!(stored.contains("webhook 127.0.0.1:") && !stored.contains("secret"), "{stored}");
}

#[test]
fn a_stream_with_a_webhook_is_neither_printed_nor_queued() {
    let services = Services::on(Server::Postgres);
    services.lead("shop.toml").stop();

    for keys in ["sink = 'stdout'", "sink = 'queue'"] {
        let file = services.configure("mail", "main", keys);
        services.folder.run(&["relay", "--once", "--config", &file]).failed_with(1, &[OTHER_SINK]);
        services.folder.run(&["run", "--config", &file, "--", "sleep", "600"]).failed_with(1, &[OTHER_SINK]);
    }
}

#[test]
fn the_command_changes_nothing_without_consent_or_need() {
    let services = Services::on(Server::Sqlite);
    let file = services.with_webhook("mail", "main");
    services.folder.run(&["allow-sink", "--config", &file]).failed_with(0, &["nothing to do"]);
    services.lead("shop.toml").stop();

    services.folder.run(&["allow-sink"]).failed_with(0, &["nothing to do"]);
    services.folder.run(&["allow-sink", "other"]).failed_with(2, &["has no stream other"]);
    services.folder.run(&["allow-sink", "--config", &file]).failed_with(2, &["add --yes"]);
    services.refusal(&file);
}

#[test]
fn other_hosts_of_a_kafka_cluster_need_no_command() {
    let site = Site::new(Server::Postgres);
    let services = Services::new(site.folder.clone(), "");
    let kafka =
        |brokers: &str| services.configure("shop", "main", &format!("sink = 'kafka'\nkafka.brokers = '{brokers}'"));
    let bootstrap = Kafka::shared().bootstrap();

    let first = services.lead(&kafka(&bootstrap));
    site.wait_for_sql("SELECT count(*) FROM postbox.lease WHERE destinations LIKE '%identity%'", "1");
    first.stop();

    let closed = format!("127.0.0.1:{}", free_port().unwrap());
    let file = kafka(&format!("{bootstrap},{closed}"));
    assert!(!services.folder.run(&["check", "--config", &file]).stdout.contains(OTHER_SINK));
    services.lead(&file).stop();

    // A new address has to answer first. Once it is known, the relay starts without an answer.
    let file = kafka(&closed);
    let waiting = services.start(&file);
    waiting.stderr.wait_for("cannot tell whether");
    assert!(!waiting.stderr.text().contains("lease acquired"));

    services.folder.ok(&["allow-sink", "--yes", "--config", &file]);
    waiting.stderr.wait_for("lease acquired");
    waiting.stop();

    site.sql(r#"UPDATE postbox.lease SET destinations = '{"sinks":[{"name":"kafka far:9092","identity":"another"}]}'"#);
    services.refusal(&kafka(&bootstrap));
}

/// Returns the refusal of the service `mail`, which has tried to start beside the relay of `shop`, and after its end.
fn refusal_of_other_events(services: &Services) -> String {
    let shop = services.lead(&services.selecting("shop", "main", &["order"]));

    let mail = services.selecting("mail", "main", &["user"]);
    let refused = services.folder.run_relay(&["--config", &mail]);
    refused.failed_with(1, &[OTHER_EVENTS, "shop"]);

    // The first service's restart must not let the second one skip its events.
    shop.stop();
    services.publish("order.meanwhile");
    services.folder.run(&["relay", "--once", "--config", &mail]).failed_with(1, &[OTHER_EVENTS]);
    services.folder.run(&["run", "--config", &mail, "--", "sleep", "600"]).failed_with(1, &[OTHER_EVENTS]);

    let shop = services.start("shop.toml");
    shop.stdout.wait_for("order.meanwhile");
    shop.stop();

    services.folder.ok(&["publish", "user", "1", "user.created", "{}"]);
    refused.stderr
}

#[test]
fn a_service_with_other_events_is_refused_until_it_renames_its_stream() {
    for server in [Server::Postgres, Server::Sqlite] {
        let services = Services::on(server);
        assert!(refusal_of_other_events(&services).contains("rename [stream.main] in this service"));

        services.start(&services.selecting("mail", "own", &["user"])).stdout.wait_for("user.created");
    }
}

#[test]
fn a_service_with_other_events_joins_the_stream_on_mysql() {
    let services = Services::on(Server::MySql);
    assert!(refusal_of_other_events(&services).contains("with the routes of both"));

    services.start(&services.selecting("both", "main", &["order", "user"])).stdout.wait_for("user.created");
}

#[test]
fn of_two_selections_that_start_a_stream_together_one_is_refused() {
    let services = Services::on(Server::Postgres);
    let types = ["order", "user"];
    let mut relays = types.map(|name| services.start(&services.selecting(name, "main", &[name])));

    let serving = survivor(&mut relays, OTHER_EVENTS);
    services.assert_prints(&relays[serving], types[serving]);
}

/// The second release follows the refusal's hint for a release that replaces all routes.
#[test]
fn rolling_changes_of_the_routes_need_no_command() {
    let site = Site::new(Server::Postgres);
    let services = Services::new(site.folder.clone(), "");
    let mut old = services.lead(&services.selecting("first", "main", &["order"]));

    for (name, aggregate_types) in [("second", &["order", "purchase"][..]), ("third", &["purchase"])] {
        let new = services.start(&services.selecting(name, "main", aggregate_types));
        new.stderr.wait_for("relay: stream main");
        old.stop();

        services.assert_prints(&new, "purchase");
        site.wait_for_sql(&format!("SELECT count(*) FROM postbox.lease WHERE destinations LIKE '%{name}%'"), "1");
        old = new;
    }
}
