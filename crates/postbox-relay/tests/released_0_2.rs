//! A program written against what release 0.2.0 (commit c400435) added. This file uses the libraries, and its module
//! `relay` the binary. `released.rs` covers release 0.1.0. Never edit either file. If the program stops compiling or
//! passing, a change has broken users' programs.
//!
//! The new structs and enums are `#[non_exhaustive]`, so this program names fields and variants instead of building
//! literals. Its trait implementations break when a method changes, or when a new one has no default.

#![cfg(feature = "full")]
#![allow(clippy::unwrap_used, deprecated)]

#[path = "released_0_2/relay.rs"]
mod relay;

use async_trait::async_trait;
use postbox::dynamodb::PutError;
use postbox_engine::{Changes, ClaimLimit, DeadPolicy, HeldId, HeldPage, HeldQuery, Loaded, Log, LogPage, Source};
use postbox_engine::{Deliveries, Delivery, DeliveryResult, DynSink, Observer, Throttle, Verbatim};
use postbox_engine::{
    Envelope, Limits, Message, RelayOptions, Retry, Route, Rule, SendError, Sink, SourceError, Stream,
};
use postbox_sinks::connector::{
    Connector, ConsumerLag, Destinations, Diagnosis, InvalidOption, RelayContext, SinkOptions,
};
use postbox_sinks::kafka::{ClientAuth, KafkaSettings, KafkaSink, MskIamConfig, OidcConfig};
use postbox_sinks::registry::SinkType;
use postbox_sinks::scratch::{ReadBack, Scratch};
use postbox_sinks::webhook::{EndpointOptions, WebhookOptions, WebhookSink};
use postbox_sinks::{BuildError, eventbridge, nats, postgres, rabbitmq, redis, sns, sqs};
use postbox_sources::acts::{Act, Counts, Done, Listed, Moment, Record, Selection, Shown};
use postbox_sources::admin::{Activity, Admin, Attempt, ErrorMatch, Filter, Finding, Migrated, Pause, PauseChange};
use postbox_sources::admin::{Preview, Resend, Roles, RoutingSample, SearchIndex, SlotStatus, StreamActivity};
use postbox_sources::admin::{StreamStatus, Trace};
use postbox_sources::debezium::{Converter, DebeziumOptions};
use postbox_sources::dynamodb::DynamodbOptions;
use postbox_sources::memory::MemoryLog;
use postbox_sources::table::{Table, TableKind, TableOptions, WalOptions};
use postbox_sources::{BoxGroup, Databases, Location, SourceConfig, Told};
use postbox_testkit::services::{PgVersion, Postgres};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

const MINUTE: Duration = Duration::from_secs(60);
const DEADLINE: Duration = Duration::from_secs(180);

/// A user's own sink, with only the required methods of a connector.
#[derive(Clone, Debug)]
struct Channel(mpsc::UnboundedSender<Message>);

impl Sink for Channel {
    fn limits(&self) -> Limits {
        Limits { batch_max: 10, bytes_max: 1 << 20, in_flight_max: 1, keeps_key_order: true }
    }
    async fn send(&self, batch: &[Message]) -> Vec<Result<(), SendError>> {
        batch.iter().for_each(|message| self.0.send(message.clone()).unwrap());
        vec![Ok(()); batch.len()]
    }
    async fn check(&self) -> Result<(), SendError> {
        Ok(())
    }
}

impl Connector for Channel {}

impl SinkOptions for Channel {
    fn build(&self) -> Result<Box<dyn Connector>, BuildError> {
        Ok(Box::new(self.clone()))
    }
}

/// A user's own scratch destination, and source of admin operations, with only the required methods.
struct Minimal;

#[async_trait]
impl Scratch for Minimal {
    fn kind(&self) -> &'static str {
        "queue"
    }
    fn topic(&self) -> &str {
        "postbox-verify"
    }
    async fn create(&self) -> Result<(), String> {
        Ok(())
    }
    async fn read(&mut self) -> Result<Vec<ReadBack>, String> {
        Ok(vec![ReadBack::new(Some(ReadBack::ID_HEADER.as_bytes()), b"body")])
    }
    async fn remove(&self) -> Result<(), String> {
        Ok(())
    }
}

#[async_trait]
impl Admin for Minimal {
    fn name(&self) -> &'static str {
        "minimal"
    }
    async fn status(&self) -> Result<Vec<StreamStatus>, SourceError> {
        Ok(Vec::new())
    }
    async fn check(&self) -> Vec<Finding> {
        Vec::new()
    }
}

/// A user's own log, which overrides the new optional methods.
struct Wrapped(MemoryLog);

impl Log for Wrapped {
    type Mark = u64;
    async fn acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        self.0.acquire().await
    }
    async fn renew(&self) -> Result<(Duration, i64), SourceError> {
        self.0.renew().await
    }
    fn allows_early_takeover(&self) -> bool {
        true
    }
    async fn renew_with_window(&self, window: Duration) -> Result<(Duration, i64), SourceError> {
        self.0.renew_with_window(window).await
    }
    async fn is_paused(&self) -> Result<bool, SourceError> {
        self.0.is_paused().await
    }
    async fn release(&self) -> Result<(), SourceError> {
        self.0.release().await
    }
    async fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        self.0.load(known).await
    }
    async fn read(&self, limit: ClaimLimit) -> Result<LogPage<u64>, SourceError> {
        self.0.read(limit).await
    }
    async fn held(&self, query: &HeldQuery) -> Result<HeldPage, SourceError> {
        self.0.held(query).await
    }
    async fn record(&self, changes: &Changes<u64>) -> Result<(), SourceError> {
        self.0.record(changes).await
    }
}

/// Reports the attempt of each published event.
struct Attempts(mpsc::UnboundedSender<u32>);

impl Observer for Attempts {
    fn observe(&self, deliveries: &Deliveries<'_>) {
        let _: Duration = deliveries.took();
        for Delivery { event, destination, attempt, result, error, .. } in deliveries.iter() {
            let _: [Option<&str>; 3] = [event.origin(), destination, error];
            assert!(![DeliveryResult::Ignored, DeliveryResult::Retried, DeliveryResult::Dead].contains(&result));
            assert_eq!(result, DeliveryResult::Published);
            self.0.send(attempt).unwrap();
        }
    }
}

#[allow(dead_code, reason = "it only has to compile")]
async fn calls_to_an_admin(admin: &dyn Admin, act: &Act, roles: &Roles) -> Result<(), SourceError> {
    let (selection, filter) = (Selection::default(), Filter::default());
    let Filter { headers: _, error: _, timeout: _, .. } = &filter;
    let _: (&str, Vec<StreamStatus>, Option<Finding>) =
        (admin.name(), admin.poll_status().await?, admin.blocking_problem().await);
    let _: (Vec<Finding>, Vec<Trace>) = (admin.check_stream("main").await?, admin.trace("id").await?);
    let _: [Vec<Listed>; 2] = [admin.list(&selection, 1).await?, admin.list_where(&selection, &filter, 1).await?];
    let _: [Counts; 2] = [admin.count(act, &mut |_| ()).await?, admin.count_where(act, &filter, &mut |_| ()).await?];
    let _: [Done; 2] = [admin.apply(act, &mut |_| ()).await?, admin.apply_where(act, &filter, &mut |_| ()).await?];
    let _: (Option<Shown>, Vec<Record>) = (admin.show("id").await?, admin.records(1).await?);
    let _: (Option<uuid::Uuid>, Option<String>) = (admin.event_uuid("1").await?, admin.install_warning().await);
    let _: (Migrated, Vec<(String, Duration)>) = (admin.migrate("outbox").await?, admin.latencies("id").await?);
    let _: [String; 3] = [admin.migrate_script("")?, admin.upgrade_script("", 1)?, admin.roles_script("", roles)?];
    let _: (Vec<String>, Option<u64>, u64) = (admin.repair().await?, admin.rebase().await?, admin.retire("old").await?);
    let _: u16 = admin.reshard("main", 2, &mut |_: &str| ()).await?;
    let _: Option<String> = admin.plan_recovery("main", Resend::Since(Moment::Ago(MINUTE))).await?;
    admin.recover("main", Resend::All).await.and(admin.recover("main", Resend::Nothing).await)?;
    admin.publish(&postbox::Event::new("order", "1", "order.placed")).await?;
    admin.set_index(&SearchIndex::Header("tenant".into()), admin.indexes().await? == [SearchIndex::Aggregate]).await?;
    let Attempt { stream: _, at: _, attempts: _, state: _, relay: _, error: _, .. } = &admin.attempts("id").await?[0];
    let RoutingSample { aggregate_type: _, event_type: _, destination: _, .. } = &admin.routing_samples("").await?[0];
    let Preview { event: _, is_pending: _, .. } = admin.preview("main").await?.unwrap();
    let Activity { position: _, streams, .. } = admin.activity(Some(0)).await?.unwrap();
    let StreamActivity { stream: _, events: _, latency: _, .. } = &streams[0];
    let SlotStatus { stream: _, name: _, created_by_postbox: _, lost: _, .. } = &admin.slots().await?[0];
    let SlotStatus { retained_bytes: _, unconfirmed_bytes: _, safe_bytes: _, spool_bytes: _, .. } =
        SlotStatus::default();
    Ok(())
}

#[allow(dead_code, reason = "it only has to compile")]
async fn calls_to_sources(
    source: impl Source,
    config: &SourceConfig,
    debezium: DebeziumOptions,
) -> Result<(), SourceError> {
    let _: (bool, bool, Vec<u64>) = (source.allows_early_takeover(), source.is_paused(), source.park(&[1]));
    let _: Duration = source.renew_with_window(MINUTE).await?;
    let mut options = DynamodbOptions::new("outbox");
    (options.state_table, options.poll_interval, options.sdk_config) = (options.table.clone(), MINUTE, None);
    let _: [&Option<String>; 4] = [&options.region, &options.profile, &options.endpoint, &options.streams_endpoint];
    let _: Arc<dyn Admin> = postbox_sources::open_dynamodb_admin(&options);
    let _: BoxGroup = Databases::default().open_dynamodb(&options, config, 1)?;
    let _: (BoxGroup, bool) = (Databases::default().open(config, 1)?, config.location.is_mysql());
    let _: Arc<dyn Admin> = postbox_sources::open_admin(&config.location, MINUTE)?;
    let _: Result<(), String> = debezium.validate();
    let _ = [Converter::String, Converter::Json, Converter::JsonWithSchemas, Converter::Binary]
        .map(Some)
        .contains(&debezium.key_converter);
    let mut wal = WalOptions::new("outbox");
    (wal.wal_bytes_max, wal.spool_bytes_max, wal.debezium) = (1_u64, 1_u64, Some(debezium));
    let _: [&Option<String>; 4] = [&wal.message_prefix, &wal.slot, &wal.publication, &wal.mapping.pending];
    let _: [TableKind; 3] = [TableKind::Outbox, TableKind::EventStore, TableKind::Wal];
    let TableOptions { name: _, key, event_id, aggregate_type, aggregate_id, aggregate_seq, event_type, .. } =
        wal.mapping;
    let _: [Option<String>; 6] = [key, event_id, aggregate_type, aggregate_id, aggregate_seq, event_type];
    let TableOptions { schema_version, payload, content_type, headers, destination, created_at, .. } = wal.mapping;
    let _: [Option<String>; 6] = [schema_version, payload, content_type, headers, destination, created_at];
    let TableOptions { available_at, order, done, done_value, done_set, attempts, last_error, .. } = wal.mapping;
    let _: [Option<String>; 7] = [available_at, order, done, done_value, done_set, attempts, last_error];
    let TableOptions { sequence, id_header, time_zone, pending_values, delete_after, poll_interval, .. } = wal.mapping;
    let _: ([Option<String>; 3], Vec<String>) = ([sequence, id_header, time_zone], pending_values);
    let _: [Option<Duration>; 2] = [delete_after, poll_interval];
    Ok(())
}

#[allow(dead_code, reason = "it only has to compile")]
fn calls_to_sinks(kafka: &KafkaSettings, webhook: &WebhookOptions, lag: ConsumerLag) {
    fn is_a_sink<O: SinkOptions + serde::de::DeserializeOwned, S: Sink>(_new: fn(&O) -> Result<S, BuildError>) {}
    is_a_sink::<eventbridge::EventBridgeConfig, _>(eventbridge::EventBridgeSink::new);
    is_a_sink::<nats::NatsConfig, _>(nats::NatsSink::new);
    is_a_sink::<postgres::PostgresConfig, _>(postgres::PostgresSink::new);
    is_a_sink::<rabbitmq::RabbitMqConfig, _>(rabbitmq::RabbitMqSink::new);
    is_a_sink::<redis::RedisConfig, _>(redis::RedisSink::new);
    is_a_sink::<sns::SnsConfig, _>(sns::SnsSink::new);
    is_a_sink::<sqs::SqsConfig, _>(sqs::SqsSink::new);
    is_a_sink::<KafkaSettings, _>(KafkaSink::with_settings);
    is_a_sink::<WebhookOptions, _>(WebhookSink::with_options);
    let oidc = OidcConfig::new("url", "id").client_secret("s").client_secret_file("f").scope("s").extension("a", "b");
    let _: bool = [ClientAuth::Basic, ClientAuth::Post].contains(&oidc.client_auth);
    let _: [Option<&OidcConfig>; 2] = [kafka.oidc.as_ref(), Some(&oidc)];
    let _: [Option<&MskIamConfig>; 2] = [kafka.msk_iam.as_ref(), Some(&MskIamConfig::new("region").role_arn("arn"))];
    let WebhookOptions { sign: _, headers: _, header_files: _, endpoints, proxy: _, .. } = webhook;
    let EndpointOptions { url: _, secret: _, secret_file: _, sign: _, headers: _, header_files: _, .. } =
        &endpoints[""];
    let _: (String, u64) = (lag.topic, lag.messages);
}

#[tokio::test]
async fn own_implementations() {
    let options = Channel(mpsc::unbounded_channel().0);
    let valid: Result<(), InvalidOption> = options.validate(&RelayContext::new(MINUTE));
    assert!(valid.is_ok() && options.message_bytes_max().is_none());
    let mut connector = options.build().unwrap();
    connector.set_concurrency(1);
    connector.aim_at_scratch();
    assert!(connector.warning().is_none() && connector.validate_destination("orders").is_ok());
    assert!(connector.validate_template_text("orders").and(connector.validate_dead_letter_destination("dead")).is_ok());
    let Diagnosis { ok, message: _, .. } =
        connector.diagnose(&Destinations::new(vec!["orders"], false)).await.remove(0);
    assert!(ok && Diagnosis::passed("fine").ok && !Diagnosis::failed("broken").ok);
    assert!(connector.consumer_lag("billing").await.is_err() && connector.into_scratch("name").is_none());
    let _: BuildError = InvalidOption::new("key", "problem", "hint").building("acme");
    let ReadBack { event_id, body, .. } = Minimal.read().await.unwrap().remove(0);
    assert_eq!((&*event_id, &*body), ("event_id", &b"body"[..]));

    assert!(Minimal.pauses().await.unwrap().is_empty() && Minimal.retire("main").await.is_err());
    assert!(!Wrapped(MemoryLog::new(0)).is_paused().await.unwrap());
    assert!(ErrorMatch::Contains("422".into()).matches("HTTP 422") && ErrorMatch::Pattern("H*".into()).matches("HTTP"));
    for name in ["eventbridge", "kafka", "nats", "postgres", "rabbitmq", "redis", "sns", "sqs", "stdout", "webhook"] {
        assert!(SinkType::named(name).unwrap().is_built() && SinkType::all().any(|sink| sink.name() == name));
    }
    let mut encoder = Verbatim::new(Some(b"key")).with_partition(Some(1)).with_timestamp_ms(None).encoder(0);
    encoder.header("id", None);
    let _: Vec<u8> = encoder.finish();
}

/// The inboxes store this id for `evt_1`.
const EVT_1: &str = "7d4e5a76-eae6-88c1-a541-0ac19fe67565";

#[test]
fn writers_and_consumers() {
    assert_eq!(postbox::to_event_id("evt_1").unwrap().to_string(), EVT_1);
    assert_eq!(postbox::schema::POSTGRES[0].steps[4].compatible_from(), 4);
    let _ = postbox::mysql::Outbox::new("shop");

    let event = postbox::Event::new("order", "42", "order.placed").json_text("{}").aggregate_seq(1);
    let action = postbox::dynamodb::Outbox::item_per_aggregate("outbox").expire_after(MINUTE).put(&event).unwrap();
    let item = action.put().unwrap().item();
    assert_eq!(item["pk"].as_s().unwrap(), "order#42");
    for name in ["event_id", "aggregate_type", "aggregate_id", "aggregate_seq", "event_type", "payload", "expires_at"] {
        assert!(item.contains_key(name), "{name}");
    }
    let error = postbox::dynamodb::Outbox::item_per_event("outbox").put(&event.ordered()).unwrap_err();
    assert!(!matches!(
        error,
        PutError::Event(_) | PutError::ItemTooLarge { bytes: _ } | PutError::KeyTooLong { bytes: _ }
    ));
    assert!(matches!(error, PutError::Unordered));
}

async fn connect(url: &str) -> tokio_postgres::Client {
    let (client, connection) = tokio_postgres::connect(url, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

fn location(url: &str) -> Location {
    Location { url: url.into(), listen_url: None, password: None, schema: "postbox".into() }
}

const TABLE: &str = "CREATE TABLE outbox (id bigserial PRIMARY KEY, aggregate_type text, aggregate_id text,
    event_type text, payload json, headers json, published_at timestamptz)";
const ROW: &str = r#"INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers)
    VALUES ('order', 'a b', 'order.placed', '{}', '{"tenant_id": 7}')"#;

#[tokio::test(flavor = "multi_thread")]
async fn an_existing_table_through_the_engine() {
    let url = Postgres::shared(PgVersion::V15).create_database();
    connect(&url).await.batch_execute(&format!("{TABLE}; {ROW}")).await.unwrap();
    let table = Table::new(&location(&url), TableKind::Outbox, TableOptions::new("outbox")).unwrap();
    let admin = postbox_sources::open_table_admin(&table);
    admin.migrate("outbox").await.unwrap();
    let source = SourceConfig {
        location: location(&url),
        stream: "main".into(),
        relay: "released".into(),
        lease: MINUTE,
        retention: 60 * MINUTE,
        archive: None,
        dead_retention: None,
        begin: None,
        policy: DeadPolicy::Skip,
        letters: false,
        halts: false,
        told: Told::Print,
        shards: None,
    };
    let rule = Rule {
        aggregate_type: None,
        event_type: None,
        destination: None,
        topic: "orders".into(),
        ignore: false,
        envelope: Envelope::Plain,
    };
    let options = RelayOptions {
        stream: "main".into(),
        events_max: 100,
        bytes_max: 1 << 20,
        retry: Retry { base: MINUTE, pause_max: MINUTE, attempts_max: 3, failing_max: None },
        halts: false,
        dead_topic: None,
        send_timeout: MINUTE,
        drain_timeout: MINUTE,
        seed: 1,
    };
    let mut throttle = Throttle::default();
    (throttle.concurrency, throttle.rate_max) = (Some(1), Some(100.0));
    let ((sender, mut messages), (observer, mut attempts)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
    let sink: Box<dyn DynSink> = Box::new(Channel(sender));
    let group = Databases::default().open_table(&table, &source, 1 << 20).unwrap();
    let stream = Stream::new(group, Arc::new(sink), Route::new(vec![rule]).unwrap(), options);
    let stream = stream.with_throttle(throttle).with_observer(Arc::new(Attempts(observer)));
    assert!(!stream.counters().is_paused_by_operator());
    let stop = async { assert_eq!(tokio::time::timeout(DEADLINE, attempts.recv()).await.unwrap(), Some(1)) };
    stream.run(stop).await.unwrap();

    let message = messages.try_recv().unwrap();
    assert_eq!((message.key(), message.partition(), message.timestamp_ms()), (Some(&b"a b"[..]), None, None));
    for header in ["outbox_id", "tenant_id"] {
        assert!(message.headers.iter().any(|(name, _)| name == header), "{header}");
    }
    assert!(admin.set_paused(&PauseChange::new("main", true, "ada", None)).await.unwrap().is_some());
    let Pause { stream, since: _, who, why, .. } = admin.pauses().await.unwrap().remove(0);
    assert_eq!((&*stream, &*who, why), ("main", "ada", None));
}
