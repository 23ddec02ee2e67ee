//! `cargo x bench registry`: drains one backlog into Kafka as JSON and in each format of the schema registry.

use super::drain::{drain_into, warm};
use super::{Scale, line, median, round};
use crate::load;
use crate::relay::Relay;
use crate::shell;
use crate::world::{PARTITIONS, Setup, World};
use anyhow::Result;
use postbox_testkit::brokers::apicurio;

/// The schemas of the load generator's payload, by their files' extensions.
const SCHEMAS: [(&str, &str); 3] = [
    (
        "avsc",
        r#"{"type": "record", "name": "Changed", "fields": [{"name": "seq", "type": "long"}, {"name": "fill", "type": "string"}]}"#,
    ),
    ("proto", r#"syntax = "proto3"; message Changed { int64 seq = 1; string fill = 2; }"#),
    ("json", r#"{"type": "object", "properties": {"seq": {"type": "integer"}, "fill": {"type": "string"}}}"#),
];

pub(super) async fn run(scale: Scale) -> Result<()> {
    let events = scale.events(500_000);
    let folder = tempfile::tempdir()?;
    let world = World::start(Setup { bench: true, ..Setup::default() })?;
    load::fill(&world, 0, events, scale.size).await?;
    // A new broker spends CPU on JIT compilation, so it first gets events on another topic.
    warm(&world, events)?;

    // Each drain is a new stream: a named delivery with its own progress and topic, which reads the backlog again.
    let drain = |name: String, schema: Option<(&str, &str)>| {
        world.kafka[0].create_topic(&name, PARTITIONS as u32, &[])?;

        let mut config = format!(
            "source.url = '{}'\n[stream.{name}]\nsink = 'kafka'\nroutes = [{{ topic = '{name}' }}]\nkafka.brokers = '{}'\n",
            world.url(),
            world.bootstrap()
        );
        let file = folder.path().join("postbox.toml").display().to_string();
        if let Some((extension, text)) = schema {
            let path = folder.path().join(format!("changed.{extension}"));
            std::fs::write(&path, text)?;
            config += &format!(
                "registry = {{ url = '{}', schemas = [{{ event_type = '*', file = {path:?} }}] }}",
                apicurio::url()?
            );
        }
        std::fs::write(&file, config)?;

        if schema.is_some() {
            shell::output(world.postbox(&["schema", "register", "--config", &file]))?;
        }

        let relay = || Relay::spawn(world.postbox(&["relay", "--config", &file]), folder.path().join("relay.log"));
        let already_in_topic = 0;
        drain_into(&world.bootstrap(), &name, already_in_topic, events, || Ok(vec![relay()?]))
    };

    for schema in SCHEMAS {
        let mut ratios = Vec::new();
        let mut rates = Vec::new();
        let mut rss_mb = 0.0_f64;
        for number in 0..scale.rounds(3) {
            // Each round has its own baseline, so that a drift in the machine's speed does not distort the ratio.
            let plain = drain(format!("plain-{}-{number}", schema.0), None)?;
            let encoded = drain(format!("{}-{number}", schema.0), Some(schema))?;
            ratios.push(encoded.events_per_s / plain.events_per_s);
            rates.push(encoded.events_per_s);
            rss_mb = rss_mb.max(encoded.rss_mb);
        }

        let figures = [
            ("scenario", "registry".into()),
            ("format", schema.0.into()),
            ("events", events.into()),
            ("events_per_s", median(rates).round().into()),
            ("ratio_to_plain", round(median(ratios)).into()),
            ("relay_rss_mb", rss_mb.into()),
        ];
        println!("{}", line(&figures.to_vec()));
    }
    Ok(())
}
