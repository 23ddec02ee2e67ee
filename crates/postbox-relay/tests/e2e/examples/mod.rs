//! The examples for services in other languages, started as examples/README.md says: killed in the middle of requests that repeat
//! each other, and found whole. Effects are counted against requests.

mod frameworks;

use crate::kafka::{to_topic, topic_name};
use crate::manual::guide::listings;
use crate::support::harness::{Folder, Running, until};
use crate::support::postgres::execute;
use crate::support::toolchains;
use postbox_testkit::services::{Kafka, PgVersion, Postgres, free_port};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::thread;
use std::time::Duration;

/// Orders between two blows, and how many clients ask for each.
const CALM: usize = 18;
const TIMES: usize = 3;

/// A row in `trap` holds who writes to the inbox or the receipts, at that statement or in its COMMIT, which then succeeds without anybody
/// hearing of it. Who is held has an advisory lock.
const TRAPS: &str = "CREATE TABLE trap (name text);
CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
  WHILE EXISTS (SELECT FROM public.trap WHERE name = TG_ARGV[0]) AND pg_try_advisory_xact_lock(4711, length(TG_ARGV[0])) LOOP
    PERFORM pg_sleep(0.02);
  END LOOP;
  RETURN NULL;
END $$;
CREATE TRIGGER at_write AFTER INSERT ON postbox.inbox FOR EACH ROW EXECUTE FUNCTION hold('inbox write');
CREATE TRIGGER at_write AFTER UPDATE ON postbox.request FOR EACH ROW EXECUTE FUNCTION hold('request write');
CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT ON postbox.inbox INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION hold('inbox commit');
CREATE CONSTRAINT TRIGGER at_commit AFTER UPDATE ON postbox.request INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION hold('request commit')";
const CAUGHT: &str = "SELECT pid FROM pg_locks JOIN pg_database d ON d.oid = database
    WHERE locktype = 'advisory' AND classid = 4711 AND datname = current_database()";

/// An event of a type that no example knows, and no JSON.
const STRANGER: &str =
    "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, headers, payload_binary, content_type)
    SELECT aggregate_type, 'stranger', 'note.added', headers, '\\x0800ff', 'text/plain' FROM postbox.outbox LIMIT 1";

pub(crate) struct Example {
    /// The end of its link in examples/README.md, whose row has the command that starts it.
    pub(crate) file: &'static str,
    pub(crate) path: &'static str,
    /// Of a request: who, and how much.
    pub(crate) body: [&'static str; 2],
    /// What was done: how often, how much, and how often the audit trail tells of it; and what the consumer made of it.
    pub(crate) made: &'static str,
    pub(crate) sum: &'static str,
}

/// The tests start what cargo has built for it beside them.
const RUST: &str = "cargo run -p postbox-consumer --example ";

const ORDER: Example = Example {
    file: "",
    path: "/orders",
    body: ["customer", "total"],
    made: "SELECT count(*), sum(total), (SELECT count(*) FROM postbox.audit) FROM orders",
    sum: "SELECT sum(total) FROM spent",
};

#[test]
fn java_full_tier() {
    Example { file: "java/Orders.java", ..ORDER }.is_whole();
}

#[test]
fn sqlalchemy_full_tier() {
    Example { file: "python/orders_sqlalchemy.py", ..ORDER }.is_whole();
}

#[test]
fn rust_full_tier() {
    Example { file: "examples/orders.rs", ..ORDER }.is_whole();
}

#[test]
fn rust_webhook_full_tier() {
    Example { file: "examples/orders_webhook.rs", ..ORDER }.is_whole();
}

#[test]
fn sea_orm_full_tier() {
    Example { file: "examples/orders_sea_orm.rs", ..ORDER }.is_whole();
}

#[test]
fn psql_full_tier() {
    Example { file: "psql/place.sql", path: "", ..ORDER }.is_whole();
}

#[test]
fn each_example_has_less_than_150_lines() {
    let readme = std::fs::read_to_string(examples().join("README.md")).unwrap();
    let rows = readme.lines().filter(|line| line.starts_with("| ["));
    let files: Vec<&str> = rows.map(|row| row.split("](").nth(1).unwrap().split(')').next().unwrap()).collect();
    assert_eq!(files.len(), 8);
    for file in files {
        let lines = std::fs::read_to_string(examples().join(file)).unwrap().lines().count();
        assert!(lines < 150, "{file} has {lines} lines");
    }
}

/// Each run of an agent has three steps, each begun by the event of the one before.
#[test]
fn an_agents_runs_come_to_their_end_and_each_step_counts_once_full_tier() {
    let runs = Example {
        file: "python/agent.py",
        path: "/runs",
        body: ["goal", "budget"],
        made: "SELECT count(*), sum(budget), count(*) FROM runs",
        // An event names its run and its step, and never contains the goal.
        sum: "SELECT sum(cost) FROM actions HAVING count(*) = 3 * (SELECT count(*) FROM runs) AND NOT EXISTS (
                SELECT FROM postbox.outbox WHERE payload::jsonb - 'run_id' - 'step' <> '{}')",
    };
    runs.is_whole();
}

impl Example {
    pub(crate) fn is_whole(&self) {
        self.is_whole_in(self.scene());
    }

    /// Struck in the middle of a request that others repeat, and of an event. Returns the relay, which still runs.
    pub(crate) fn is_whole_in(&self, (relay, database, mut service): (Folder, String, Service)) -> Running {
        let (door, running) = (service.door.clone(), relay.leading_relay());
        let sum = |orders| (0..orders).map(amount).sum::<usize>().to_string();
        let has_spent = |orders| execute(&database, self.sum) == [[Some(sum(orders))]];
        let spent = |orders| until("effects", || has_spent(orders));
        let mut answers = Vec::new();
        let config = std::fs::read_to_string(relay.file("postbox.toml")).unwrap();
        let has_worker = config.contains("[receive.");
        // A worker's transaction writes its lease. Only the receiver writes to the inbox.
        let on_lease = TRAPS.replace("INSERT ON postbox.inbox", "UPDATE OF ended_at ON postbox.queue_lease");
        execute(&database, if has_worker { &on_lease } else { TRAPS });
        for (moment, is_killed) in [("write", false), ("write", true), ("commit", true)] {
            (0..CALM).for_each(|_| answers.push(self.ask_at_once(&door, answers.len())));
            spent(answers.len());
            let set = |table| execute(&database, &format!("INSERT INTO trap VALUES ('{table} {moment}')"));
            let caught = |count| until("it is caught", || execute(&database, CAUGHT).len() == count);
            set("inbox");
            answers.push(self.ask_at_once(&door, answers.len()));
            caught(1);
            set("request");
            answers.push(thread::scope(|scope| {
                let clients = scope.spawn(|| self.ask_at_once(&door, answers.len()));
                caught(2);
                if is_killed {
                    service.kill();
                    execute(&database, "DELETE FROM trap");
                    service.start();
                } else {
                    execute(
                        &database,
                        &format!("SELECT pg_terminate_backend(pid) FROM ({CAUGHT}) c; DELETE FROM trap"),
                    );
                }
                clients.join().unwrap()
            }));
        }
        let orders = answers.len();
        assert_eq!((0..orders).map(|order| self.ask(&door, order)).collect::<Vec<_>>(), answers);
        if !self.path.is_empty() {
            self.refuses(&door);
        }
        assert_eq!(execute(&database, self.made), [[orders.to_string(), sum(orders), orders.to_string()].map(Some)]);
        spent(orders);
        if config.contains("[stream.main.webhook]") {
            service.is_sent_a_captured_request(&database);
            assert!(has_spent(orders), "the forged id had an effect");
            execute(&database, &STRANGER.replace("00ff", "00")); // some libraries check the signatures of UTF-8 alone
        } else {
            execute(&database, STRANGER);
        }
        if self.has_keys() {
            self.tells_of_poison_until_it_is_given_up(&database, &service, has_worker);
        }
        // All of it comes once more, and then one that is new: behind them, since the topic has one partition.
        relay.ok(&["events", "replay", "--state", "published", "--yes"]);
        until("all was sent again", || {
            execute(&database, "SELECT sum(replay + pending + retry + dead) FROM postbox.lag") == [[Some("0".into())]]
        });
        self.ask(&door, orders);
        spent(orders + 1);
        // In an envelope that it may not know: never taken for an event of another type.
        running.stop();
        let topic = service.variable("TOPIC").unwrap_or("{aggregate_type}");
        let routes = format!("[{{ topic = '{topic}', envelope = 'cloudevents-binary' }}]");
        let relay = relay.env("POSTBOX__STREAM__MAIN__ROUTES", &routes);
        let running = relay.leading_relay();
        let before = service.log().len();
        self.ask(&door, orders + 1);
        let has_failed = || !has_worker && service.log()[before..].contains("event_type");
        until("an effect or an error", || has_failed() || has_spent(orders + 2));
        if self.path == "/orders" && self.body[0] == "customer" {
            answers_the_readmes_request(&relay, door.port);
        }
        running
    }

    /// What a request names is the key of a row of the consumer's.
    fn has_keys(&self) -> bool {
        self.path != "/runs"
    }

    /// As the page for people on call says.
    fn tells_of_poison_until_it_is_given_up(&self, database: &str, service: &Service, has_worker: bool) {
        let poison = format!(
            "SELECT postbox.publish(aggregate_type, 'poison', event_type, (payload::jsonb || jsonb_build_object('{}', repeat('x', 300)))::json)
             FROM (SELECT * FROM postbox.outbox ORDER BY id LIMIT 1) o",
            self.body[0]
        );
        let before = service.log().len();
        let id = execute(database, &poison).remove(0).remove(0).unwrap();
        if has_worker {
            let failed =
                format!("SELECT 1 FROM postbox.queue WHERE event_id = '{id}' AND error LIKE '%value too long%'");
            return until("its error is stored", || !execute(database, &failed).is_empty()); // it delays no other aggregate
        }
        until("its error is told", || service.log()[before..].contains("value too long"));
        until("its id is told, by the service or the relay", || {
            service.log().contains(&id)
                || !execute(database, "SELECT 1 FROM postbox.lag WHERE last_error LIKE '%503%'").is_empty()
        });
        execute(database, &format!("SELECT postbox.accept(min(consumer), '{id}') FROM postbox.inbox"));
    }

    fn refuses(&self, door: &Door) {
        let refused = |key, body: &str| post(door.port, self.path, key, body).unwrap().0;
        let [who, much] = self.body;
        let of = |name: &str| format!(r#"{{"{who}": "{name}", "{much}": 7}}"#);
        assert_eq!(refused("0", &of("x")), "422", "the key was used for another request");
        assert!(["400", "422"].contains(&&*refused("", &of("x"))), "no key");
        assert!(["400", "422"].contains(&&*refused("new", "{}")), "no order");
        assert!(["400", "422"].contains(&&*refused("new", &of(r"a\u0000b"))), "no table takes it");
        if self.has_keys() {
            let long = of(&"x".repeat(3_000));
            assert!(["400", "422"].contains(&&*refused("new", &long)), "too long for a key of the consumer's");
        }
    }

    /// The answer that several clients get for the same request.
    fn ask_at_once(&self, door: &Door, order: usize) -> String {
        let [first, others @ ..] = thread::scope(|scope| {
            [(); TIMES].map(|()| scope.spawn(|| self.ask(door, order))).map(|client| client.join().unwrap())
        });
        assert!(others.iter().all(|other| *other == first), "{first}, and {others:?}");
        first
    }

    /// A database, a relay's folder, and the service.
    fn scene(&self) -> (Folder, String, Service) {
        let (port, events_port, topic) = (free_port().unwrap(), free_port().unwrap(), topic_name());
        let brokers = Kafka::shared().bootstrap();
        let readme = std::fs::read_to_string(examples().join("README.md")).unwrap();
        let row =
            readme.lines().find(|row| row.starts_with("| [") && row.contains(&format!("{})", self.file))).unwrap();
        let command = &*row.split("`cd ").nth(1).unwrap().split('`').next().unwrap().to_owned().leak();
        let (folder, start) = command.split_once("; ").unwrap();
        let listing = |table: &str| listings(&readme, "toml").into_iter().find(|text| text.contains(table)).unwrap();
        let (relay, database) = if start.ends_with("webhook") {
            let config =
                listing("[stream.main.webhook]").replace("localhost:8081", &format!("localhost:{events_port}"));
            assert!(config.contains(SECRET));
            let (folder, database) = crate::support::postgres::migrated();
            std::fs::write(folder.file("postbox.toml"), config).unwrap();
            (folder, database)
        } else if ["..", "psql"].contains(&folder) {
            Kafka::shared().create_topic(&topic, 1, &[]).unwrap();
            to_topic(&brokers, &topic, "", "")
        } else {
            Kafka::shared().create_topic(&topic, 1, &[]).unwrap();
            let (relay, database) = crate::support::postgres::fresh();
            let consumer = if self.path == "/runs" { "agent" } else { "billing" };
            let config = listing("[receive.billing]").replace("billing", consumer).replace("localhost:9092", &brokers);
            std::fs::write(relay.file("postbox.toml"), config).unwrap();
            let relay = relay.env("POSTBOX__STREAM__MAIN__ROUTES", &format!("[{{ topic = '{topic}' }}]"));
            let variable = |key: &str| format!("POSTBOX__RECEIVE__{}__{key}", consumer.to_uppercase());
            let relay = relay.env(&variable("TOPICS"), &topic).env(&variable("GROUP"), &topic);
            relay.ok(&["migrate"]);
            (relay, database)
        };
        relay.ok(&["migrate", "inbox", "requests", "audit"]);
        let url = Postgres::shared(PgVersion::installed()).url(&database);
        let jdbc = url.replace("postgres://postgres@", "jdbc:postgresql://") + "?user=postgres";
        let door = Door { port, url: url.clone() };
        let mut environment = vec![
            ("PATH", path()),
            ("DATABASE_URL", url),
            ("JDBC_URL", jdbc),
            ("KAFKA", brokers),
            ("GROUP", topic.clone()),
            ("TOPIC", topic),
            ("PORT", port.to_string()),
            ("EVENTS_PORT", events_port.to_string()),
            ("WEBHOOK_SECRET", SECRET.into()),
        ];
        let packages = ["java", "python"].contains(&folder).then(|| crate::libraries::packages(folder));
        environment.extend(packages.iter().map(|path| ("PACKAGES", path.display().to_string())));
        (relay, database, Service::new((folder, start), environment, door))
    }

    /// Sends a request until it is answered.
    fn ask(&self, door: &Door, order: usize) -> String {
        let [who, much] = self.body;
        let body = format!(r#"{{"{who}": "{}", "{much}": {}}}"#, order % 7, amount(order));
        let (mut answer, mut tries) = (None, 0);
        until("an answer", || {
            tries += 1;
            answer = match self.path {
                "" => place_by_psql(&door.url, order, tries),
                path => post(door.port, path, &order.to_string(), &body).and_then(|(status, answer)| {
                    assert!(["201", "409", "503"].contains(&&*status), "{status}: {answer}");
                    // Killed between head and body, it has not answered.
                    (status == "201" && answer.trim_end().ends_with('}')).then_some(answer)
                }),
            };
            answer.is_some()
        });
        answer.unwrap()
    }
}

/// pip keeps an installed package of the same version, even if its wheel has changed since.
const DROP_OUTDATED_WHEEL: &str = r#"wheel=$(echo "$PACKAGES"/postbox-*-py3-none-any.whl)
cmp -s "$wheel" .venv/installed.whl || { rm -rf .venv && mkdir .venv && cp "$wheel" .venv/installed.whl; }"#;

const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";

fn answers_the_readmes_request(folder: &Folder, port: u16) {
    let readme = std::fs::read_to_string(examples().join("README.md")).unwrap();
    let call = readme.lines().find(|line| line.starts_with("curl ")).unwrap().replace("Key: 1'", "Key: new'");
    let call = call.replace(":8080", &format!(":{port}"));
    let answer = folder.shell(&format!("{call} -sS --fail-with-body"));
    assert!(answer.code == Some(0) && answer.stdout.contains("order"), "{answer:?}");
}

fn amount(order: usize) -> usize {
    order * order + 1
}

fn examples() -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples")
}

/// Where psql is the program itself: Debian's looks for it first, which takes ten times as long.
fn path() -> String {
    format!("{}:{}", PgVersion::installed().programs().unwrap().display(), std::env::var("PATH").unwrap())
}

/// The answer of a client that is killed after a while, which grows with its tries.
fn place_by_psql(url: &str, order: usize, tries: u32) -> Option<String> {
    let mut client = Command::new("timeout");
    client.args(["--signal=KILL", &format!("{:.3}", 0.01 * f64::from(tries)), "psql", url, "-f", "place.sql"]);
    for (name, value) in [("key", order), ("customer", order % 7), ("total", amount(order))] {
        client.args(["-v", &format!("{name}={value}")]);
    }
    let ended = client.env("PATH", path()).current_dir(examples().join("psql")).output().unwrap();
    ended.status.success().then(|| String::from_utf8(ended.stdout).unwrap())
}

/// The projects of `postbox init` need the user, and the examples ignore it.
fn post(port: u16, path: &str, key: &str, body: &str) -> Option<(String, String)> {
    post_with(port, path, &format!("X-User: tester\r\nIdempotency-Key: {key}"), body)
}

/// Status and body; HTTP/1.0, so that the body ends with the connection.
pub(crate) fn post_with(port: u16, path: &str, headers: &str, body: &str) -> Option<(String, String)> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    write!(
        stream,
        "POST {path} HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/json\r\n{headers}\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
    .ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.into(), body.into()))
}

/// Where its clients come.
#[derive(Clone)]
pub(crate) struct Door {
    pub(crate) port: u16,
    pub(crate) url: String,
}

/// An example with all that its command started.
pub(crate) struct Service {
    example: (&'static str, &'static str),
    environment: Vec<(&'static str, String)>,
    door: Door,
    process: Option<Child>,
    log: tempfile::NamedTempFile,
}

impl Service {
    /// Installs the dependencies, and starts the service. `example` is its folder and the README's command, and
    /// `environment` adds to this machine's variables.
    pub(crate) fn new(
        example: (&'static str, &'static str),
        environment: Vec<(&'static str, String)>,
        door: Door,
    ) -> Service {
        let (folder, (install, start)) = (example.0, toolchains::split(example.1));
        // The Python examples share one virtual environment, which pip does not lock.
        let turn = (folder == "python").then(|| postbox_testkit::lock("examples-python"));
        let install = if folder == "python" { format!("{DROP_OUTDATED_WHEEL}\n{install}") } else { install };
        let mut shell = toolchains::shell(&install);
        toolchains::run(shell.current_dir(examples().join(folder)).envs(environment.iter().cloned()));
        drop(turn);
        let log = tempfile::NamedTempFile::new().unwrap();
        let mut service = Service { example: (folder, start), environment, door, process: None, log };
        service.start();
        service
    }

    fn start(&mut self) {
        let (folder, command) = self.example;
        let built = std::env::current_exe().unwrap().ancestors().nth(2).unwrap().join("examples").display().to_string();
        let mut shell = toolchains::shell(&command.replace(RUST, &(built + "/")));
        shell.current_dir(examples().join(folder)).envs(self.environment.iter().cloned());
        let log = || self.log.as_file().try_clone().unwrap();
        self.process = Some(shell.stdout(log()).stderr(log()).process_group(0).spawn().unwrap());
        until("the service listens", || folder == "psql" || self.listens());
    }

    fn variable(&self, name: &str) -> Option<&str> {
        self.environment.iter().find(|(known, _)| *known == name).map(|(_, value)| &**value)
    }

    /// Sends the first event again, with another id in the unsigned headers. The service may refuse it, or drop it as a
    /// duplicate.
    fn is_sent_a_captured_request(&self, database: &str) {
        let first = execute(database, "SELECT event_id, event_type, payload FROM postbox.outbox ORDER BY id LIMIT 1");
        let [Some(id), Some(event_type), Some(payload)] = &first[0][..] else { panic!("{first:?}") };
        let (secret, now) = (self.variable("WEBHOOK_SECRET").unwrap(), jiff::Timestamp::now().as_second());
        let signature = standardwebhooks::Webhook::new(secret).unwrap().sign(id, now, payload.as_bytes()).unwrap();
        let other = uuid::Uuid::now_v7();
        let headers = format!(
            "webhook-id: {id}\r\nwebhook-timestamp: {now}\r\nwebhook-signature: {signature}\r\nevent-type: {event_type}\r\n\
             webhook_id: {other}\r\nevent-id: {other}"
        );
        let port = self.variable("EVENTS_PORT").unwrap().parse().unwrap();
        for _ in 0..10 {
            let (status, body) = post_with(port, "/", &headers, payload).unwrap(); // Go reads headers in any order
            assert!(status == "204" || status.starts_with('4'), "{status}: {body}");
        }
        assert!(execute(database, &format!("SELECT 1 FROM postbox.inbox WHERE event_id = '{other}'")).is_empty());
    }

    /// All that it has printed.
    fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.log.path()).unwrap()).into_owned()
    }

    fn listens(&self) -> bool {
        TcpStream::connect((Ipv4Addr::LOCALHOST, self.door.port)).is_ok()
    }

    fn kill(&mut self) {
        let mut process = self.process.take().unwrap();
        let killed = Command::new("kill").args(["-KILL", "--", &format!("-{}", process.id())]).status();
        assert!(killed.unwrap().success());
        process.wait().unwrap();
        // What the shell had started may end a little later.
        until("nobody listens", || !self.listens());
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("the service of the failed test said:\n{}", self.log());
        }
        if self.process.is_some() {
            self.kill();
        }
    }
}
