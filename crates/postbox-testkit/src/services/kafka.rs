//! Runs Kafka (KRaft) for tests on free ports of 127.0.0.1, as a single broker or a cluster of three.
//!
//! Automatic topic creation is disabled, so each test creates its topics and can test a missing topic.

use super::shared::{Address, Shared, keep_running};
use super::supervisor::{EXIT_ON_SIGTERM, ServerSpec, Supervisor};
use super::wire::KafkaWire;
use super::{TcpProxy, cache, free_ports};
use anyhow::{Context, Result, ensure};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

const POM: &str = include_str!("../../resources/kafka.pom.xml");
const NODE: &str = include_str!("../../resources/node.sh");
const SASL: &str = include_str!("../../resources/sasl.sh");

/// How many tests can have a proxy in front of the shared broker at once. Each has a listener of its own, which
/// advertises the port of its proxy.
const PROXIES: usize = 8;

/// The shared broker without authentication. Its address lists the port of the ordinary listener, followed by
/// [`PROXIES`] pairs of a listener's port and its proxy's port.
pub(crate) static PLAINTEXT: Shared = Shared::new("Kafka", || {
    // The two ports in the middle are used only with SASL.
    let own @ [port, _, _, controller] = free_ports()?;
    let proxied: [u16; 2 * PROXIES] = free_ports()?;

    let mut listeners = format!("PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}");
    let mut advertised = format!("PLAINTEXT://127.0.0.1:{port}");
    let mut protocols = String::from("PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT");
    for (n, [listener, proxy]) in proxied.as_chunks().0.iter().enumerate() {
        listeners += &format!(",PROXIED{n}://127.0.0.1:{listener}");
        advertised += &format!(",PROXIED{n}://127.0.0.1:{proxy}");
        protocols += &format!(",PROXIED{n}:PLAINTEXT");
    }

    let extra = vec![
        ("listeners".into(), listeners),
        ("advertised.listeners".into(), advertised),
        ("listener.security.protocol.map".into(), protocols),
        ("num.network.threads".into(), "1".into()), // for each listener
    ];
    let kafka = Kafka::start_on(&KafkaOptions { extra, ..KafkaOptions::default() }, own)?;
    Ok(kafka.share(&proxied))
});

pub(crate) static WITH_SASL: Shared = Shared::new("Kafka with SASL", || {
    Ok(Kafka::start_with(&KafkaOptions { sasl: true, ..KafkaOptions::default() })?.share(&[]))
});

/// Options for starting a broker.
#[derive(Clone, Debug, Default)]
pub struct KafkaOptions {
    /// Enables ACLs and SASL_SSL, SASL_PLAINTEXT and SSL listeners with a private CA. See `resources/sasl.sh` for the
    /// users and certificates.
    pub sasl: bool,
    /// Uses the full JIT and a 1 GB heap, for benchmarks. The default favours fast startup and low memory use.
    pub bench_jit: bool,
    /// Broker properties that override the defaults.
    pub extra: Vec<(String, String)>,
}

/// A running broker. Dropping it kills it and removes its folder.
pub struct Kafka {
    server: Supervisor,
    port: u16,
    /// The SASL_PLAINTEXT and SSL ports, if SASL is enabled.
    auth_ports: Option<[u16; 2]>,
    /// The proxy, and the lock that reserves its listener.
    proxy: Option<(TcpProxy, File)>,
    /// The number of brokers in the cluster, including this one.
    brokers: u16,
}

impl Kafka {
    /// Starts a dedicated broker without TLS or SASL.
    ///
    /// # Errors
    /// Fails with an installation hint if a program is missing, or with the broker's log if it does not start.
    pub fn start() -> Result<Kafka> {
        Kafka::start_with(&KafkaOptions::default())
    }

    /// See [`Kafka::start`].
    pub fn start_with(options: &KafkaOptions) -> Result<Kafka> {
        Kafka::start_on(options, free_ports()?)
    }

    /// Starts a single broker on three client ports and a controller port.
    pub(super) fn start_on(options: &KafkaOptions, ports: [u16; 4]) -> Result<Kafka> {
        let controller = ports[3];
        let mut kafka = Kafka::prepare(options, 1, ports, &format!("1@127.0.0.1:{controller}"), 1)?;
        kafka.launch()?;
        Ok(kafka)
    }

    /// Starts three brokers, each leading a third of the partitions. Topics have three replicas, and a write needs two
    /// in sync.
    ///
    /// # Errors
    /// As [`Kafka::start`].
    pub fn cluster() -> Result<[Kafka; 3]> {
        // Each node has four ports, the last of which is its controller's.
        let ports: [u16; 12] = free_ports()?;
        let voters = [1, 2, 3].map(|node| format!("{node}@127.0.0.1:{}", ports[node * 4 - 1])).join(",");
        let node = |node: usize| {
            let ports = ports[node * 4..][..4].try_into().expect("each node has four ports");
            Kafka::prepare(&KafkaOptions::default(), node + 1, ports, &voters, 3)
        };
        let mut nodes = [node(0)?, node(1)?, node(2)?];

        let [first, second, last] = &mut nodes;
        first.server.start(|| true)?; // a single node has no quorum, so do not wait for it
        second.server.start(|| true)?;

        // A broker appears in the metadata before it accepts connections, so probe all three.
        let all = [first.admin_endpoint(), second.admin_endpoint(), last.admin_endpoint()];
        last.server.start(|| all.iter().all(|&(port, login)| is_ready(port, login, 3)))?;
        Ok(nodes)
    }

    /// Writes the files of node `id` in a cluster of `brokers`, without starting it. `voters` is `controller.quorum.voters`,
    /// from which the scripts also take the node's controller port.
    fn prepare(options: &KafkaOptions, id: usize, ports: [u16; 4], voters: &str, brokers: u16) -> Result<Kafka> {
        let jars = jars()?;
        let folder = cache::server_folder()?;
        let [port, sasl_plaintext, ssl, _] = ports;
        let script = script(&folder, if options.sasl { "sasl.sh" } else { "node.sh" });
        let spec = ServerSpec {
            name: "Kafka".into(),
            command: vec!["sh".into(), script, id.to_string()],
            env: environment(&folder, &jars, ports, voters, options),
            folder,
        };
        let server = Supervisor::new(spec)?;

        fs::write(server.folder().join("node.sh"), NODE)?;
        fs::write(server.folder().join("sasl.sh"), SASL)?;
        fs::write(server.folder().join("extra"), properties(options))?;

        let auth_ports = options.sasl.then_some([sasl_plaintext, ssl]);
        Ok(Kafka { server, port, auth_ports, proxy: None, brokers })
    }

    fn launch(&mut self) -> Result<()> {
        let (port, login) = self.admin_endpoint();
        let brokers = usize::from(self.brokers);
        self.server.start(|| is_ready(port, login, brokers))
    }

    /// Returns the broker that all tests of the run share. Each test should create its own topic.
    ///
    /// # Panics
    /// If the broker does not start.
    pub fn shared() -> &'static Kafka {
        static ATTACHED: OnceLock<Kafka> = OnceLock::new();
        ATTACHED.get_or_init(|| Kafka::attach(&PLAINTEXT.address().expect("no shared broker"), false))
    }

    /// Like [`Kafka::shared`], for a second broker with [`KafkaOptions::sasl`].
    ///
    /// # Panics
    /// If the broker does not start.
    pub fn shared_with_sasl() -> &'static Kafka {
        static ATTACHED: OnceLock<Kafka> = OnceLock::new();
        ATTACHED.get_or_init(|| Kafka::attach(&WITH_SASL.address().expect("no shared broker"), true))
    }

    /// Returns the broker of [`Kafka::shared`] behind a [`TcpProxy`] that no other test uses. Clients stay behind the
    /// proxy after they have read the metadata.
    ///
    /// # Errors
    /// As [`Kafka::start`].
    pub fn behind_proxy() -> Result<Kafka> {
        let address = PLAINTEXT.address()?;
        loop {
            for &[port, proxy] in address.ports[1..].as_chunks().0 {
                // A file lock also excludes the tests of other processes, which share this broker.
                let lock = File::create(address.folder.join(format!("{port}.lock")))?;
                match lock.try_lock() {
                    Ok(()) => {
                        let proxy = Some((TcpProxy::start_on(proxy, port)?, lock));
                        return Ok(Kafka { port, proxy, ..Kafka::attach(&address, false) });
                    }
                    Err(fs::TryLockError::WouldBlock) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            std::thread::sleep(Duration::from_millis(100)); // each holder is a test, which has a deadline
        }
    }

    /// Keeps the broker running. The ports of the address are its own, and then `more`.
    pub(super) fn share(self, more: &[u16]) -> Address {
        let sasl = self.auth_ports.as_ref().map_or(&[][..], |ports| ports);
        let address = self.server.address(&[&[self.port], sasl, more].concat());
        keep_running(self);
        address
    }

    /// A handle to a broker that is already running, from the address that `share` returned.
    pub(super) fn attach(address: &Address, has_sasl: bool) -> Kafka {
        let auth_ports = has_sasl.then(|| [address.ports[1], address.ports[2]]);
        Kafka { server: Supervisor::attach(address), port: address.ports[0], auth_ports, proxy: None, brokers: 1 }
    }

    /// The bootstrap address for clients: PLAINTEXT, or SASL_SSL if SASL is enabled.
    pub fn bootstrap(&self) -> String {
        format!("127.0.0.1:{}", self.port())
    }

    /// The port of `bootstrap`.
    pub fn port(&self) -> u16 {
        self.proxy().map_or(self.port, TcpProxy::port)
    }

    /// The proxy in front of the broker, if it comes from [`Kafka::behind_proxy`].
    pub fn proxy(&self) -> Option<&TcpProxy> {
        self.proxy.as_ref().map(|(proxy, _)| proxy)
    }

    /// The SASL_PLAINTEXT address, if SASL is enabled.
    pub fn sasl_plaintext_bootstrap(&self) -> Option<String> {
        self.auth_ports.map(|[port, _]| format!("127.0.0.1:{port}"))
    }

    /// The SSL address, if SASL is enabled.
    pub fn ssl_bootstrap(&self) -> Option<String> {
        self.auth_ports.map(|[_, port]| format!("127.0.0.1:{port}"))
    }

    /// The path of a file generated by `resources/sasl.sh`. `ca.pem` is the CA of both the broker certificate (for
    /// localhost and 127.0.0.1) and the client certificate (`relay.pem`, `relay.key`).
    pub fn certificate(&self, name: &str) -> PathBuf {
        self.server.folder().join("node").join(name)
    }

    /// The broker's process id.
    pub fn pid(&self) -> u32 {
        self.server.pid()
    }

    /// The directory with the broker's data and log. It is removed when the broker is dropped.
    pub fn folder(&self) -> &Path {
        self.server.folder()
    }

    /// Returns the advertised broker addresses as "host:port".
    ///
    /// # Errors
    /// The broker does not answer.
    pub fn advertised(&self) -> Result<Vec<String>> {
        let (port, login) = self.admin_endpoint();
        KafkaWire::connect(port, login)?.brokers()
    }

    /// Creates a topic, with settings such as `("max.message.bytes", "2000")`.
    ///
    /// # Errors
    /// Returns the Kafka error code: 36 if the topic exists, 17 if the name is invalid.
    pub fn create_topic(&self, name: &str, partitions: u32, settings: &[(&str, &str)]) -> Result<()> {
        let (port, login) = self.admin_endpoint();
        let mut wire = KafkaWire::connect(port, login)?;
        wire.create_topic(name, partitions, self.brokers, settings)?;
        if self.brokers > 1 {
            return Ok(()); // other brokers lead some of the partitions
        }

        // The controller confirms a topic before the broker serves it.
        let deadline = Instant::now() + Duration::from_secs(120);
        for partition in 0..partitions {
            while !wire.leads(name, partition)? {
                ensure!(Instant::now() < deadline, "the broker does not serve partition {partition} of {name}");
                std::thread::sleep(Duration::from_millis(10));
            }
        }
        Ok(())
    }

    /// Grants `user` the Describe permission on a topic, or Write if `write` is set. Requires a broker with SASL.
    ///
    /// # Errors
    /// Returns the Kafka error code.
    pub fn allow(&self, user: &str, topic: &str, write: bool) -> Result<()> {
        let (port, login) = self.admin_endpoint();
        KafkaWire::connect(port, login)?.allow(user, topic, write)
    }

    /// Shuts the broker down cleanly and removes its directory.
    ///
    /// # Errors
    /// Fails if the broker does not exit cleanly.
    pub fn stop(mut self) -> Result<()> {
        let code = self.server.end("TERM")?;
        ensure!(code == EXIT_ON_SIGTERM, "Kafka exited with code {code}:\n{}", self.server.log_tail());
        self.server.finish()
    }

    /// Sends SIGKILL to the broker. Use `restart` to start it again.
    pub fn crash(&mut self) -> Result<()> {
        self.server.kill()
    }

    /// Restarts the broker with the same port and data. A running broker is first shut down cleanly.
    pub fn restart(&mut self) -> Result<()> {
        if self.server.running() {
            self.server.end("TERM").context("cannot stop Kafka")?;
        }
        self.launch()
    }

    /// A port without TLS for admin requests, and the superuser of `resources/sasl.sh` if that port requires a login.
    fn admin_endpoint(&self) -> (u16, Option<(&'static str, &'static str)>) {
        match self.auth_ports {
            Some([port, _]) => (port, Some(("admin", "admin-secret-plain"))),
            None => (self.port, None),
        }
    }
}

/// Whether the broker at `port` accepts connections and lists exactly `brokers` brokers.
fn is_ready(port: u16, login: Option<(&str, &str)>, brokers: usize) -> bool {
    KafkaWire::connect(port, login).and_then(|mut wire| wire.brokers()).is_ok_and(|all| all.len() == brokers)
}

/// Returns the directory of Kafka's jars, downloading them if necessary.
pub(super) fn jars() -> Result<PathBuf> {
    cache::once("kafka-4.4.0", |folder| cache::maven(POM, "copy-dependencies", folder))
}

fn script(folder: &Path, name: &str) -> String {
    folder.join(name).display().to_string()
}

fn environment(
    folder: &Path,
    jars: &Path,
    ports: [u16; 4],
    voters: &str,
    options: &KafkaOptions,
) -> Vec<(&'static str, String)> {
    let [port, sasl_plaintext, ssl, _] = ports;
    let mut env = vec![
        ("LIB", jars.display().to_string()),
        ("DIR", folder.join("node").display().to_string()),
        ("PORT", port.to_string()),
        ("PORT2", sasl_plaintext.to_string()),
        ("PORT3", ssl.to_string()),
        ("VOTERS", voters.into()),
        ("EXTRA", folder.join("extra").display().to_string()),
    ];
    if options.bench_jit {
        env.push(("JVM", "-Xms1g -Xmx1g".into()));
    }
    env
}

fn properties(options: &KafkaOptions) -> String {
    let mut lines = String::from("auto.create.topics.enable=false\n");
    for (name, value) in &options.extra {
        lines.push_str(&format!("{name}={value}\n"));
    }
    lines
}
