//! Reads the headers on a subject for `postbox reconcile`, with a temporary consumer of its own.
//!
//! That command looks for published events that the broker lacks. The `Search` has the expected events, and the returned
//! `Expiry` says which of them retention may have removed. The default expiry excuses none.

use super::connection::Connection;
use super::streams;
use crate::search::{Expiry, Search};
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, pull};
use futures_util::TryStreamExt;
use serde_json::{Value, json};
use std::time::Duration;

const BATCH_MAX: usize = 5_000;
/// Reading fails after this time without a message. The server removes an abandoned consumer after twice as long.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

type Failure = Box<dyn std::error::Error + Send + Sync>;

pub(super) async fn search(connection: &Connection, subject: &str, search: &mut Search) -> Result<Expiry, String> {
    let Some(name) = streams::name_for(connection, subject).await.map_err(|error| error.message)? else {
        // Without a stream, every event is missing. But if the stream may be in another JetStream domain, that is not
        // proven.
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
    // The stream's state is read again, to include what retention has removed during the search.
    Ok(expiry(&name, &info().await?, first_read_at, search))
}

/// Marks the subject's events as found. Returns the time of the first message read, in microseconds since 1970.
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
        inactive_threshold: 2 * READ_TIMEOUT,
        ..pull::Config::default()
    };

    let context = connection.jetstream();
    let consumer = context.create_consumer_on_stream(config, stream).await?;
    let count = consumer.cached_info().num_pending;

    let mut first_at = None;
    let mut messages = consumer.stream().max_messages_per_batch(BATCH_MAX).messages().await?;
    for number in 1..=count {
        let message = tokio::time::timeout(READ_TIMEOUT, messages.try_next()).await??.ok_or("the consumer ended")?;
        let info = message.info()?;
        // Without acknowledgements, nothing is redelivered, so a dropped message would be reported as a lost event.
        if info.consumer_sequence != number {
            return Err("the server dropped a message on its way here".into());
        }

        first_at.get_or_insert((info.published.unix_timestamp_nanos() / 1_000) as i64);
        let header = |name: &str| message.headers.as_ref()?.get(name);
        // A dead letter, the copy of a failed event, does not count as a delivery.
        if let (Some(id), None) = (header("event_id"), header("dead-reason")) {
            search.mark_found_in_order(id.as_str().as_bytes(), header("replay").is_some());
        }
        // If messages were removed meanwhile, the subject ends before `count`.
        if search.is_complete() || info.pending == 0 {
            break;
        }
    }

    // If this fails, the consumer expires.
    let _ = context.delete_consumer_from_stream(&consumer.cached_info().name, stream).await;
    Ok(first_at)
}

/// Which messages the stream's limits may have removed. Without such a limit, an absent message was lost or deleted.
fn expiry(name: &str, info: &Value, first_read_at: Option<i64>, search: &Search) -> Expiry {
    let config = &info["config"];
    let is_set = |key: &str| config[key].as_i64() > Some(0);
    let has_size_limit = is_set("max_msgs") || is_set("max_bytes");
    let drops_oldest = is_set("max_age") || (config["discard"] == "old" && has_size_limit);

    let state = &info["state"];
    let has_holes = state["num_deleted"].as_u64() > Some(0);
    let has_removed_oldest = state["first_seq"].as_u64() > Some(1);
    let has_removed = has_removed_oldest || has_holes;
    let oldest = state["first_ts"].as_str().and_then(|time| time.parse::<jiff::Timestamp>().ok());
    let oldest = oldest.filter(|_| state["messages"] != 0).map(jiff::Timestamp::as_microsecond);

    let reason = format!("the stream {name:?} has removed its older messages");
    // A limit per subject can leave older messages of other subjects, so the stream's oldest message proves nothing there.
    // If no message is left at all, `i64::MAX` says that any event may have expired.
    if has_removed && is_set("max_msgs_per_subject") {
        Expiry::until(first_read_at.unwrap_or(i64::MAX), reason)
    } else if has_removed_oldest && drops_oldest {
        let expiry = Expiry::until(oldest.unwrap_or(i64::MAX), reason);
        // With holes, an absent event after the first one found was deleted, and has not expired.
        if has_holes { expiry.with_holes(search) } else { expiry }
    } else {
        Expiry::default()
    }
}
