use postbox::TypedEvent;
use postbox::worker::{Declaration, HandlerError, QueuedEvent, Worker};
use shop::OrderPlaced;
use sqlx::{PgPool, PgTransaction};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

async fn bill(tx: &mut PgTransaction<'_>, event: &QueuedEvent) -> Result<(), HandlerError> {
    let Some(order) = event.typed::<OrderPlaced>()? else {
        return Err(HandlerError::unhandled(event));
    };

    let insert = sqlx::query("INSERT INTO invoices (order_id, total) VALUES ($1, $2)");
    insert.bind(order.id).bind(order.total).execute(&mut **tx).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt::init();

    let mut sigterm = signal(SignalKind::terminate())?;
    let mut ctrl_c = signal(SignalKind::interrupt())?;
    let stop = async {
        tokio::select! {
            _ = sigterm.recv() => {}
            _ = ctrl_c.recv() => {}
        }
    };

    let pool = PgPool::connect_lazy(&std::env::var("DATABASE_URL")?)?;
    let worker = Worker::new(pool, "billing")
        .declare(Declaration::types([OrderPlaced::TYPE]))
        .strict(true)
        .timeout(Duration::from_secs(60))
        .shutdown_timeout(Duration::from_secs(20));
    Ok(worker.run(stop, bill).await?)
}
