//! `postbox status`: how far each stream is, from its tables; works while no relay runs.

use super::{ask, print, print_json, table};
use crate::cli::OutputArgs;
use crate::config::{Config, DeadName, show_duration};
use crate::database::{self, Database};
use crate::failure::Failure;
use crate::{escape, screen};
use postbox_sources::admin::StreamStatus;
use serde_json::{Value, json};
use std::time::Duration;

pub(crate) async fn run(config: &Config, output: OutputArgs) -> Result<(), Failure> {
    let (told, failed) = ask(database::all(config), async |_, admin| Ok(admin.status().await?)).await;
    if told.is_empty() {
        return failed;
    }
    let (mut shards, mut unserved) = (Vec::new(), Vec::new());
    for (database, mut status) in told {
        let ours = config.stream.keys().filter(|name| database.serves(config, name));
        unserved.extend(ours.filter(|name| status.iter().all(|shard| shard.stream != **name)));
        let divided = |stream: &str| status.iter().filter(|shard| shard.stream == stream).count();
        let refused: Vec<_> = status.iter().map(|s| refusal(config, database, s, divided(&s.stream))).collect();
        status.iter_mut().zip(refused).for_each(|(s, why)| s.last_error = s.last_error.take().or(why));
        shards.extend(status.into_iter().map(|status| (database, status)));
    }
    if output.json {
        print_json(&shards.iter().map(|(database, status)| to_json(*database, status)).collect())?;
        return failed;
    }
    if shards.is_empty() {
        screen::tell("no stream yet: no relay has run on this database; start one with: postbox relay");
        return failed;
    }
    let rows: Vec<_> = shards.iter().map(|(_, status)| row(status)).collect();
    let words = shards.iter().flat_map(|(database, status)| remarks(config, *database, status));
    let unserved =
        unserved.iter().map(|stream| format!("{stream}: no relay has worked for it yet; mend: postbox check\n"));
    print(&(table(&NAMES, &rows) + &words.chain(unserved).collect::<String>()))?;
    failed
}

/// Why no relay of this configuration serves the stream, which has so many shards.
pub(super) fn refusal(config: &Config, database: Database<'_>, status: &StreamStatus, shards: usize) -> Option<String> {
    let stream = &status.stream;
    let configured = config.stream.get(stream).filter(|_| database.serves(config, stream))?.shards?;
    (usize::from(configured) != shards && status.owner.is_none()).then(|| {
        format!("it has {shards} shards, and stream.{stream}.shards is {configured}, so that no relay takes it: set the key to {shards}, or leave it out; or postbox reshard {stream} {configured}")
    })
}

/// What the table has no room for.
fn remarks(config: &Config, database: Database<'_>, status: &StreamStatus) -> Vec<String> {
    let (name, stream) = (name(status), &status.stream);
    let error = status.last_error.as_ref().map(|error| format!("{name}: last error: {}\n", escape::line(error)));
    let waits = status.retention_waits(database.section.retention).map(|waits| {
        let waits = roughly(waits);
        format!("{name}: retention has waited for it for {waits}: it has not passed older events; mend: a relay that serves it, or postbox retire {stream}\n")
    });
    let dead = status.oldest_dead.filter(|age| *age > database.section.retention).map(|age| {
        // A stream that halts has no relay at work that would give it up.
        let halts = config.stream.get(stream).is_some_and(|stream| stream.dead == DeadName::Halt);
        let or = database.section.dead_retention.filter(|_| !halts).map(|time| format!(", at most for {}", roughly(time))).unwrap_or_default();
        let age = roughly(age);
        format!("{name}: an event of {age} ago is dead, and stays until you decide on it{or}: postbox events list --stream {stream} --state dead\n")
    });
    error.into_iter().chain(waits).chain(dead).collect()
}

const NAMES: [&str; 13] = [
    "STREAM",
    "RELAY",
    "LAG",
    "PENDING",
    "RETRY",
    "WAITING",
    "DELAYED",
    "REPLAY",
    "OLDEST HELD",
    "DEAD",
    "OLDEST DEAD",
    "LAST SETTLED",
    "OLDEST BIN",
];

fn name(status: &StreamStatus) -> String {
    match status.shard {
        0 => status.stream.clone(),
        shard => format!("{}/{shard}", status.stream),
    }
}

fn row(status: &StreamStatus) -> Vec<String> {
    let estimate = if status.pending_is_estimate { "about " } else { "" };
    vec![
        name(status),
        status.owner.clone().unwrap_or_else(|| "none".into()),
        age(status.oldest_unpublished),
        format!("{estimate}{}", status.pending),
        status.retry.to_string(),
        status.waiting.to_string(),
        status.delayed.to_string(),
        status.replay.to_string(),
        age(status.oldest_held),
        status.dead.to_string(),
        age(status.oldest_dead),
        age(status.last_settled),
        age(status.oldest_bin),
    ]
}

/// Milliseconds below a second, whole seconds above.
fn age(age: Option<Duration>) -> String {
    let Some(age) = age else { return "-".into() };
    show_duration(if age < Duration::from_secs(1) { age } else { Duration::from_secs(age.as_secs()) })
}

/// Whole days, hours or minutes, where there are several.
fn roughly(age: Duration) -> String {
    let seconds = age.as_secs();
    let unit = [86_400, 3_600, 60].into_iter().find(|unit| seconds >= 2 * unit).unwrap_or(1);
    show_duration(Duration::from_secs(seconds - seconds % unit))
}

fn to_json(database: Database<'_>, status: &StreamStatus) -> Value {
    let seconds = |age: Option<Duration>| age.map(|age| age.as_millis() as f64 / 1_000.0);
    json!({
        "source": database.name,
        "stream": status.stream,
        "shard": status.shard,
        "owner": status.owner,
        "oldest_unpublished_s": seconds(status.oldest_unpublished),
        "oldest_pending_s": seconds(status.oldest_pending),
        "pending": status.pending,
        "pending_is_estimate": status.pending_is_estimate,
        "retry": status.retry,
        "waiting": status.waiting,
        "delayed": status.delayed,
        "dead": status.dead,
        "replay": status.replay,
        "oldest_held_s": seconds(status.oldest_held),
        "oldest_dead_s": seconds(status.oldest_dead),
        "last_settled_s": seconds(status.last_settled),
        "oldest_bin_s": seconds(status.oldest_bin),
        "retention_waits_s": seconds(status.retention_waits(database.section.retention)),
        "last_error": status.last_error,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_wait_is_told_in_few_words() {
        let told = [1, 119, 121, 7_199, 100_000, 259_201].map(|seconds| roughly(Duration::from_secs(seconds)));
        assert_eq!(told, ["1s", "119s", "2m", "119m", "27h", "3d"]);
    }
}
