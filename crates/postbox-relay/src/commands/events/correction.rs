//! The option `--payload` of `postbox events retry`, which corrects one event for one consumer.

use crate::failure::Failure;
use crate::service::{OperationRequest, Service};
use std::path::Path;

/// A worker reads at most this much at once.
const PAYLOAD_BYTES_MAX: u64 = 16 << 20;

pub(super) const NOTE: &str = "only this consumer gets the new payload; the outbox and other consumers keep the original, so a \
    rebuild or a replay delivers the original";

/// Checks that the request names one event of one consumer, and returns the new payload.
pub(super) async fn prepare(service: &Service, request: &OperationRequest, file: &Path) -> Result<Vec<u8>, Failure> {
    let selection = &request.selection;
    let is_consumer = selection.stream.as_ref().is_some_and(|name| service.settings.receive.contains_key(name));
    let (true, &[event]) = (is_consumer, &selection.events[..]) else {
        return Err(Failure::usage("--payload corrects one event for one consumer; nothing was changed")
            .remedy("give one event id, and --consumer with a name from `postbox consumers`"));
    };

    let is_json = service.show(event).await?.event.content_type.to_lowercase().contains("json");
    read(file, is_json)
        .map_err(|problem| Failure::usage(format!("cannot use the payload {}: {problem}", file.display())))
}

fn read(file: &Path, is_json: bool) -> Result<Vec<u8>, Box<dyn std::error::Error>> {
    use std::io::Read;

    let mut bytes = Vec::new();
    std::fs::File::open(file)?.take(PAYLOAD_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > PAYLOAD_BYTES_MAX {
        return Err("it is larger than 16 MiB".into());
    }
    if !is_json {
        return Ok(bytes);
    }

    let text = postbox_input::text::decode(&bytes)?;
    serde_json::from_str::<serde::de::IgnoredAny>(&text).map_err(|error| format!("it is not JSON: {error}"))?;
    Ok(text.trim().into())
}
