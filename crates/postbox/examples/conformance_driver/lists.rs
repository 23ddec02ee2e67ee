//! The request `work` with the field `list`: a consumer whose only handler takes a list.

use crate::script::{self, Forward, Scripts};
use crate::steps::OrderPlaced;
use postbox::DatabaseError;
use postbox::worker::{Consumer, HandlerError, QueueDatabase, QueuedEvent};
use serde_json::Value;
use sqlx::{Executor, Transaction};
use tokio::sync::watch;

pub(crate) async fn work<DB: QueueDatabase + Forward>(
    consumer: Consumer<DB>,
    scripts: Scripts<DB>,
    request: &Value,
    mut stop: watch::Receiver<()>,
) -> Result<(), DatabaseError>
where
    for<'c> &'c mut DB::Connection: Executor<'c>,
{
    let stop = async move { _ = stop.changed().await };
    if request["list"] == "without_transaction" {
        return consumer.batches_without_transaction(call).run_until(stop).await;
    }

    let handler = async move |tx: &mut Transaction<'_, DB>, events: &[QueuedEvent]| {
        for (event, order) in events.iter().zip(begin(events)?) {
            if let Some(OrderPlaced { total, note, .. }) = order {
                let values = format!("'{}', {}", event.event_id, DB::literal(&format!("{total}|{note}")));
                script::execute(tx, &format!("INSERT INTO effect (event_id, detail) VALUES ({values})")).await?;
            } else {
                scripts.run(tx, event).await?;
            }
        }
        Ok(())
    };
    consumer.batches(handler).run_until(stop).await
}

async fn call(events: &[QueuedEvent]) -> Result<(), HandlerError> {
    for (event, order) in events.iter().zip(begin(events)?) {
        match order {
            Some(order) => eprintln!("typed {};", order.total),
            None => script::run_without_transaction(event).await?,
        }
    }
    Ok(())
}

/// Decodes all events, as the other libraries do before they call the handler, and logs the list. A script has no value.
fn begin(events: &[QueuedEvent]) -> Result<Vec<Option<OrderPlaced>>, HandlerError> {
    let mut orders = Vec::new();
    for event in events {
        let order = event.typed()?;
        let is_script = event.event_type == "script" && event.schema_version == 1;
        if order.is_none() && !is_script {
            return Err(HandlerError::unhandled(event));
        }
        orders.push(order);
    }

    let ids = Vec::from_iter(events.iter().map(|event| event.event_id.to_string()));
    eprintln!("list {};", ids.join(","));
    Ok(orders)
}
