//! Places and pays an order in DynamoDB. Each change and its event are one transaction.
//!
//! ```sh
//! cargo run -p postbox --features dynamodb-example --example dynamodb_orders -- orders outbox 42
//! ```
//!
//! The arguments are a table with the string key `pk`, the outbox table, and an order id. The SDK reads its usual
//! variables, such as `AWS_REGION` and, for DynamoDB Local, `AWS_ENDPOINT_URL`.

use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::types::{AttributeValue, Put, TransactWriteItem};
use aws_smithy_http_client::tls::{Provider, rustls_provider::CryptoMode};
use postbox::Event;
use postbox::dynamodb::Outbox;
use std::error::Error;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let [orders, outbox, order] = &Vec::from_iter(std::env::args().skip(1))[..] else {
        return Err("usage: dynamodb_orders ORDERS_TABLE OUTBOX_TABLE ORDER_ID".into());
    };

    // With the SDK's default features, `aws_config::load_from_env()` is enough.
    let http = aws_smithy_http_client::Builder::new().tls_provider(Provider::Rustls(CryptoMode::AwsLc)).build_https();
    let config = Box::pin(aws_config::defaults(aws_config::BehaviorVersion::latest()).http_client(http).load()).await;
    let client = Client::new(&config);
    let outbox = Outbox::item_per_aggregate(outbox);

    for (version, status) in [(1, "placed"), (2, "paid")] {
        let save = Put::builder()
            .table_name(orders)
            .item("pk", AttributeValue::S(order.clone()))
            .item("status", AttributeValue::S(status.into()))
            .build()?;
        // With a sequence number, a repeated or stale change fails as a whole.
        let event = Event::new("order", order, format!("order.{status}"))
            .aggregate_seq(version)
            .json(&serde_json::json!({ "status": status }))?;

        let transaction = client
            .transact_write_items()
            .transact_items(TransactWriteItem::builder().put(save).build())
            .transact_items(outbox.put(&event)?);
        Box::pin(transaction.send()).await?;
        println!("order {order} is {status}: event {}", event.id());
    }
    Ok(())
}
