package postbox;

import java.sql.Connection;
import java.time.Duration;
import javax.sql.DataSource;
import postbox.internal.SideWrites;

/**
 * The values of a {@link Worker.Builder} at one time. The name, the timeout and the shutdown timeout may be null. With
 * {@code sharesPool}, the concurrency is only the upper limit of {@link WorkerState#concurrency}.
 */
record WorkerSettings(
        Postbox postbox, DataSource dataSource, Transactions transactions, String consumer, Handlers handlers,
        String name, int concurrency, boolean sharesPool, int batch, Duration pollInterval, boolean listens,
        boolean ownSession, Duration timeout, Duration statementTimeout, Duration warnAfter, Duration shutdownTimeout,
        boolean endsWhenEmpty, boolean declares, RetryPolicy retry) {
    /** Runs handlers as a part of the framework's transaction, and notices their writes beside it. */
    <T> T runHandler(Connection tx, Transactions.Work<T, Exception> work) throws Exception {
        return SideWrites.guard(dataSource, tx, postbox.isStrict(), guarded -> transactions.runHandler(guarded, work));
    }
}
