//! A RabbitMQ node from Debian's package, and queues on it.
//!
//! To test another version, set `TEST_RABBITMQ_BIN` to the folder of its scripts, and put its Erlang on the `PATH`.
//!
//! Through `Target`, a test points a relay here and reads what has arrived. `send_bare` sends without postbox, as a
//! baseline for benchmarks. `send_foreign` acts as another producer.

use super::target::{Foreign, Target, bare_headers, decode, in_flight};
use crate::services::shared::{Address, Shared, keep_running};
use crate::services::supervisor::{ServerSpec, Supervisor, listens};
use crate::services::{Certificates, cache, free_port, free_ports};
use crate::sink_suite::Received;
use anyhow::{Context, Result, anyhow, ensure};
use futures_util::StreamExt;
use lapin::message::Delivery;
use lapin::options::{BasicConsumeOptions, BasicPublishOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Confirmation, Connection, Consumer};
use serde_json::json;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, LazyLock};
use uuid::Uuid;

/// The server's `max_message_size`.
pub const MESSAGE_BYTES_MAX: usize = 2 << 20;
/// The password of both users. `relay` may do everything. `limited` may only publish `allowed.*` to `amq.topic`.
pub const PASSWORD: &str = "carrot-7";

/// AMQP's delivery mode for a message that the broker writes to disk.
const PERSISTENT: u8 = 2;
const INSTALL: &str = "run `apt-get install rabbitmq-server`";
/// Keeps Erlang's own listener on loopback, and its idle schedulers from spinning on a busy machine.
const ERLANG_ARGUMENTS: &str = "-kernel inet_dist_use_interface {127,0,0,1} +sbwt none +sbwtdcpu none +sbwtdio none";

pub(crate) static SHARED: Shared = Shared::new("RabbitMQ", || RabbitMq::start().map(RabbitMq::share));
pub(crate) static VERSION_4: Shared = Shared::new("RabbitMQ 4", || {
    RabbitMq::start_node(&Cluster::of_version_4(String::new())?, free_port()?).map(RabbitMq::share)
});

type Environment = Vec<(&'static str, String)>;

/// What the nodes of a cluster have in common.
struct Cluster {
    script: PathBuf,
    port_mapper: Arc<Supervisor>,
    env: Environment,
    settings: String,
}

/// A running node. Dropping it kills it and removes its folder.
pub struct RabbitMq {
    server: Supervisor,
    /// Erlang's port mapper and the environment for `rabbitmqctl`. `None` for the shared node.
    control: Option<(Arc<Supervisor>, Environment)>,
    pub port: u16,
    /// Requires a client certificate.
    pub tls_port: u16,
}

fn program(name: &str) -> PathBuf {
    // The wrappers in /usr/sbin switch to the system's rabbitmq user.
    Path::new(&std::env::var_os("TEST_RABBITMQ_BIN").unwrap_or("/usr/lib/rabbitmq/bin".into())).join(name)
}

/// The URL of the user `relay`, for a server or proxy on this port.
pub fn url(port: u16) -> String {
    format!("amqp://relay:{PASSWORD}@127.0.0.1:{port}")
}

impl RabbitMq {
    /// The node that all tests of the run share.
    pub fn shared() -> Result<&'static RabbitMq> {
        static ATTACHED: LazyLock<Result<RabbitMq>> = LazyLock::new(|| RabbitMq::attach(&SHARED));
        ATTACHED.as_ref().map_err(|error| anyhow!("{error:#}"))
    }

    /// The shared node of version 4, which also speaks AMQP 1.0.
    pub fn shared_version_4() -> Result<RabbitMq> {
        RabbitMq::attach(&VERSION_4)
    }

    /// Keeps the node running until this process exits. Test processes use the address to `attach` to it.
    fn share(self) -> Address {
        let address = self.server.address(&[self.port, self.tls_port]);
        keep_running(self);
        address
    }

    fn attach(shared: &Shared) -> Result<RabbitMq> {
        let address = shared.address()?;
        Ok(RabbitMq {
            server: Supervisor::attach(&address),
            control: None,
            port: address.ports[0],
            tls_port: address.ports[1],
        })
    }

    /// Starts a separate node, for a test that affects all clients.
    pub fn start() -> Result<RabbitMq> {
        let script = program("rabbitmq-server");
        ensure!(script.exists(), "RabbitMQ is not installed; hint: {INSTALL}");
        RabbitMq::start_node(&Cluster::new(script, Vec::new(), String::new())?, free_port()?)
    }

    /// Starts three nodes of version 4, from conda-forge.
    pub fn cluster() -> Result<[RabbitMq; 3]> {
        let ports: [u16; 3] = free_ports()?;
        let mut settings = "cluster_formation.peer_discovery_backend = classic_config\n".to_owned();
        for (n, port) in ports.iter().enumerate() {
            settings += &format!("cluster_formation.classic_config.nodes.{n} = test{port}@localhost\n");
        }

        let cluster = Cluster::of_version_4(settings)?;
        std::thread::scope(|scope| {
            let nodes = ports.map(|port| {
                let cluster = &cluster;
                scope.spawn(move || RabbitMq::start_node(cluster, port))
            });
            let [first, second, third] = nodes.map(|node| node.join().expect("starting a node does not panic"));
            Ok([first?, second?, third?])
        })
    }

    fn start_node(cluster: &Cluster, port: u16) -> Result<RabbitMq> {
        let [tls_port, distribution_port] = free_ports()?;
        let folder = cache::server_folder()?;
        let path = |name: &str| folder.join(name).display().to_string();
        let mut env = vec![
            ("HOME", path("")),
            ("ERL_CRASH_DUMP_SECONDS", "0".into()),
            ("RABBITMQ_ALLOW_INPUT", "1".into()), // the script then replaces itself with the Erlang VM
            ("RABBITMQ_CONF_ENV_FILE", "/dev/null".into()),
            ("RABBITMQ_CONFIG_FILE", path("rabbitmq.conf")),
            ("RABBITMQ_CTL_ERL_ARGS", ERLANG_ARGUMENTS.into()),
            ("RABBITMQ_DIST_PORT", distribution_port.to_string()),
            ("RABBITMQ_ENABLED_PLUGINS_FILE", path("plugins")),
            ("RABBITMQ_LOG_BASE", path("logs")),
            ("RABBITMQ_MNESIA_BASE", path("data")),
            ("RABBITMQ_NODENAME", format!("test{port}@localhost")),
            ("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", ERLANG_ARGUMENTS.into()),
        ];
        env.extend(cluster.env.clone());

        let command = vec![cluster.script.display().to_string(), "-noinput".into()];
        let mut server = Supervisor::new(ServerSpec { name: "RabbitMQ".into(), folder, command, env: env.clone() })?;
        configure(server.folder(), [port, tls_port], &cluster.settings)?;
        server.start(|| listens(port) && listens(tls_port))?;
        Ok(RabbitMq { server, control: Some((cluster.port_mapper.clone(), env)), port, tls_port })
    }

    /// Sends SIGKILL to the node.
    pub fn crash(&mut self) -> Result<()> {
        self.server.kill()
    }

    /// Kills the node and starts it again on the same data.
    pub fn crash_and_restart(&mut self) -> Result<()> {
        self.server.kill()?;
        self.server.start(|| listens(self.port))
    }

    /// Runs `rabbitmqctl` against a node from [`RabbitMq::start`].
    pub fn control(&self, arguments: &[&str]) -> Result<()> {
        let (_, env) = self.control.as_ref().context("a test cannot control the shared node; hint: start its own")?;
        cache::run(Command::new(program("rabbitmqctl")).envs(env.clone()).args(arguments), INSTALL)
    }

    /// Opens a channel in confirm mode, on a connection that closes with it.
    pub async fn channel(&self) -> Result<Channel> {
        let channel = Connection::connect(&url(self.port), Default::default()).await?.create_channel().await?;
        channel.confirm_select(Default::default()).await?;
        Ok(channel)
    }

    /// Declares a durable queue whose type is `classic`, `quorum` or `stream`, unless it exists.
    pub async fn queue(&self, name: &str, kind: &str, mut arguments: FieldTable) -> Result<Queue> {
        let channel = self.channel().await?;
        arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
        let options = QueueDeclareOptions { durable: true, ..Default::default() };
        channel.queue_declare(name.into(), options, arguments).await?;
        Ok(Queue { name: name.into(), channel, port: self.port, reader: Default::default() })
    }
}

impl Cluster {
    fn of_version_4(settings: String) -> Result<Cluster> {
        let programs = cache::conda("rabbitmq-server=4")?;
        let server = programs.with_file_name("lib/rabbitmq/sbin/rabbitmq-server");

        let path = format!("{}:{}", programs.display(), std::env::var("PATH")?);
        Cluster::new(server, vec![("PATH", path)], settings)
    }

    fn new(script: PathBuf, mut env: Environment, settings: String) -> Result<Cluster> {
        let port = free_port()?;
        env.extend([("ERL_EPMD_ADDRESS", "127.0.0.1".into()), ("ERL_EPMD_PORT", port.to_string())]);

        // Without a running port mapper, Erlang starts a daemon that outlives the test.
        let mut port_mapper = Supervisor::in_folder("epmd", &["epmd"], env.clone())?;
        port_mapper.start_on(port)?;
        Ok(Cluster { script, port_mapper: Arc::new(port_mapper), env, settings })
    }
}

/// Writes a node's Erlang cookie, users and settings into its folder.
fn configure(folder: &Path, [port, tls_port]: [u16; 2], more: &str) -> Result<()> {
    // The nodes of a cluster need the same cookie, and Erlang refuses a cookie file that others can read.
    let mut cookie =
        std::fs::File::options().write(true).create_new(true).mode(0o400).open(folder.join(".erlang.cookie"))?;
    cookie.write_all(b"TEST")?;

    let definitions = json!({
        "vhosts": [{ "name": "/" }],
        "users": [
            { "name": "relay", "password": PASSWORD, "tags": "" },
            { "name": "limited", "password": PASSWORD, "tags": "" },
        ],
        "permissions": [
            { "user": "relay", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*" },
            { "user": "limited", "vhost": "/", "configure": "^$", "write": "^amq.topic$", "read": "^$" },
        ],
        "topic_permissions": [
            { "user": "limited", "vhost": "/", "exchange": "amq.topic", "write": "^allowed", "read": "^$" },
        ],
    });
    std::fs::write(folder.join("definitions.json"), definitions.to_string())?;
    // An empty list in Erlang's syntax enables no plugin.
    std::fs::write(folder.join("plugins"), "[].")?;

    let Certificates { ca, certificate, key } = Certificates::shared()?;
    let [home, ca, certificate, key] = [folder, &ca, &certificate, &key].map(Path::display);
    let settings = format!(
        "listeners.tcp.1 = 127.0.0.1:{port}\n\
         listeners.ssl.1 = 127.0.0.1:{tls_port}\n\
         ssl_options.cacertfile = {ca}\n\
         ssl_options.certfile = {certificate}\n\
         ssl_options.keyfile = {key}\n\
         ssl_options.verify = verify_peer\n\
         ssl_options.fail_if_no_peer_cert = true\n\
         load_definitions = {home}/definitions.json\n\
         max_message_size = {MESSAGE_BYTES_MAX}\n\
         vm_memory_high_watermark.absolute = 2GB\n\
         log.console = true\n\
         log.file = false\n{more}"
    );
    Ok(std::fs::write(folder.join("rabbitmq.conf"), settings)?)
}

/// A queue, which the default exchange reaches by its name. It has no consumer until it is first read.
pub struct Queue {
    pub name: String,
    pub channel: Channel,
    port: u16,
    reader: tokio::sync::Mutex<Reader>,
}

#[derive(Default)]
struct Reader {
    consumer: Option<Consumer>,
    received: Vec<Received>,
}

impl Queue {
    /// Declares a new quorum queue on the shared node.
    pub async fn shared() -> Result<Queue> {
        let server = tokio::task::spawn_blocking(RabbitMq::shared).await??;
        server.queue(&format!("events-{}", Uuid::now_v7()), "quorum", FieldTable::default()).await
    }

    async fn publish(&self, body: &[u8], properties: BasicProperties) -> Result<()> {
        let mandatory = BasicPublishOptions { mandatory: true, immediate: false };
        let confirm = self.channel.basic_publish("".into(), self.name.as_str().into(), mandatory, body, properties);
        // The broker also acknowledges an unroutable message, but returns it. `None` means that nothing was returned.
        ensure!(confirm.await?.await? == Confirmation::Ack(None), "the queue {} refused a message", self.name);
        Ok(())
    }
}

/// Recovers the event from a delivery.
pub fn decode_delivery(delivery: &Delivery) -> Result<Received> {
    let headers = delivery.properties.headers().as_ref().context("no headers")?.inner().iter();
    let texts = headers.filter_map(|(name, value)| Some((name.to_string(), value.as_long_string()?.to_string())));
    decode(texts.collect(), &delivery.data)
}

#[async_trait::async_trait]
impl Target for Queue {
    fn topic(&self) -> String {
        self.name.clone()
    }

    fn options(&self) -> String {
        format!("url = {:?}\n", url(self.port))
    }

    fn keeps_order(&self) -> bool {
        true
    }

    async fn send_foreign(&self, message: &Foreign) -> Result<()> {
        let mut table = FieldTable::default();
        for (name, value) in &message.headers {
            table.insert(name.as_str().into(), AMQPValue::LongString(value.clone().into()));
        }
        self.publish(&message.body, BasicProperties::default().with_delivery_mode(PERSISTENT).with_headers(table)).await
    }

    async fn received(&self) -> Result<Vec<Received>> {
        let Reader { consumer, received } = &mut *self.reader.lock().await;
        let consumer = match consumer {
            Some(consumer) => consumer,
            None => {
                let options = BasicConsumeOptions { no_ack: true, ..Default::default() };
                let name = self.name.as_str().into();
                consumer.insert(self.channel.basic_consume(name, "".into(), options, FieldTable::default()).await?)
            }
        };

        // Every message that was confirmed before this call is ahead of the marker.
        let marker = Uuid::now_v7().to_string();
        self.publish(b"", BasicProperties::default().with_correlation_id(marker.as_str().into())).await?;

        loop {
            let delivery = consumer.next().await.context("the server cancelled the consumer")??;
            match delivery.properties.correlation_id() {
                Some(id) if id.as_str() == marker => return Ok(received.clone()),
                Some(_) => {} // the marker of a cancelled call
                None => received.push(decode_delivery(&delivery)?),
            }
        }
    }

    async fn send_bare(&self, count: usize, body: &[u8]) -> Result<()> {
        let publish = |n| {
            let mut headers = FieldTable::default();
            let texts = bare_headers(n);
            for (name, value) in &texts {
                headers.insert((*name).into(), AMQPValue::LongString(value.as_str().into()));
            }

            let (_, event_id) = &texts[0];
            let properties = BasicProperties::default()
                .with_delivery_mode(PERSISTENT)
                .with_message_id(event_id.as_str().into())
                .with_type("order.changed".into())
                .with_content_type("application/json".into())
                .with_headers(headers);
            self.publish(body, properties)
        };
        // Up to 1,000 messages wait for their confirmation at a time.
        in_flight(1000, 0..count, publish).await
    }
}
