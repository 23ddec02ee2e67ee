//! On MySQL, the crate itself keeps the handler of a *repeat*, an event that a rebuild delivers again, from publishing.

use crate::db::on_mariadb;
use crate::worker::COLUMNS;
use postbox::mysql::{Outbox, TEXT_CHARS_MAX};
use postbox::worker::{Consumer, QueuedEvent};
use postbox::{Event, PublishError};
use sqlx::{Acquire, AssertSqlSafe, MySqlPool, MySqlTransaction, raw_sql};
use std::cell::RefCell;

/// Queues a repeat, and after it a first delivery of another order.
async fn fill(pool: &MySqlPool) {
    let sql = format!(
        "CALL subscribe('billing');

         INSERT INTO queue ({COLUMNS}, is_repeat)
         VALUES
           ('billing', repeat('1', 16), 1, repeat('1', 16), 'new', false, now(), 'order', 'order', 'repeat', 'placed', 1,
             'text/plain', '{{}}', true),
           ('billing', repeat('2', 16), 2, repeat('2', 16), 'new', false, now(), 'order', 'order', 'first', 'placed', 1,
             'text/plain', '{{}}', false);

         INSERT INTO queue_lane (consumer, lane, head, due_at)
         VALUES ('billing', repeat('1', 16), 1, '2000-01-01'), ('billing', repeat('2', 16), 2, '2000-01-02')"
    );
    raw_sql(AssertSqlSafe(sql)).execute(pool).await.unwrap();
}

#[tokio::test]
async fn a_repeat_publishes_nothing_in_its_own_transaction_or_a_savepoint() {
    let (database, url) = on_mariadb();
    let pool = MySqlPool::connect_lazy(&url).unwrap();
    let outbox = Outbox::new(&database);
    fill(&pool).await;

    let numbers = RefCell::new(Vec::new());
    let bill = async |tx: &mut MySqlTransaction<'_>, event: &QueuedEvent| {
        let order = &*event.aggregate_id;
        let seq = outbox.next_seq(tx, "invoice", "1").await?;
        outbox.publish(tx, &Event::new("invoice", "1", order).aggregate_seq(seq)).await?;

        let mut nested = tx.begin().await?;
        outbox.publish(&mut nested, &Event::new("nested", order, order)).await?;
        nested.commit().await?;

        let mut other = pool.begin().await?;
        outbox.publish(&mut other, &Event::new("elsewhere", order, order)).await?;
        other.commit().await?;

        let too_long = Event::new("invoice", "1", "a".repeat(TEXT_CHARS_MAX + 1));
        assert!(matches!(outbox.publish(tx, &too_long).await, Err(PublishError::Event(_))));

        numbers.borrow_mut().push(seq);
        Ok(())
    };

    // Both events share one transaction.
    let billing = Consumer::new(pool.clone(), "billing", &["placed"]).schema(&database).concurrency(1).batch(2);
    Box::pin(billing.run_until_empty(bill)).await.unwrap();
    assert_eq!(numbers.take(), [1, 1]);

    let stored = "
        SELECT CAST(concat_ws(' ', event_type, aggregate_type) AS CHAR)
        FROM outbox
        ORDER BY id";
    let stored: Vec<String> = sqlx::query_scalar(stored).fetch_all(&pool).await.unwrap();
    assert_eq!(stored, ["repeat elsewhere", "first invoice", "first nested", "first elsewhere"]);
}
