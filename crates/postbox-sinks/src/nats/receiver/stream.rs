//! Reads a stream's state and single messages, without a consumer. `postbox receive` and `postbox seek` need both.

use crate::nats::connection::Connection;
use crate::nats::streams;
use crate::receive::Incoming;
use base64::prelude::{BASE64_STANDARD, Engine};
use postbox_engine::{Headers, SendErrorKind};
use serde_json::{Value, json};
use std::time::Duration;

const PERMISSIONS_HINT: &str = "allow the user to publish to $JS.API.STREAM.INFO.* and $JS.API.STREAM.MSG.GET.*";
/// By default, a server disconnects a client for which it has buffered more bytes than this (`max_pending`).
const PENDING_BYTES_MAX: u64 = 64 << 20;
const NO_MESSAGE_FOUND: u32 = 10_037;
pub(super) const UNEXPECTED: &str = "JetStream sent an unexpected reply; hint: use NATS 2.9 or later";

/// The messages of one stream that match a subject.
pub(super) struct Stream {
    pub(super) connection: Connection,
    pub(super) name: String,
    subject: String,
}

/// A snapshot of `STREAM.INFO`. Times are in nanoseconds since 1970.
#[derive(Default)]
pub(super) struct State {
    /// The name and the time of creation.
    pub(super) identity: String,
    /// The first sequence number. In an empty stream, it is that of the next message.
    pub(super) first: u64,
    pub(super) first_time: Option<u64>,
    pub(super) last: u64,
    pub(super) last_time: u64,
    /// Whether messages stay after their acknowledgement.
    pub(super) keeps_acknowledged: bool,
    pub(super) age_max: Option<Duration>,
    /// Whether every message matches the subject.
    pub(super) is_read_whole: bool,
    /// Whether a message can replace earlier ones.
    pub(super) is_compacted: bool,
    /// Whether each message replaces its subject's previous one.
    pub(super) keeps_only_latest: bool,
}

/// A message with its sequence number and time in the stream.
pub(super) struct Stored {
    pub(super) sequence: u64,
    /// Nanoseconds since 1970.
    pub(super) time: u64,
    pub(super) message: Incoming,
}

impl Stored {
    pub(super) fn new(sequence: u64, time: u64, subject: &str, headers: Headers, body: Vec<u8>) -> Stored {
        let position = Some(format!("{sequence}:{time}"));
        let message =
            Incoming { topic: Some(subject.into()), headers, body: Some(body), position, ..Incoming::default() };
        Stored { sequence, time, message }
    }
}

impl Stream {
    pub(super) async fn find(connection: Connection, subject: &str) -> Result<Stream, String> {
        let mut stream = Stream { connection, name: String::new(), subject: subject.into() };
        stream.name = stream.current_name().await?;
        Ok(stream)
    }

    /// The name of the only stream that stores the subject.
    pub(super) async fn current_name(&self) -> Result<String, String> {
        let reply = streams::query(&self.connection, "STREAM.NAMES", json!({ "subject": self.subject })).await;
        let names = reply.map_err(|error| error.message)?["streams"].take();

        match names.as_array().map(Vec::as_slice) {
            Some([Value::String(name)]) => Ok(name.clone()),
            Some([_, _, ..]) => {
                Err(format!("several streams store the subject: {names}; hint: list a topic for each of them"))
            }
            _ => {
                let hint = streams::foreign_domain_hint(&self.connection).await;
                let hint = hint.unwrap_or("create one, or correct `topics`".into());
                Err(format!("no JetStream stream stores the subject; hint: {hint}"))
            }
        }
    }

    /// Returns a hint for the operator if the queries below are forbidden, or if their replies could be too large.
    /// A receiver cannot keep a position in such a stream.
    pub(super) async fn query_problem(&self) -> Result<Option<String>, String> {
        // These requests only test the permissions. A forbidden one fails with `PlaceUnavailable`.
        for (operation, body) in [("INFO", json!({})), ("MSG.GET", json!({ "seq": i64::MAX }))] {
            match streams::request(&self.connection, &format!("STREAM.{operation}.{}", self.name), Some(body)).await {
                Ok(_) => {}
                Err(error) if error.kind == SendErrorKind::PlaceUnavailable => {
                    return Ok(Some(PERMISSIONS_HINT.into()));
                }
                Err(error) => return Err(error.message),
            }
        }

        // If this server lacks JetStream or is in another domain, it is taken for a leaf node. A leaf node disconnects
        // from its hub if a reply exceeds max_payload.
        let server = self.connection.client.server_info();
        let is_other_domain = self.connection.domain.is_some() && self.connection.domain != server.domain;
        let is_remote = !server.jetstream || is_other_domain;
        let reply_bytes_max = if is_remote { server.max_payload as u64 } else { PENDING_BYTES_MAX };
        // A reply has its message in base64, which adds a third. With 70%, room is left for the JSON around it.
        let bytes_max = reply_bytes_max / 10 * 7;

        let info = streams::info(&self.connection, &self.name).await.map_err(|error| error.message)?;
        let limit = info["config"]["max_msg_size"].as_u64().filter(|bytes| *bytes > 0).unwrap_or(u64::MAX);
        let fits = limit.min(server.max_payload as u64) <= bytes_max;
        Ok((!fits).then(|| format!("set the stream's max_msg_size to {bytes_max} or less")))
    }

    pub(super) async fn state(&self) -> Result<State, String> {
        let info = streams::info(&self.connection, &self.name).await.map_err(|error| error.message)?;
        let is_replicated = info["cluster"]["replicas"].is_array();
        let is_leaderless = info["cluster"]["leader"].as_str().is_none_or(str::is_empty);
        if is_replicated && is_leaderless {
            return Err("the stream has no leader; hint: check the cluster".into());
        }

        let config = &info["config"];
        let state = &info["state"];
        let mut subjects = config["subjects"].as_array().ok_or(UNEXPECTED)?.iter().filter_map(Value::as_str);
        // With either setting, the stream can store subjects that `subjects` does not list.
        let has_other_input = !config["sources"].is_null() || !config["subject_transform"].is_null();

        Ok(State {
            identity: format!("{} {}", self.name, nanos(&info["created"]).ok_or(UNEXPECTED)?),
            first: state["first_seq"].as_u64().ok_or(UNEXPECTED)?.max(1),
            first_time: nanos(&state["first_ts"]).filter(|_| state["messages"] != 0),
            last: state["last_seq"].as_u64().ok_or(UNEXPECTED)?,
            last_time: nanos(&state["last_ts"]).unwrap_or(0),
            keeps_only_latest: config["max_msgs_per_subject"] == 1,
            keeps_acknowledged: config["retention"] == "limits",
            age_max: config["max_age"].as_u64().filter(|nanos| *nanos > 0).map(Duration::from_nanos),
            is_read_whole: subjects.all(|subject| covers(&self.subject, subject)) && !has_other_input,
            is_compacted: config["max_msgs_per_subject"].as_i64() > Some(0) || config["allow_rollup_hdrs"] == true,
        })
    }

    pub(super) async fn next_after(&self, sequence: u64) -> Result<Option<Stored>, String> {
        self.get(json!({ "seq": sequence + 1, "next_by_subj": self.subject })).await
    }

    /// The time of a message with any subject.
    pub(super) async fn time_of(&self, sequence: u64) -> Result<Option<u64>, String> {
        Ok(self.get(json!({ "seq": sequence })).await?.map(|stored| stored.time))
    }

    pub(super) async fn last(&self) -> Result<Option<Stored>, String> {
        self.get(json!({ "last_by_subj": self.subject })).await
    }

    async fn get(&self, body: Value) -> Result<Option<Stored>, String> {
        let reply = streams::request(&self.connection, &format!("STREAM.MSG.GET.{}", self.name), Some(body)).await;
        match reply.map_err(|error| error.message)? {
            Ok(reply) => Ok(Some(parse_message(&reply["message"]).ok_or(UNEXPECTED)?)),
            Err(error) if error.err_code == NO_MESSAGE_FOUND => Ok(None),
            Err(error) => Err(format!("cannot read the stream {}: {error}; hint: see the server's log", self.name)),
        }
    }

    /// The lowest sequence number after which no message is older than `time`.
    pub(super) async fn sequence_before(&self, time: u64, state: &State) -> Result<u64, String> {
        let mut low = state.first - 1;
        let mut high = state.last;

        while low < high {
            let middle = low.midpoint(high);
            match self.next_after(middle).await? {
                Some(next) if next.time < time => low = next.sequence,
                _ => high = middle,
            }
        }
        Ok(low)
    }
}

fn nanos(time: &Value) -> Option<u64> {
    time.as_str()?.parse::<jiff::Timestamp>().ok()?.as_nanosecond().try_into().ok()
}

/// Whether `filter` matches every subject that `pattern` matches.
fn covers(filter: &str, pattern: &str) -> bool {
    let mut tokens = pattern.split('.');
    for wanted in filter.split('.') {
        match (wanted, tokens.next()) {
            (">", Some(_)) => return true,
            ("*", Some(token)) if token != ">" => {}
            (wanted, Some(token)) if wanted == token => {}
            _ => return false,
        }
    }
    tokens.next().is_none()
}

/// Unlike the client, this accepts any bytes in a header.
fn parse_message(message: &Value) -> Option<Stored> {
    let bytes = |name: &str| BASE64_STANDARD.decode(message[name].as_str().unwrap_or_default()).ok();

    let mut headers = Headers::default();
    let block = bytes("hdrs")?;
    // The first line is the version, `NATS/1.0`.
    for line in block.split(|byte| *byte == b'\n').skip(1).filter(|line| !line.trim_ascii().is_empty()) {
        let mut parts = line.splitn(2, |byte| *byte == b':').map(<[u8]>::trim_ascii);
        headers.push(&String::from_utf8_lossy(parts.next()?), parts.next().unwrap_or_default());
    }

    let time = nanos(&message["time"])?;
    let sequence = message["seq"].as_u64()?;
    let subject = message["subject"].as_str()?;
    Some(Stored::new(sequence, time, subject, headers, bytes("data")?))
}

#[cfg(test)]
mod tests {
    use super::covers;

    #[test]
    fn a_filter_covers_only_narrower_patterns() {
        assert!(covers("a.>", "a.*.c") && covers("a.*", "a.b") && covers("a.>", "a.>"));
        assert!(!covers("a.*", "a.>") && !covers("a.b", "a.*") && !covers("a.>", "a") && !covers("a", "a.b"));
    }
}
