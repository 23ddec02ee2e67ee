//! A DynamoDB Streams server whose shards a test controls. The tables stay on DynamoDB Local, which never splits a
//! shard, expires an iterator or trims a record within a test.
//!
//! The server is as unhelpful as AWS may be: it lists children first and one shard per page, and every second
//! `GetRecords` response is empty.

use super::Tables;
use axum::http::{HeaderMap, StatusCode};
use serde_json::{Value, json};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::UNIX_EPOCH;

pub(super) struct Scripted {
    pub(super) tables: Tables,
    script: Arc<Mutex<Script>>,
}

#[derive(Default)]
pub(super) struct Script {
    shards: Vec<Shard>,
    /// Iterators of an earlier generation have expired.
    pub(super) generation: u32,
    /// The number of `ExpiredIteratorException`s so far.
    pub(super) expired: u32,
    pub(super) denies_reads: bool,
}

#[derive(Default)]
pub(super) struct Shard {
    id: String,
    parent: Option<String>,
    records: Vec<Value>,
    pub(super) closed: bool,
    /// The number of records that are gone.
    pub(super) trimmed: usize,
}

impl Scripted {
    pub(super) async fn start() -> Scripted {
        let mut tables = Tables::new().await;
        let script = Arc::<Mutex<Script>>::default();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        tables.options.streams_endpoint = Some(format!("http://{}", listener.local_addr().unwrap()));

        let shared = script.clone();
        let app = axum::Router::new().fallback(async move |headers: HeaderMap, body: String| {
            let operation = headers["x-amz-target"].to_str().unwrap().rsplit('.').next().unwrap();
            match shared.lock().unwrap().answer(operation, &serde_json::from_str(&body).unwrap()) {
                Ok(answer) => (StatusCode::OK, answer.to_string()),
                Err(code) => (StatusCode::BAD_REQUEST, json!({ "__type": code, "message": "scripted" }).to_string()),
            }
        });
        tokio::spawn(axum::serve(listener, app).into_future());
        Scripted { tables, script }
    }

    pub(super) fn script(&self) -> MutexGuard<'_, Script> {
        self.script.lock().unwrap()
    }
}

impl Script {
    /// Adds a shard, and closes its parent.
    pub(super) fn add(&mut self, id: &str, parent: Option<&str>, names: &str) {
        for shard in &mut self.shards {
            if Some(&*shard.id) == parent {
                shard.closed = true;
            }
        }

        self.shards.insert(0, Shard { id: id.into(), parent: parent.map(Into::into), ..Shard::default() });
        self.append(id, names);
    }

    pub(super) fn remove(&mut self, id: &str) {
        self.shards.retain(|shard| shard.id != id);
    }

    pub(super) fn shard(&mut self, id: &str) -> &mut Shard {
        self.shards.iter_mut().find(|shard| shard.id == id).unwrap()
    }

    /// Appends a record for each name such as `a1`. The name `-` is a deletion.
    pub(super) fn append(&mut self, id: &str, names: &str) {
        let records = &mut self.shard(id).records;
        for name in names.split_whitespace() {
            let mut change = json!({
                "SequenceNumber": format!("1{:039}", records.len()), // more digits than any integer type has
                "ApproximateCreationDateTime": UNIX_EPOCH.elapsed().unwrap().as_secs(),
            });
            if name != "-" {
                change["NewImage"] = json!({
                    "event_id": { "S": uuid::Uuid::now_v7() }, "aggregate_type": { "S": "order" },
                    "aggregate_id": { "S": name[..1] }, "event_type": { "S": "changed" }, "payload": { "S": name[1..] },
                });
            }
            records.push(json!({ "eventName": if name == "-" { "REMOVE" } else { "MODIFY" }, "dynamodb": change }));
        }
    }

    /// An iterator is `[shard, index, generation, whether its response is empty]`.
    fn answer(&mut self, operation: &str, request: &Value) -> Result<Value, &'static str> {
        let find = |id: &str| self.shards.iter().find(|shard| shard.id == id).ok_or("ResourceNotFoundException");
        let iterator = |shard: &Shard, index: usize, is_empty: bool| {
            if index < shard.trimmed {
                Err("TrimmedDataAccessException")
            } else {
                Ok(json!([shard.id, index, self.generation, is_empty]).to_string())
            }
        };

        match operation {
            "DescribeStream" => {
                let after = self.shards.iter().position(|shard| request["ExclusiveStartShardId"] == shard.id);
                let shard = self.shards.get(after.map_or(0, |index| index + 1));
                let listed = shard.map(|shard| {
                    let range = json!({ "EndingSequenceNumber": shard.closed.then(|| "9".repeat(40)) });
                    json!({ "ShardId": shard.id, "ParentShardId": shard.parent, "SequenceNumberRange": range })
                });

                let shards = Vec::from_iter(listed);
                let last = shard.map(|shard| &shard.id);
                let stream = json!({ "StreamStatus": "ENABLED", "Shards": shards, "LastEvaluatedShardId": last });
                Ok(json!({ "StreamDescription": stream }))
            }
            "GetShardIterator" => {
                let shard = find(request["ShardId"].as_str().unwrap())?;
                let index = match request["ShardIteratorType"].as_str().unwrap() {
                    "TRIM_HORIZON" => shard.trimmed,
                    "AFTER_SEQUENCE_NUMBER" => {
                        request["SequenceNumber"].as_str().unwrap()[1..].parse::<usize>().unwrap() + 1
                    }
                    other => panic!("unexpected iterator type {other}"),
                };
                Ok(json!({ "ShardIterator": iterator(shard, index, true)? }))
            }
            "GetRecords" if self.denies_reads => Err("AccessDeniedException"),
            "GetRecords" => {
                let (id, index, generation, is_empty): (String, usize, u32, bool) =
                    serde_json::from_str(request["ShardIterator"].as_str().unwrap()).unwrap();
                if generation < self.generation {
                    self.expired += 1;
                    return Err("ExpiredIteratorException");
                }

                let shard = find(&id)?;
                iterator(shard, index, is_empty)?; // fails if the records have been trimmed since

                let end = if is_empty { index } else { shard.records.len().min(index + 2) };
                let has_ended = shard.closed && end == shard.records.len() && !is_empty;
                let next = if has_ended { None } else { Some(iterator(shard, end, !is_empty)?) };
                Ok(json!({ "Records": shard.records[index..end], "NextShardIterator": next }))
            }
            other => panic!("unexpected operation {other}"),
        }
    }
}
