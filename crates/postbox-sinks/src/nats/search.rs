//! Reads the headers on a subject for `postbox reconcile`, with a temporary consumer of its own.

use super::connection::Connection;
use super::streams;
use crate::search::{Expiry, Search};
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, pull};
use futures_util::TryStreamExt;
use serde_json::{Value, json};
use std::time::Duration;

const BATCH: usize = 5_000;
/// Reading fails after this time without a message. The server removes an abandoned consumer after twice as long.
const SILENCE_MAX: Duration = Duration::from_secs(30);

type Failure = Box<dyn std::error::Error + Send + Sync>;

pub(super) async fn search(connection: &Connection, subject: &str, search: &mut Search) -> Result<Expiry, String> {
    let Some(name) = streams::name_for(connection, subject).await.map_err(|error| error.message)? else {
        return match streams::foreign_domain_hint(connection).await {
            Some(hint) => Err(format!("no stream stores the subject {subject:?}; hint: {hint}")),
            None => Ok(Expiry::default()),
        };
    };
    let info = async || streams::info(connection, &name).await.map_err(|error| error.message);
    if info().await?["config"]["retention"] != "limits" {
        // A consumer would also take messages away from the others.
        return Ok(Expiry::any(format!("the stream {name:?} removes a message once it is consumed")));
    }
    let first_read_at = Box::pin(read(connection, &name, subject, search)).await.map_err(|error| {
        format!("cannot read the stream {name:?}: {error}; hint: the user must be allowed to create consumers")
    })?;
    Ok(expiry(&name, &info().await?, first_read_at, search))
}

/// Returns the time of the first message.
async fn read(
    connection: &Connection,
    stream: &str,
    subject: &str,
    search: &mut Search,
) -> Result<Option<i64>, Failure> {
    let start_time = jiff::Timestamp::from_microsecond(search.since())?.to_string();
    let deliver_policy: DeliverPolicy =
        serde_json::from_value(json!({ "deliver_policy": "by_start_time", "opt_start_time": start_time }))?;
    let config = pull::Config {
        filter_subject: subject.into(),
        deliver_policy,
        ack_policy: AckPolicy::None,
        headers_only: true,
        memory_storage: true,
        num_replicas: 1,
        inactive_threshold: 2 * SILENCE_MAX,
        ..pull::Config::default()
    };
    let context = connection.jetstream();
    let consumer = context.create_consumer_on_stream(config, stream).await?;
    let (count, mut first_at) = (consumer.cached_info().num_pending, None);
    let mut messages = consumer.stream().max_messages_per_batch(BATCH).messages().await?;
    for number in 1..=count {
        let message = tokio::time::timeout(SILENCE_MAX, messages.try_next()).await??.ok_or("the consumer ended")?;
        let info = message.info()?;
        if info.consumer_sequence != number {
            return Err("the server dropped a message on its way here".into());
        }
        first_at.get_or_insert((info.published.unix_timestamp_nanos() / 1_000) as i64);
        let header = |name: &str| message.headers.as_ref()?.get(name);
        if let (Some(id), None) = (header("event_id"), header("dead-reason")) {
            search.saw_in_order(id.as_str().as_bytes(), header("replay").is_some());
        }
        if search.is_complete() || info.pending == 0 {
            break;
        }
    }
    _ = context.delete_consumer_from_stream(&consumer.cached_info().name, stream).await; // otherwise it expires
    Ok(first_at)
}

/// Without a limit that removes messages, an absent one was lost or deleted.
fn expiry(name: &str, info: &Value, first_read_at: Option<i64>, search: &Search) -> Expiry {
    let (config, state) = (&info["config"], &info["state"]);
    let is_set = |key: &str| config[key].as_i64() > Some(0);
    let has_holes = state["num_deleted"].as_u64() > Some(0);
    let has_removed = state["first_seq"].as_u64() > Some(1) || has_holes;
    let drops_oldest = is_set("max_age") || config["discard"] == "old" && (is_set("max_msgs") || is_set("max_bytes"));
    let oldest = state["first_ts"].as_str().and_then(|time| time.parse::<jiff::Timestamp>().ok());
    let oldest = oldest.filter(|_| state["messages"] != 0).map(jiff::Timestamp::as_microsecond);
    let reason = format!("the stream {name:?} has removed its older messages");
    match () {
        () if has_removed && is_set("max_msgs_per_subject") => Expiry::until(first_read_at.unwrap_or(i64::MAX), reason),
        () if state["first_seq"].as_u64() > Some(1) && drops_oldest => {
            let expiry = Expiry::until(oldest.unwrap_or(i64::MAX), reason);
            if has_holes { expiry.with_holes(search) } else { expiry }
        }
        () => Expiry::default(),
    }
}
