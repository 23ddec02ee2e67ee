//! Follows each generated README: lints the code, starts the service against real servers, and runs the examples' crash
//! test on it. Killing the service must neither lose nor duplicate an effect.
//!
//! A language's projects are generated one after another into the same directory, so they share installed packages.

use super::{AWKWARD, Project};
use crate::examples::{Door, Example, Service};
use crate::harness::{DEADLINE, Folder, eventually};
use crate::postgres::execute;
use crate::toolchains;
use postbox_testkit::brokers::aws::{self, AwsTarget};
use postbox_testkit::brokers::rabbitmq::{self, RabbitMq};
use postbox_testkit::services::{Kafka, PgVersion, Postgres, free_port};
use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};

type Environment = Vec<(&'static str, String)>;

#[test]
fn starters_in_go() {
    test_language("go", &["webhook", "kafka", "rabbitmq", "sqs"]);
}

#[test]
fn starters_in_java() {
    test_language("java", &["webhook", "kafka"]);
}

#[test]
fn starters_in_python() {
    test_language("python", &["webhook", "kafka", "rabbitmq", "sqs"]);
}

#[test]
fn starters_in_rust() {
    test_language("rust", &["webhook", "kafka"]);
}

#[test]
fn starters_in_typescript() {
    test_language("typescript", &["webhook", "kafka", "rabbitmq", "sqs"]);
}

fn test_language(language: &str, sinks: &[&str]) {
    let project = Project { home: Folder::new() };
    for sink in sinks {
        // The event that the service publishes, and the table and path that follow from it.
        let (event, table) = match *sink {
            "webhook" => ("transação.concluída".into(), "transacaos".into()),
            "rabbitmq" => ("reference.AddedV2".into(), "references".into()),
            _ => (format!(r#"3 {language}'s "é" \u0022 ${{a}} %s 😀.*/"#), format!("item_3_{language}_s_e_u0022_a_s")),
        };
        let name = format!("init_{language}_{sink}");
        regenerate(&project, &["--language", language, "--broker", sink, "--domain", &name], &event);
        lint(&project, language);
        run(&project, sink, &name, &table);
        let published = execute(&name, "SELECT event_type FROM postbox.outbox ORDER BY id LIMIT 1");
        assert_eq!(published, [[Some(event)]]);
    }
    regenerate(&project, &["--language", language, "--broker", "nats", "--existing", "debezium"], "no.consumer");
    lint(&project, language);
}

/// Replaces the project by a new one, and keeps its installed packages.
fn regenerate(project: &Project, options: &[&str], first_event: &str) {
    let events = format!("{first_event},{AWKWARD}");
    project.home.ok(&[&["init", "next", "--events", &events], options].concat());
    let script = "set -e; for kept in .venv node_modules; do [ ! -e project/$kept ] || mv project/$kept next/; done
                  rm -rf project; mv next project";
    assert_eq!(project.home.shell(script).code, Some(0));
}

/// Speeds up the toolchains. All Rust projects share one target directory.
fn tool_environment() -> Environment {
    let target = std::env::current_exe().unwrap().ancestors().nth(3).unwrap().join("starter");
    vec![("CARGO_TARGET_DIR", target.display().to_string()), ("CARGO_PROFILE_DEV_DEBUG", "0".into())]
}

/// Runs the README's linter and type checker, which also installs the dependencies.
fn lint(project: &Project, language: &str) {
    let mut script = project.listing("Check the code", "sh");
    if language == "rust" {
        let lock = include_str!("../../../../../Cargo.lock"); // pins the versions
        std::fs::write(project.home.file("project/Cargo.lock"), lock).unwrap();
        script += "cargo build"; // also for the project whose service no test starts
    }
    toolchains::run(toolchains::shell(&script).current_dir(project.home.file("project")).envs(tool_environment()));
}

/// Does what the README asks for the sink. Returns the addresses for the relay and the service, and in `TOPIC` the
/// destination for the crash test's own routes.
fn prepare(project: &Project, sink: &str, name: &str) -> Environment {
    match sink {
        "kafka" => {
            let commands = project.listing("Prepare", "sh");
            let topics: Vec<&str> =
                commands.split("--topic ").skip(1).filter_map(|rest| rest.split(' ').next()).collect();
            topics.iter().copied().for_each(create_topic_once);
            let brokers = Kafka::shared().bootstrap();
            vec![
                ("KAFKA", brokers.clone()),
                ("POSTBOX__STREAM__MAIN__KAFKA__BROKERS", brokers),
                ("TOPIC", topics[0].into()),
            ]
        }
        "rabbitmq" => {
            let url = rabbitmq::url(RabbitMq::shared().unwrap().port);
            vec![("AMQP_URL", url.clone()), ("POSTBOX__STREAM__MAIN__RABBITMQ__URL", url)]
        }
        "sqs" => {
            let queue = format!("{name}.fifo");
            assert!(project.listing("Prepare", "sh").contains(&queue));
            let port = tokio::runtime::Runtime::new().unwrap().block_on(async {
                let server = AwsTarget::queue(true).await.unwrap();
                let request = server.sqs.create_queue().queue_name(&queue).attributes("FifoQueue".into(), "true");
                request.attributes("VisibilityTimeout".into(), "2").send().await.unwrap();
                server.port
            });
            let endpoint = format!("http://127.0.0.1:{port}");
            let mut environment = aws::environment();
            environment
                .extend([("AWS_ENDPOINT_URL", endpoint.clone()), ("POSTBOX__STREAM__MAIN__SQS__ENDPOINT", endpoint)]);
            environment.extend([("AWS_REGION", aws::REGION.into()), ("AWS_DEFAULT_REGION", aws::REGION.into())]);
            environment.push(("TOPIC", queue));
            environment
        }
        _ => {
            let port = free_port().unwrap();
            vec![
                ("EVENTS_PORT", port.to_string()),
                ("WEBHOOK_SECRET", project.read("webhook.secret").trim().into()),
                ("POSTBOX__STREAM__MAIN__WEBHOOK__URL", format!("http://127.0.0.1:{port}")),
            ]
        }
    }
}

/// The projects share all topics but their first, to which alone they publish. So another test may have created this one.
fn create_topic_once(topic: &str) {
    let Err(error) = Kafka::shared().create_topic(topic, 1, &[]) else { return };
    let client: BaseConsumer =
        ClientConfig::new().set("bootstrap.servers", Kafka::shared().bootstrap()).create().unwrap();
    let exists = || client.fetch_metadata(None, DEADLINE).unwrap().topics().iter().any(|known| known.name() == topic);
    assert!(eventually(exists), "cannot create {topic}: {error:#}");
}

fn run(project: &Project, sink: &str, name: &str, table: &str) {
    let server = Postgres::shared(PgVersion::V15);
    let mut environment = prepare(project, sink, name);
    let exports: Vec<String> = environment.iter().map(|(name, value)| format!("export {name}='{value}'")).collect();
    project.set_up(&server.url(""), &exports.join("\n"));

    let (url, port) = (server.url(name), free_port().unwrap());
    environment.extend([
        ("DATABASE_URL", url.clone()),
        ("JDBC_URL", url.replace("postgres://postgres@", "jdbc:postgresql://") + "?user=postgres"),
        ("PORT", port.to_string()),
    ]);
    let relay = Folder::with_config(&project.read("postbox.toml"));
    let relay = environment.iter().fold(relay, |relay, (name, value)| relay.env(name, value));
    if sink == "webhook" {
        std::fs::write(relay.file("webhook.secret"), project.read("webhook.secret")).unwrap();
    }
    environment.extend(tool_environment());

    let commands = project.listing("Run the", "sh");
    let example = Example {
        start: commands.split_once("postbox relay &\n").unwrap().1.trim().to_owned().leak(),
        folder: project.home.file("project").display().to_string().leak(),
        path: format!("/{table}").leak(),
        body: ["customer", "total"],
        made: format!("SELECT count(*), sum(total), (SELECT count(*) FROM postbox.audit) FROM \"{table}\"").leak(),
        sum: "SELECT sum(total) FROM spent",
    };
    let service = Service::new((example.folder, example.start), environment, Door { port, url });
    example.is_whole_in((relay, name.into(), service));
}
