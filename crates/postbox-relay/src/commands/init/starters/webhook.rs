//! The starter for `--broker webhook`.

use super::definition::{Consumer, Design, Readme, Secret, SourceFile, Starter, example_file};
use crate::commands::init::choices::Language;
use std::io::Read;

/// Requests per second with 16 concurrent requests of 50 ms each.
const RECEIVER_RATE: u32 = 320;

pub(super) const STARTER: Starter = Starter {
    name: "webhook",
    help: "Signed HTTP requests, without a broker",
    help_example: "postbox init fleet --events delivery.begun --broker webhook --volume 20 --order relaxed \
        --retention 30d",
    configuration: "url = \"http://localhost:8081\"\n\
        allow_private = true    # the receiver is on this machine\n\
        secret_file = \"webhook.secret\"\n",
    secrets: &[Secret { file: "webhook.secret", generate: signing_secret }],
    consumer: Consumer {
        file: consumer_file,
        imported_by: &[Language::Typescript],
        strict_edits: &[],
        dependency_marker: "webhook",
        rust_dependencies: "standardwebhooks = \"1\"\n",
    },
    readme: Readme {
        prerequisites: "The relay sends webhooks to the service at localhost:8081. To use another port, set the \
            environment variable `EVENTS_PORT` for the service and `url` in postbox.toml.",
        exports: "export WEBHOOK_SECRET=$(cat webhook.secret)\n",
        can_check_first: false,
    },
    design: Design {
        destination: "the receiver as a signed HTTP request",
        bottleneck: Some(bottleneck),
        ordering: "The relay sends one request at a time per aggregate, and up to 16 in total. At 50 ms per request, \
            a single aggregate is limited to 20 events per second.",
        consumer_failure: |_, _| "If the receiver's handler fails, the relay reports the error and resends the event.",
        deduplication: None,
        catch_up: "The relay then catches up as fast as the receiver responds.",
    },
};

fn consumer_file(language: Language) -> SourceFile {
    match language {
        Language::Go => example_file!("go", "webhook.go"),
        Language::Java => example_file!("java", "Webhook.java"),
        Language::Python => example_file!("python", "webhook_events.py"),
        Language::Rust => ("src/main.rs", include_str!("../../../../../postbox-consumer/examples/orders_webhook.rs")),
        Language::Typescript => example_file!("typescript", "webhook.ts"),
    }
}

fn bottleneck(volume: u32) -> String {
    let verdict = if volume <= RECEIVER_RATE {
        format!("That is enough for your peak of {volume}.")
    } else {
        format!(
            "That is below your peak of {volume}: speed up the receiver, let it store the event and process it after \
             responding, or use a broker."
        )
    };
    format!(
        "The receiver limits throughput. With 16 concurrent requests of 50 ms each, it handles {RECEIVER_RATE} events \
         per second. {verdict}"
    )
}

/// Generates a random key in the Standard Webhooks format.
fn signing_secret() -> std::io::Result<String> {
    let mut bytes = [0; 32];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(format!("whsec_{}\n", base64::Engine::encode(&base64::prelude::BASE64_STANDARD, bytes)))
}
