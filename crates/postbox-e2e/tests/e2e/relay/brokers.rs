//! Each broker sink through the binary: configuration, `check`, delivery, a dead event and a replay.

use crate::support::harness::until;
use crate::support::site::{Server, Site};
use postbox_testkit::brokers;
use postbox_testkit::services::Certificates;

fn delivers_and_replays(sink: &str) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let target = runtime.block_on(brokers::target(sink)).unwrap();
    // The running relay notices a replay at its next renewal.
    let mut outbox = Site::outbox(Server::Sqlite).with_short_lease();
    let topic = target.topic();
    let options = target.options();
    outbox.write_config(&format!(
        "[stream.main]\nsink = {sink:?}\nroutes = [{{ topic = {topic:?} }}]\n[stream.main.{sink}]\n{options}"
    ));
    outbox.folder = target.environment().iter().fold(outbox.folder, |folder, (name, value)| folder.env(name, value));

    let folder = &outbox.folder;
    assert!(!folder.ok(&["check"]).stdout.contains("placeholder"));
    let templated = folder.shell(r#"POSTBOX__STREAM__MAIN__ROUTES='[{ topic = "{aggregate_type}" }]' postbox check"#);
    // For the PostgreSQL sink, a topic is only the value of a column, so there is no destination left unchecked.
    assert_eq!(templated.stdout.contains("placeholder is not checked"), sink != "postgres", "{templated:?}");

    // The two spaces, and an integer that a double cannot represent, reveal a sink that rewrites the JSON.
    let payload = r#"{"total":  9007199254740993, "name": "é"}"#;
    // This event becomes dead, because its header is invalid.
    outbox.sql(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, headers)
         VALUES ('a', '1', 'b', '{\"a b\": 1}')",
    );
    // The sinks use the last two names themselves. An event's header with such a name gets the prefix `row_`.
    let headers = ["--header", "tenant_id=7", "--header", "postbox_encoding=base64", "--header", "aggregate_id=other"];
    let id = folder.ok(&[&["publish", "order", "Zoë 42", "order.placed", payload][..], &headers].concat()).stdout;
    let relay = folder.leading_relay();
    outbox.wait_for_status("dead", 1);
    outbox.wait_for_status("pending", 0);

    folder.ok(&["events", "replay", id.trim(), "--yes"]);
    let received = || runtime.block_on(target.received()).unwrap();
    until("the replay arrives", || {
        received().iter().any(|message| message.headers.iter().any(|(name, _)| name == "replay"))
    });
    relay.stop();

    let messages = received();
    assert!(messages.len() >= 2, "{messages:?}");
    for message in messages {
        assert_eq!(uuid::Uuid::from_bytes(message.event_id).to_string(), id.trim());
        assert_eq!((&*message.key, message.body.as_deref()), ("Zoë 42", Some(payload.as_bytes())));
        for (name, value) in [
            ("event_type", "order.placed"),
            ("aggregate_type", "order"),
            ("tenant_id", "7"),
            ("row_aggregate_id", "other"),
        ] {
            assert!(message.headers.contains(&(name.into(), value.into())), "{name}: {message:?}");
        }
    }
}

macro_rules! sinks {
    ($($sink:ident)*) => {$(
        #[test]
        fn $sink() {
            delivers_and_replays(stringify!($sink));
        }
    )*};
}

sinks!(rabbitmq sqs sns eventbridge nats redis postgres);

mod full_tier {
    use super::delivers_and_replays;

    sinks!(amqp pubsub);
}

#[test]
fn the_aws_sdk_verifies_tls_and_names_missing_settings() {
    let moto = brokers::emulators::Emulator::moto_with_tls().unwrap();
    // `without` names an AWS variable to leave unset, and `trusted` is the file of certificate authorities.
    let check = |region: &str, without: &str, trusted: &std::path::Path| {
        let mut outbox = Site::outbox(Server::Sqlite);
        outbox.write_config(&format!(
            "[stream.main]\nsink = \"sqs\"\n[stream.main.sqs]\nendpoint = \"https://127.0.0.1:{}\"\n{region}",
            moto.port
        ));
        let environment = brokers::aws::environment().into_iter().filter(|(name, _)| *name != without);
        outbox.folder = environment.fold(outbox.folder, |folder, (name, value)| folder.env(name, &value));
        outbox.folder.env("SSL_CERT_FILE", trusted).run(&["check"]).stdout
    };

    let ca = Certificates::shared().unwrap().ca;
    let region = "region = \"eu-central-1\"";
    for (output, expected) in [
        (check(region, "", &ca), "sink sqs: connected"),
        // The system's authorities have not signed the emulator's certificate.
        (check(region, "", "/etc/ssl/certs/ca-certificates.crt".as_ref()), "certificate"),
        (check("", "", &ca), "no AWS region"),
        (check(region, "AWS_ACCESS_KEY_ID", &ca), "credentials"),
    ] {
        assert!(output.contains(expected), "{expected}: {output}");
    }
}

#[test]
fn the_aws_sdk_uses_the_proxy_of_the_environment() {
    use std::io::{BufRead, BufReader};

    let proxy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = postbox_testkit::services::free_port().unwrap();
    let outbox = Site::outbox(Server::Sqlite);
    outbox.write_config(&format!(
        "[stream.main]\nsink = 'sqs'\n[stream.main.sqs]\nendpoint = 'https://127.0.0.1:{port}'\nregion = 'eu-central-1'"
    ));
    let folder =
        brokers::aws::environment().iter().fold(outbox.folder, |folder, (name, value)| folder.env(name, value));

    let _check = folder.env("HTTPS_PROXY", &format!("http://{}", proxy.local_addr().unwrap())).start(&["check"]);
    let (connection, _) = proxy.accept().unwrap();
    let request = BufReader::new(connection).lines().next().unwrap().unwrap();
    assert_eq!(request, format!("CONNECT 127.0.0.1:{port} HTTP/1.1"));
}
