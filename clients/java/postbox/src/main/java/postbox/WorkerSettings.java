package postbox;

import java.time.Duration;
import javax.sql.DataSource;

/** The values of a {@link Worker.Builder} at the start of a worker. The name and the timeout may be null. */
record WorkerSettings(
        Postbox postbox, DataSource dataSource, Transactions transactions, String consumer, Handlers handlers,
        String name, int concurrency, int batch, Duration pollInterval, boolean listens, Duration timeout,
        Duration statementTimeout, Duration warnAfter, Duration shutdownTimeout, boolean endsWhenEmpty,
        boolean declares, RetryPolicy retry) {}
