//! Changes a password on a real server and in its file, while a sink and a receiver keep running.

use super::common::{arrived, assert_error, send_one};
use crate::consumer::{read_all, wait_for_topic};
use crate::within;
use postbox_engine::SendErrorKind::{Unavailable, Unknown};
use postbox_engine::Sink;
use postbox_sinks::amqp::{AmqpConfig, AmqpSink};
use postbox_sinks::connector::SinkOptions;
use postbox_sinks::internal::receive::{Fetched, Receiver, Subscription};
use postbox_sinks::kafka::{KafkaSettings, KafkaSink};
use postbox_sinks::nats::{NatsConfig, NatsSink};
use postbox_sinks::postgres::{PostgresConfig, PostgresSink};
use postbox_sinks::rabbitmq::{RabbitMqConfig, RabbitMqSink};
use postbox_sinks::redis::{RedisConfig, RedisSink};
use postbox_testkit::brokers::artemis::{self, Artemis};
use postbox_testkit::brokers::nats::{self, Nats};
use postbox_testkit::brokers::postgres::Table;
use postbox_testkit::brokers::rabbitmq::{self, RabbitMq};
use postbox_testkit::brokers::{Target, redis::Redis};
use postbox_testkit::services::{Kafka, KafkaOptions, PgVersion, Postgres, TcpProxy};
use serde::de::DeserializeOwned;
use std::path::PathBuf;
use std::time::Duration;

const OLD: &str = "old-turnip";
const NEW: &str = "new-turnip";

/// The file that the option `key` names.
struct SecretFile {
    key: &'static str,
    old: String,
    new: String,
    folder: tempfile::TempDir,
}

impl SecretFile {
    fn new(key: &'static str, old: &str, new: &str) -> SecretFile {
        let file = SecretFile { key, old: old.into(), new: new.into(), folder: tempfile::tempdir().unwrap() };
        file.write(old);
        file
    }

    fn path(&self) -> PathBuf {
        self.folder.path().join("secret")
    }

    fn write(&self, secret: &str) {
        std::fs::write(self.path(), format!("{secret}\n")).unwrap();
    }

    /// Makes the file unreadable as text.
    fn corrupt(&self) {
        std::fs::write(self.path(), b"\xff").unwrap();
    }

    fn config<C: DeserializeOwned>(&self, options: &str) -> C {
        toml::from_str(&format!("{options}\n{} = {:?}", self.key, self.path())).unwrap()
    }
}

/// Delivers one message before and one after `rotate`, which changes the server's secret and ends its connections.
async fn assert_sink_rotates(sink: &impl Sink, topic: &str, file: &SecretFile, rotate: impl AsyncFnOnce()) {
    within(send_one(sink, topic)).await.unwrap();

    // The error about an unreadable file proves that the sink reads the file again when it reconnects.
    file.corrupt();
    rotate().await;

    // The client may notice only now that its connection is gone.
    let error = within(send_one(sink, topic)).await.unwrap_err();
    assert!(matches!(error.kind, Unavailable | Unknown), "{error:?}");
    assert_error(&within(send_one(sink, topic)).await, Unavailable, &format!("cannot read `{}`", file.key));

    // The server now refuses the old secret. That must count as an outage, in whatever words the server reports it.
    file.write(&file.old);
    assert_error(&within(send_one(sink, topic)).await, Unavailable, "");

    file.write(&file.new);
    within(send_one(sink, topic)).await.unwrap();
}

/// Reads the `count` messages that the test's sinks have delivered, with a receiver that was built before the rotation.
async fn assert_receiver_rotates(receiver: &dyn Receiver, topic: &str, file: &SecretFile, count: usize) {
    let subscription = Subscription {
        topic: topic.into(),
        group: "billing".into(),
        stores_position: true,
        batch_max: 10,
        message_bytes_max: 1 << 20,
        reservation: Duration::from_secs(30),
        ..Subscription::default()
    };

    file.corrupt();
    let error = within(receiver.open(&subscription)).await.err().unwrap();
    assert!(error.contains(&format!("cannot read `{}`", file.key)), "{error}");

    file.write(&file.new);
    let mut reader = within(receiver.open(&subscription)).await.unwrap();
    within(reader.start()).await.unwrap();

    let mut fetched = Vec::new();
    within(async {
        while fetched.len() < count {
            fetched.extend(reader.fetch().await.unwrap());
            reader.acknowledge().await.unwrap();
        }
    })
    .await;
    assert!(fetched.len() == count && fetched.iter().all(|one| matches!(one, Fetched::Message(_))), "{fetched:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_password_and_url() {
    let server = Redis::start().unwrap();
    let proxy = TcpProxy::start(server.port).unwrap();
    let url = |login: &str| format!("redis://app{login}@127.0.0.1:{}", proxy.port());
    let set_password = async |password: &str| {
        server.run::<()>(&format!("ACL SETUSER app on resetpass >{password} ~* +@all")).await.unwrap();
        // A connection that has logged in survives a password change, so the proxy must close it.
        proxy.cut();
    };

    for (file, options) in [
        (SecretFile::new("password_file", OLD, NEW), format!("url = {:?}", url(""))),
        (SecretFile::new("url_file", &url(&format!(":{OLD}")), &url(&format!(":{NEW}"))), String::new()),
    ] {
        set_password(OLD).await;
        let topic = server.stream().await.unwrap().topic();
        let config: RedisConfig = file.config(&options);
        let receiver = config.receiver().unwrap();

        assert_sink_rotates(&RedisSink::new(&config).unwrap(), &topic, &file, async || set_password(NEW).await).await;
        assert_receiver_rotates(&*receiver, &topic, &file, 2).await;

        // At startup, an unreadable file is a configuration error instead of an outage.
        file.corrupt();
        assert!(config.build().is_err() && config.receiver().is_err());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nats_password_and_token() {
    use async_nats::ConnectOptions;

    for (key, settings, user, login) in [
        (
            "password_file",
            "user: app, password",
            "app@",
            ConnectOptions::with_user_and_password("app".into(), OLD.into()),
        ),
        ("token_file", "token", "", ConnectOptions::with_token(OLD.into())),
    ] {
        let mut server = Nats::start(&format!("authorization {{ {settings}: {OLD:?} }}")).unwrap();
        let topic = Box::pin(nats::Stream::create(server.port, login, Default::default())).await.unwrap().topic();
        let file = SecretFile::new(key, OLD, NEW);
        let config: NatsConfig = file.config(&format!("url = 'nats://{user}127.0.0.1:{}'", server.port));
        let receiver = config.receiver().unwrap();

        let rotate = async || server.change_password(OLD, NEW).unwrap();
        assert_sink_rotates(&NatsSink::new(&config).unwrap(), &topic, &file, rotate).await;
        assert_receiver_rotates(&*receiver, &topic, &file, 2).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_password() {
    let mut server = Postgres::start(PgVersion::installed()).unwrap();
    let rules = "host all app 127.0.0.1/32 scram-sha-256\nhost all postgres 127.0.0.1/32 trust\n";
    std::fs::write(server.folder().join("data/pg_hba.conf"), rules).unwrap();
    server.restart().unwrap();
    server.execute("postgres", &format!("CREATE USER app SUPERUSER PASSWORD '{OLD}'")).unwrap();

    let table = Table::create(server.admin_url()).await.unwrap();
    let proxy = TcpProxy::start(server.port()).unwrap();
    let file = SecretFile::new("password_file", OLD, NEW);
    let config: PostgresConfig = file.config(&format!("url = 'postgres://app@127.0.0.1:{}/postgres'", proxy.port()));

    let rotate = async || {
        server.execute("postgres", &format!("ALTER USER app PASSWORD '{NEW}'")).unwrap();
        proxy.cut();
    };
    assert_sink_rotates(&PostgresSink::new(&config).unwrap(), &table.topic(), &file, rotate).await;
    assert_eq!(arrived(&table).await.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn full_tier_rabbitmq_password() {
    let server = RabbitMq::start().unwrap();
    let topic = server.queue("rotated", "classic", Default::default()).await.unwrap().topic();
    let proxy = TcpProxy::start(server.port).unwrap();
    let file = SecretFile::new("password_file", rabbitmq::PASSWORD, NEW);
    let config: RabbitMqConfig = file.config(&format!("url = 'amqp://relay@127.0.0.1:{}'", proxy.port()));
    let receiver = config.receiver().unwrap();

    let rotate = async || {
        server.control(&["change_password", "relay", NEW]).unwrap();
        proxy.cut();
    };
    assert_sink_rotates(&RabbitMqSink::new(&config).unwrap(), &topic, &file, rotate).await;
    assert_receiver_rotates(&*receiver, &topic, &file, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_tier_amqp_password() {
    let mut server = Artemis::start().unwrap();
    let topic = Box::pin(artemis::Queue::open(server.port, "events.rotated")).await.unwrap().topic();
    let file = SecretFile::new("password_file", artemis::PASSWORD, NEW);
    let config: AmqpConfig = file.config(&format!("url = 'amqp://relay@127.0.0.1:{}'", server.port));
    let receiver = config.receiver().unwrap();

    let rotate = async || server.change_password(NEW).unwrap();
    assert_sink_rotates(&AmqpSink::new(&config).unwrap(), &topic, &file, rotate).await;
    assert_receiver_rotates(&*receiver, &topic, &file, 2).await;
}

/// librdkafka reconnects by itself, so a producer that is already running must get the new password too.
#[tokio::test(flavor = "multi_thread")]
async fn full_tier_kafka_password() {
    const SETTING: &str = "listener.name.sasl_ssl.plain.sasl.jaas.config";
    let login = format!("org.apache.kafka.common.security.plain.PlainLoginModule required user_admin={OLD:?};");
    let options = KafkaOptions { sasl: true, extra: vec![(SETTING.into(), login)], ..KafkaOptions::default() };
    let mut server = Kafka::start_with(&options).unwrap();
    server.create_topic("rotated", 1, &[]).unwrap();

    let brokers = server.bootstrap();
    let ca = server.certificate("ca.pem");
    let mut observer = postbox_auth::internal::kafka_client_config();
    observer.set("bootstrap.servers", &brokers).set("security.protocol", "sasl_ssl");
    observer.set("ssl.ca.location", ca.to_string_lossy()).set("sasl.mechanism", "PLAIN").set("sasl.username", "admin");

    let file = SecretFile::new("password_file", OLD, NEW);
    let settings: KafkaSettings = file.config(&format!(
        "brokers = {brokers:?}\nsecurity = 'sasl_ssl'\nca_file = {ca:?}\nmechanism = 'PLAIN'\nuser = 'admin'"
    ));
    let running = KafkaSink::with_settings(&settings).unwrap();
    let unconnected = KafkaSink::with_settings(&settings).unwrap();
    let receiver = settings.receiver().unwrap();

    // The observer is the test's own client. It also absorbs the slow first handshake of a new JVM.
    wait_for_topic(observer.set("sasl.password", OLD), "rotated");
    within(send_one(&running, "rotated")).await.unwrap();

    file.corrupt();
    assert_error(&within(send_one(&unconnected, "rotated")).await, Unavailable, "cannot read `password_file`");

    file.write(NEW);
    let properties = server.folder().join("node/server.properties");
    std::fs::write(&properties, std::fs::read_to_string(&properties).unwrap().replace(OLD, NEW)).unwrap();
    server.restart().unwrap();
    wait_for_topic(observer.set("sasl.password", NEW), "rotated");

    within(send_one(&running, "rotated")).await.unwrap();
    within(send_one(&unconnected, "rotated")).await.unwrap();
    // The topic's one partition has two messages from `running`, and one from `unconnected`.
    assert_eq!(read_all(&observer, "rotated", 1).len(), 3);
    assert_receiver_rotates(&*receiver, "rotated", &file, 3).await;
}
