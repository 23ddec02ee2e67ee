//! The DynamoDB source, on DynamoDB Local. The fixture has the items of the state table, and the stream's records.
//!
//! A stream cannot be restored. The test creates the tables, writes the recorded items again in their order, and
//! replaces the stream's ARN, the shard id and the sequence number in the checkpoint with the new ones. The stream of
//! DynamoDB Local has one shard, so this does not cover a stored checkpoint with parents or finished shards.
//!
//! `Fixture::delivers` asserts that the events that the old release stored keep their states, and are sent once and in
//! order.

use super::{Fixture, VERSION};
use crate::support::harness::{DEADLINE, Folder};
use postbox_testkit::brokers::aws::{self, REGION};
use postbox_testkit::brokers::dynamodb::DynamoDbLocal;
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::TcpStream;

/// An empty database: DynamoDB Local keeps one for each access key. It speaks the JSON API, in which the fixture is written.
struct Database {
    port: u16,
    access_key: String,
}

impl Database {
    fn new() -> Database {
        Database { port: DynamoDbLocal::shared().unwrap().port, access_key: uuid::Uuid::now_v7().simple().to_string() }
    }

    /// DynamoDB Local reads the access key and the region, and checks no signature.
    fn call(&self, api: &str, action: &str, request: &Value) -> Value {
        let body = request.to_string();
        let scope = format!("{}/20260101/{REGION}/dynamodb/aws4_request", self.access_key);
        let request = format!(
            "POST / HTTP/1.0\r\nAuthorization: AWS4-HMAC-SHA256 Credential={scope}, SignedHeaders=host, Signature=0\r\n\
             X-Amz-Target: {api}_20120810.{action}\r\nContent-Type: application/x-amz-json-1.0\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );

        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();

        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        // The status code follows the nine bytes of "HTTP/1.x ".
        assert_eq!(&response[9..12], "200", "{action}: {response}");
        response.split_once("\r\n\r\n").unwrap().1.parse().unwrap()
    }

    fn put(&self, table: &str, item: &Value) {
        self.call("DynamoDB", "PutItem", &json!({ "TableName": table, "Item": item }));
    }

    /// Creates the tables and the stream's records. Returns each old name in the stream with its new one.
    fn restore_stream(&self, fixture: &Value) -> Vec<(Value, Value)> {
        for table in list(&fixture["tables"]) {
            let mut table = table.clone();
            table["BillingMode"] = "PAY_PER_REQUEST".into();
            self.call("DynamoDB", "CreateTable", &table);
        }
        for record in list(&fixture["records"]) {
            self.put("outbox", &record["NewImage"]);
        }

        let table = self.call("DynamoDB", "DescribeTable", &json!({ "TableName": "outbox" }));
        let arn = &table["Table"]["LatestStreamArn"];
        let stream = self.call("DynamoDBStreams", "DescribeStream", &json!({ "StreamArn": arn }));
        let shard = &stream["StreamDescription"]["Shards"][0]["ShardId"];

        let start = json!({ "StreamArn": arn, "ShardId": shard, "ShardIteratorType": "TRIM_HORIZON" });
        let iterator = self.call("DynamoDBStreams", "GetShardIterator", &start);
        let page = self.call("DynamoDBStreams", "GetRecords", &iterator);
        assert_eq!(list(&page["Records"]).len(), list(&fixture["records"]).len());

        let mut names = vec![(fixture["arn"].clone(), arn.clone()), (fixture["shard"].clone(), shard.clone())];
        for (old, new) in list(&fixture["records"]).zip(list(&page["Records"])) {
            names.push((old["SequenceNumber"].clone(), new["dynamodb"]["SequenceNumber"].clone()));
        }
        names
    }

    fn restore(&self, fixture: &Value) {
        let names = self.restore_stream(fixture);
        for mut item in list(&fixture["state"]).cloned() {
            if let Some(checkpoint) = item["checkpoint"]["S"].as_str() {
                // Names are strings in the checkpoint's JSON, so each one is a whole piece between quotes.
                let pieces = checkpoint.split('"').map(|piece| {
                    names.iter().find(|(old, _)| old == piece).map_or(piece, |(_, new)| new.as_str().unwrap())
                });
                item["checkpoint"]["S"] = Vec::from_iter(pieces).join("\"").into();
            }

            // The fixture's times may be in this machine's future, so each retry is made due at once.
            if item["state"]["S"] == "retry" {
                item["due_at"]["N"] = "0".into();
            }
            self.put("postbox_state", &item);
        }
    }
}

fn list(array: &Value) -> std::slice::Iter<'_, Value> {
    array.as_array().unwrap().iter()
}

#[test]
fn the_state_table_and_its_checkpoint() {
    let fixture: Value = VERSION.unzip("dynamodb.json.gz").parse().unwrap();
    let database = Database::new();
    database.restore(&fixture);

    let folder = aws::environment().iter().fold(Folder::new(), |folder, (name, value)| folder.env(name, value));
    let folder = folder.env("AWS_ACCESS_KEY_ID", &database.access_key);
    let source = &format!("type = 'dynamodb'\n[source.dynamodb]\ntable = 'outbox'\n{}", aws::options(database.port));
    // `delivers` calls this to add events after the upgrade. It expects the aggregate `r`, and the name as the payload.
    let write = &|name: &str| {
        let item = json!({
            "pk": { "S": "order#r" },
            "event_id": { "S": uuid::Uuid::now_v7().to_string() },
            "aggregate_type": { "S": "order" },
            "aggregate_id": { "S": "r" },
            "event_type": { "S": "good" },
            "payload": { "S": format!("\"{name}\"") },
        });
        database.put("outbox", &item);
    };

    // `parts` has the arguments of `postbox migrate`, which needs none here.
    Fixture { version: VERSION, name: "dynamodb", folder: &folder, source, parts: &[], write }.delivers();
}
