//! Generated schemas and values, against fastavro and Google's Protobuf for Python. Each side decodes the other's bytes.
//! `FORMAT_SEEDS=20000` tries more of them.

use super::client::Definition;
use super::codec::Codec;
use super::options::Format;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Deserialize;
use serde_json::json;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

const SEEDS: usize = 300;

/// The magic byte and the schema's id, which the Python programs do not expect.
const PREFIX_BYTES: usize = 5;

#[derive(Deserialize)]
struct Case {
    schema: String,
    payload: String,
    /// The other implementation's bytes, in base64.
    data: String,
}

/// The program prints a case, reads our results, and fails if they are wrong.
fn agrees_with(program: &str, format: Format) {
    let seeds = std::env::var("FORMAT_SEEDS").map_or(SEEDS, |text| text.parse().unwrap());
    let mut python = Command::new(postbox_testkit::brokers::apicurio::confluent_python().unwrap());
    python.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats")).args(["-B", program, &seeds.to_string()]);
    let mut python = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut replies = python.stdin.take().unwrap();

    let mut cases = 0;
    for line in BufReader::new(python.stdout.take().unwrap()).lines() {
        let Case { schema, payload, data } = serde_json::from_str(&line.unwrap()).unwrap();
        let definition = Definition { schema, format: Some(format), references: None };
        // There are no imports, and the defaults choose the record and number Protobuf's nested messages.
        let codec = Codec::compile(&definition, &[], None, None).unwrap();

        // Any id will do, because the prefix is cut off. `as_text` would encode the payload as one string.
        let schema_id = 1;
        let as_text = false;
        let encoded = codec.encode(schema_id, payload.as_bytes(), as_text).map_err(|mismatch| mismatch.to_string());
        let encoded = encoded.map(|message| BASE64_STANDARD.encode(&message[PREFIX_BYTES..]));
        let decoded = codec.decode(&BASE64_STANDARD.decode(data).unwrap()).map(|json| String::from_utf8(json).unwrap());
        writeln!(replies, "{}", json!({ "encoded": encoded, "decoded": decoded })).unwrap();
        cases += 1;
    }

    assert!(python.wait().unwrap().success() && cases >= seeds);
}

#[test]
fn avro_agrees_with_fastavro_full_tier() {
    agrees_with("avro_cases.py", Format::Avro);
}

#[test]
fn protobuf_agrees_with_googles_library_full_tier() {
    agrees_with("protobuf_cases.py", Format::Protobuf);
}
