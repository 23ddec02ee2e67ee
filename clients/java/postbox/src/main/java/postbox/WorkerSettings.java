package postbox;

import java.sql.Connection;
import java.time.Duration;
import javax.sql.DataSource;
import postbox.internal.SideWrites;

/**
 * The options of an {@link EventConsumer} at one time. The name, the rate and the order may be null, and a timeout of
 * zero means no limit. With {@code sharesPool}, the concurrency is only the upper limit of
 * {@link WorkerState#concurrency}.
 */
record WorkerSettings(
        Postbox postbox, DataSource dataSource, Transactions transactions, String consumer, Handlers handlers,
        String name, int concurrency, boolean sharesPool, int batch, Duration pollInterval, boolean listens,
        boolean ownSession, Duration timeout, Duration statementTimeout, Duration warnAfter, Duration shutdownTimeout,
        boolean endsWhenEmpty, RetryPolicy retry, String rate, String order) {
    /** Runs handlers as a part of the framework's transaction, and notices their writes beside it. */
    <T> T runHandler(Connection tx, Transactions.Work<T, Exception> work) throws Exception {
        return SideWrites.guard(dataSource, tx, guarded -> transactions.runHandler(guarded, work));
    }
}
