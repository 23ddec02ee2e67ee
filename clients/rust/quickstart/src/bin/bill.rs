use postbox::TypedEvent;
use postbox::worker::{Consumer, HandlerError, QueuedEvent};
use shop::OrderPlaced;
use sqlx::{PgPool, PgTransaction};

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

    let pool = PgPool::connect_lazy(&std::env::var("DATABASE_URL")?)?;
    Ok(Consumer::new(pool, "billing", &[OrderPlaced::TYPE]).run(bill).await?)
}
