//! Reads a stream for `postbox receive`, in a consumer group. Entries that the group has delivered but nobody has
//! acknowledged are always read first, so a crashed receiver's entries keep their place.

use super::connection::Server;
use super::{PAYLOAD, validate_key};
use crate::connector::Diagnosis;
use crate::internal::receive::{BATCH_BYTES, Fetched, Incoming, Reader, Receiver, Start, Subscription};
use crate::link::Endpoint;
use async_trait::async_trait;
use postbox_engine::Headers;
use redis::aio::MultiplexedConnection;
use redis::{Cmd, FromRedisValue, Pipeline, RedisError, Value};
use std::collections::{BTreeMap, HashMap};

const WAIT_MS: u64 = 1_000;
/// Redis cannot limit a reply's size, so a read starts small and grows up to this many entries.
const ENTRIES_MAX: usize = 2_000;
/// All receivers use one name within the group.
const MEMBER: &str = "postbox";

/// An entry's id, and its fields and values in turn.
type Entry = (String, Vec<Vec<u8>>);
type Info = HashMap<String, Value>;

struct RedisReader {
    connection: MultiplexedConnection,
    subscription: Subscription,
    count: usize,
    unacknowledged: Vec<String>,
    /// The group's position at the last reported gap.
    reported_gap: Option<String>,
    /// Not yet returned.
    lost_group: Option<Fetched>,
    /// Whether the reader has paused since its last read.
    has_paused: bool,
}

#[async_trait]
impl Receiver for Server {
    fn validate_topic(&self, key: &str) -> Result<(), String> {
        validate_key(key)
    }

    fn has_groups(&self) -> bool {
        true
    }

    async fn open(&self, subscription: &Subscription) -> Result<Box<dyn Reader>, String> {
        let mut reader = self.reader(subscription).await?;
        // Redis refuses to create anything at its memory limit, even a group that exists.
        let exists = reader.run::<String>(redis::cmd("TYPE").arg(&subscription.topic)).await? != "none";
        if !exists || reader.group().await?.is_none() {
            reader.create_group().await?;
        }
        Ok(Box::new(reader))
    }

    async fn diagnose(&self, subscription: &Subscription) -> Result<Vec<Diagnosis>, String> {
        let mut reader = self.reader(subscription).await?;
        let found = match &*reader.run::<String>(redis::cmd("TYPE").arg(&subscription.topic)).await? {
            "none" => {
                "warning: the stream does not exist, and the receiver will create it; hint: check `topics`".into()
            }
            "stream" => match reader.group().await? {
                Some(_) => format!("the stream has the group {}", subscription.group),
                None => format!("the receiver will create the group {}", subscription.group),
            },
            other => return Err(format!("the key holds a {other}; hint: use a key that holds a stream")),
        };
        let info = reader.run::<String>(&redis::cmd("INFO")).await.unwrap_or_default();
        Ok([vec![Diagnosis::passed(found)], super::connector::diagnose_server(&info)].concat())
    }
}

impl Server {
    async fn reader(&self, subscription: &Subscription) -> Result<RedisReader, String> {
        let connection = self.open_connection().await?;
        let subscription = subscription.clone();
        Ok(RedisReader {
            connection,
            subscription,
            count: 16,
            unacknowledged: Vec::new(),
            reported_gap: None,
            lost_group: None,
            has_paused: true,
        })
    }
}

impl RedisReader {
    async fn run<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T, String> {
        command.query_async(&mut self.connection).await.map_err(explain)
    }

    fn on_group(&self, command: &str) -> Cmd {
        redis::cmd(command).arg(&self.subscription.topic).arg(&self.subscription.group).clone()
    }

    async fn group(&mut self) -> Result<Option<Info>, String> {
        let groups: Vec<Info> =
            self.run(redis::cmd("XINFO").arg("GROUPS").arg(self.subscription.topic.clone())).await?;
        Ok(self.own(groups))
    }

    fn own(&self, groups: Vec<Info>) -> Option<Info> {
        groups.into_iter().find(|group| field::<String>(group, "name").as_ref() == Some(&self.subscription.group))
    }

    async fn create_group(&mut self) -> Result<(), String> {
        let Subscription { topic, group, start, .. } = self.subscription.clone();
        let mut pipeline = Pipeline::new();
        pipeline.atomic().cmd("XGROUP").arg(&["CREATE", &topic, &group, if start == Start::Now { "$" } else { "0" }]);
        pipeline.arg("MKSTREAM").ignore().cmd("XINFO").arg(&["STREAM", &topic]);
        let (stream,): (Info,) = pipeline.query_async(&mut self.connection).await.map_err(explain)?;
        if start == Start::Resume {
            let at = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
            let text = format!("Redis had lost the stream or the group {group} at Unix time {at}");
            self.lost_group = Some(Fetched::Gap(text));
        }
        // Without this, Redis counts the group's entries only from its first read.
        let position = match start {
            Start::Now => field::<String>(&stream, "last-generated-id").zip(field(&stream, "entries-added")),
            Start::Oldest | Start::Resume => removed(&stream).map(|count| ("0".into(), count)),
        };
        let Some((id, count)) = position else { return Ok(()) };
        self.run(redis::cmd("XGROUP").arg(&["SETID", &topic, &group, &id, "ENTRIESREAD"]).arg(count)).await
    }

    /// Begins a transaction with the two replies that `trimmed` needs.
    fn with_positions(&self) -> Pipeline {
        let (mut pipeline, topic) = (Pipeline::new(), &self.subscription.topic);
        pipeline.atomic().cmd("XINFO").arg(&["STREAM", topic]).cmd("XINFO").arg(&["GROUPS", topic]);
        pipeline
    }

    /// Notices that trimming has passed the group. Redis 6 does not count entries, and so cannot tell.
    fn trimmed(&mut self, stream: &Info, groups: Vec<Info>) -> Option<Fetched> {
        let group = self.own(groups)?;
        let last: String = field(&group, "last-delivered-id")?;
        let first = field::<Entry>(stream, "first-entry").map(|(id, _)| id).or(field(stream, "last-generated-id"))?;
        let has_passed = removed(stream)? > field(&group, "entries-read")? && parse_id(&first)? > parse_id(&last)?;
        (has_passed && self.reported_gap.as_ref() != Some(&last))
            .then(|| Fetched::Gap(format!("Redis has trimmed entries after {}", self.reported_gap.insert(last))))
    }

    /// A read can erase the evidence of trimming, so both happen in one transaction.
    async fn read_new(&mut self) -> Result<Vec<Fetched>, String> {
        let Subscription { topic, group, batch_max, .. } = self.subscription.clone();
        let count = self.count.min(batch_max);
        let mut pipeline = self.with_positions();
        pipeline.cmd("XREADGROUP").arg(&["GROUP", &group, MEMBER, "COUNT"]).arg(count).arg(&["STREAMS", &topic, ">"]);
        pipeline.add_command(self.on_group("XPENDING"));
        let (stream, groups, streams, (pending, ..)): (Info, Vec<Info>, Value, (usize, Value, Value, Value)) =
            pipeline.query_async(&mut self.connection).await.map_err(explain)?;
        let unexpected = "Redis sent an unexpected reply; hint: use Redis 6.2 or later";
        let entries = entries(streams).ok_or(unexpected)?;
        let gap = self.trimmed(&stream, groups);
        if pending != entries.len() {
            self.has_paused = true; // another process has read earlier entries, so the next call rereads all in order
            return Ok(Vec::from_iter(gap));
        } else if entries.is_empty() && gap.is_none() {
            let last: String = field(&stream, "last-generated-id").ok_or(unexpected)?;
            let mut wait = redis::cmd("XREAD");
            self.run::<()>(wait.arg(&["COUNT", "1", "BLOCK"]).arg(WAIT_MS).arg(&["STREAMS", &topic, &last])).await?;
        }
        let bytes: usize = entries.iter().flat_map(|(_, fields)| fields).map(Vec::len).sum();
        if let Some(fitting) = (BATCH_BYTES * entries.len()).checked_div(bytes) {
            self.count = fitting.clamp(1, batch_max.min(ENTRIES_MAX).min(8 * count));
        }
        self.unacknowledged = entries.iter().map(|(id, _)| id.clone()).collect();
        Ok(gap.into_iter().chain(entries.into_iter().map(|entry| Fetched::Message(incoming(entry)))).collect())
    }

    /// Reads entries that were delivered before, to whichever member.
    async fn reread(&mut self, ids: Vec<String>) -> Result<Vec<Fetched>, String> {
        let mut pipeline = Pipeline::new();
        ids.iter().for_each(|id| _ = pipeline.cmd("XRANGE").arg(&[&self.subscription.topic, id, id]));
        let found: Vec<Vec<Entry>> = pipeline.query_async(&mut self.connection).await.map_err(explain)?;
        let fetched = ids.iter().zip(found).map(|(id, mut entries)| match entries.pop() {
            Some(entry) => Fetched::Message(incoming(entry)),
            None => Fetched::Gap(format!("Redis has deleted the unacknowledged entry {id}")),
        });
        let fetched = fetched.collect();
        self.unacknowledged = ids;
        Ok(fetched)
    }

    async fn pending(&mut self, count: usize) -> Result<Vec<String>, String> {
        let pending: Vec<(String, String, u64, u64)> =
            self.run(self.on_group("XPENDING").arg("-").arg("+").arg(count)).await?;
        Ok(pending.into_iter().map(|(id, ..)| id).collect())
    }
}

#[async_trait]
impl Reader for RedisReader {
    async fn fetch(&mut self) -> Result<Vec<Fetched>, String> {
        if let Some(gap) = self.lost_group.take() {
            return Ok(vec![gap]);
        }
        if self.has_paused {
            let pending = self.pending(self.count.max(128)).await?;
            if !pending.is_empty() {
                return self.reread(pending).await;
            }
            self.has_paused = false;
            // A gap that is stored before the read survives a crash.
            let (stream, groups) = self.with_positions().query_async(&mut self.connection).await.map_err(explain)?;
            if let Some(gap) = self.trimmed(&stream, groups) {
                return Ok(vec![gap]);
            }
        }
        self.read_new().await
    }

    async fn acknowledge(&mut self) -> Result<(), String> {
        let ids = std::mem::take(&mut self.unacknowledged);
        if ids.is_empty() { Ok(()) } else { self.run::<u64>(self.on_group("XACK").arg(ids)).await.map(drop) }
    }

    async fn inspect(&mut self) -> Result<Option<u64>, String> {
        self.has_paused = true; // the queue may be full
        Ok(self.group().await?.and_then(|group| field(&group, "lag")))
    }
}

fn field<T: FromRedisValue>(info: &Info, name: &str) -> Option<T> {
    T::from_redis_value_ref(info.get(name).filter(|value| **value != Value::Nil)?).ok()
}

/// The number of entries that a stream has lost.
fn removed(stream: &Info) -> Option<u64> {
    field::<u64>(stream, "entries-added")?.checked_sub(field(stream, "length")?)
}

fn parse_id(id: &str) -> Option<(u64, u64)> {
    let (millis, number) = id.split_once('-')?;
    millis.parse().ok().zip(number.parse().ok())
}

/// The entries in a reply to `XREADGROUP` for one stream, in either protocol version.
fn entries(reply: Value) -> Option<Vec<Entry>> {
    let entries = match reply {
        Value::Nil => return Some(Vec::new()),
        Value::Map(mut streams) => streams.pop()?.1,
        streams => streams.into_sequence().ok()?.pop()?.into_sequence().ok()?.pop()?,
    };
    Vec::from_redis_value(entries).ok()
}

/// An entry without the field `payload` is from another producer. Its fields then also form the body, as JSON.
fn incoming((id, fields): Entry) -> Incoming {
    let (mut headers, mut body) = (Headers::with_capacity(256), None);
    let mut fields = fields.into_iter();
    while let (Some(name), Some(value)) = (fields.next(), fields.next()) {
        match &*String::from_utf8_lossy(&name) {
            PAYLOAD if body.is_none() => body = Some(value),
            name => headers.push(name, &value),
        }
    }
    let as_json = || {
        let fields = BTreeMap::from_iter(headers.iter().map(|(name, value)| (name, String::from_utf8_lossy(value))));
        serde_json::to_vec(&fields).expect("a map of strings is valid JSON")
    };
    Incoming { body: Some(body.unwrap_or_else(as_json)), headers, position: Some(id), ..Incoming::default() }
}

fn explain(error: RedisError) -> String {
    // A transaction reports the errors of its commands as a list.
    let errors = error.clone().into_server_errors();
    let hint = match errors.as_deref().and_then(<[_]>::first).map(|(_, first)| first.code()).or(error.code()) {
        Some("NOPERM") => {
            "allow MULTI, EXEC, XGROUP, XREAD, XREADGROUP, XPENDING, XRANGE, XACK, XINFO and TYPE on the key"
        }
        Some("WRONGTYPE") => "use a key that holds a stream",
        Some("READONLY" | "MASTERDOWN") => "point `url` to the primary",
        Some("MOVED" | "ASK" | "CLUSTERDOWN") => "Redis Cluster is not supported",
        _ => "check the network and the server's log",
    };
    format!("Redis: {error}; hint: {hint}")
}
