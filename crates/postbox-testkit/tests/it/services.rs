//! Tests that the test servers start, restart after a crash, and are cleaned up however their parent process exits.

use postbox_testkit::is_running;
use postbox_testkit::services::{self, Kafka, PgOptions, PgVersion, Postgres, free_port};
use socket2::{Domain, Socket, Type};
use std::io::{BufRead, BufReader, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

fn wait_for(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until: {what}");
        postbox_testkit::blocking_poll_pause();
    }
}

fn assert_postgres_restarts(version: PgVersion) {
    let mut server = Postgres::start(version).unwrap();
    let database = server.create_database();
    let name = database.rsplit_once('/').unwrap().1;
    server.execute(name, "CREATE TABLE t AS SELECT 'kept' AS a, NULL AS b").unwrap();

    let major = "SELECT (current_setting('server_version_num')::integer / 10000)::text";
    assert_eq!(server.execute(name, major).unwrap(), [[Some(format!("{version:?}").replace('V', ""))]]);
    // The testkit starts its servers with these two settings.
    let settings = "SELECT current_setting('max_prepared_transactions'), current_setting('wal_level')";
    assert_eq!(server.execute(name, settings).unwrap(), [[Some("20".into()), Some("logical".into())]]);
    let pid = server.pid();
    assert!(is_running(pid));

    server.crash().unwrap();
    assert!(!is_running(pid));
    assert!(server.execute(name, "SELECT 1").is_err());

    server.restart().unwrap();
    assert_ne!(server.pid(), pid);
    assert_eq!(server.execute(name, "SELECT * FROM t").unwrap(), [[Some("kept".into()), None]]);

    let error = server.execute(name, "SELECT * FROM missing").unwrap_err().to_string();
    // The error keeps its SQLSTATE, here that of `undefined_table`.
    assert!(error.contains("42P01"), "{error}");

    let folder = server.folder().to_path_buf();
    server.stop().unwrap();
    assert!(!folder.exists());
}

#[test]
fn postgres_14_restarts_after_a_crash() {
    assert_postgres_restarts(PgVersion::V14);
}

#[test]
fn installed_postgres_restarts_after_a_crash() {
    assert_postgres_restarts(PgVersion::installed());
}

#[test]
fn postgres_18_restarts_after_a_crash() {
    assert_postgres_restarts(PgVersion::V18);
}

#[test]
fn all_servers_can_be_installed() {
    services::ensure_all().unwrap();
}

#[test]
fn postgres_takes_settings_and_encodings() {
    let extra = vec![("TimeZone".into(), "Asia/Kathmandu".into())];
    let server = Postgres::start_with(PgVersion::installed(), &PgOptions { fsync: true, extra }).unwrap();
    let url = server.create_database_with("TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'");

    let sql = "SELECT current_setting('server_encoding'), current_setting('fsync'), current_setting('TimeZone')";
    let row = server.execute(url.rsplit_once('/').unwrap().1, sql).unwrap().remove(0);
    assert_eq!(row.into_iter().flatten().collect::<Vec<_>>(), ["LATIN1", "on", "Asia/Kathmandu"]);
}

#[test]
fn kafka_topics_survive_a_crash_full_tier() {
    let mut kafka = Kafka::start().unwrap();
    kafka.create_topic("orders", 3, &[("max.message.bytes", "2000")]).unwrap();

    let pid = kafka.pid();
    kafka.crash().unwrap();
    assert!(!is_running(pid));
    assert!(TcpStream::connect(kafka.bootstrap()).is_err());

    kafka.restart().unwrap();
    let again = kafka.create_topic("orders", 3, &[]).unwrap_err().to_string();
    // Kafka's error 36 is `TOPIC_ALREADY_EXISTS`.
    assert!(again.contains("error 36"), "the topic must survive the crash: {again}");

    let folder = kafka.folder().to_path_buf();
    kafka.stop().unwrap();
    assert!(!folder.exists());
}

#[test]
fn kafka_advertises_its_proxy() {
    // Both are the same shared broker, each behind a proxy of its own.
    let kafka = Kafka::behind_proxy().unwrap();
    let other = Kafka::behind_proxy().unwrap();
    let proxy = kafka.proxy().unwrap();
    assert_eq!(kafka.port(), proxy.port());
    assert_eq!(kafka.advertised().unwrap(), [kafka.bootstrap()]);
    assert!(TcpStream::connect(kafka.bootstrap()).is_ok());

    proxy.set(services::Mode::Refuse);
    assert!(TcpStream::connect(kafka.bootstrap()).is_err());
    assert_eq!(other.pid(), kafka.pid());
    assert_eq!(other.advertised().unwrap(), [other.bootstrap()]);
    assert!(TcpStream::connect(other.bootstrap()).is_ok(), "a fault affects only its own proxy");
}

#[test]
fn kafka_with_sasl_uses_a_private_ca() {
    let kafka = Kafka::shared_with_sasl();
    let verify = |ca: Option<PathBuf>| {
        let mut command = Command::new("openssl");
        command.args(["s_client", "-connect", &kafka.bootstrap(), "-verify_return_error", "-verify_ip", "127.0.0.1"]);
        if let Some(ca) = ca {
            command.arg("-CAfile").arg(ca);
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status().unwrap().success()
    };

    assert!(verify(Some(kafka.certificate("ca.pem"))));
    assert!(!verify(None), "without its CA the broker is not trusted");
}

#[test]
fn servers_are_removed_when_their_parent_is_killed() {
    let mut owner = Command::new(env!("CARGO_BIN_EXE_postbox-services"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    let lines: Vec<String> = BufReader::new(owner.stdout.take().unwrap()).lines().take(2).map(Result::unwrap).collect();
    let servers = lines.iter().map(|line| {
        // Each line is "NAME ADDRESS pid PID folder FOLDER".
        let words: Vec<&str> = line.split(' ').collect();
        (words[3].parse::<u32>().unwrap(), PathBuf::from(words[5]))
    });
    let servers: Vec<_> = servers.collect();
    assert_eq!(servers.len(), 2, "{lines:?}");
    for (pid, folder) in &servers {
        assert!(is_running(*pid) && folder.exists());
    }

    owner.kill().unwrap(); // SIGKILL
    owner.wait().unwrap();
    wait_for("servers and folders are gone", || {
        servers.iter().all(|(pid, folder)| !is_running(*pid) && !folder.exists())
    });
}

#[test]
fn the_processes_of_a_run_share_a_server() {
    const REPORT: &str = "TEST_REPORT_PORT";
    // The test runs itself in two child processes, which take this branch.
    if let Some(file) = std::env::var_os(REPORT) {
        return std::fs::write(file, services::MariaDb::shared().port().to_string()).unwrap();
    }

    let folder = tempfile::tempdir().unwrap();
    let ports = ["first", "second"].map(|name| {
        let mut this_test = Command::new(std::env::current_exe().unwrap());
        this_test.arg("the_processes_of_a_run_share_a_server").env(REPORT, folder.path().join(name));
        assert!(postbox_testkit::host::run(this_test.stdout(Stdio::null())).unwrap().success());
        std::fs::read_to_string(folder.path().join(name)).unwrap().parse::<u16>().unwrap()
    });

    assert_eq!(ports[0], ports[1]);
    assert!(TcpStream::connect((Ipv4Addr::LOCALHOST, ports[0])).is_ok(), "the server outlives its first user");
}

#[test]
fn a_port_stays_reserved_while_its_server_is_down() {
    // `free_port` keeps a socket bound to the port. `TcpListener` can still bind it, because both set `SO_REUSEADDR`.
    // The plain socket below does not set that option.
    let address = (Ipv4Addr::LOCALHOST, free_port().unwrap());
    for _ in 0..2 {
        drop(TcpListener::bind(address).unwrap()); // a server binds the port and exits
        // Automatic port allocation skips any port for which this bind fails.
        let other = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        let taken = other.bind(&SocketAddr::from(address).into()).unwrap_err();
        assert_eq!(taken.kind(), ErrorKind::AddrInUse);
    }
}
