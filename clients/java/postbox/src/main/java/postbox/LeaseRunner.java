package postbox;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicBoolean;
import javax.sql.DataSource;
import postbox.ReceiveQueue.Lease;

/** Applies the events of a lease in one transaction, or records why that failed. */
record LeaseRunner(ReceiveQueue queue, Handlers handlers, Transactions transactions, DataSource dataSource) {
    /** The wait after a failure that is not the event's fault. */
    private static final Duration CONFLICT_DELAY = Duration.ofMillis(20);

    /** Throws only if the lease cannot be completed for a reason that needs an operator. */
    void run(Lease lease) throws SQLException {
        AtomicBoolean started = new AtomicBoolean();
        try {
            transactions.run(tx -> {
                ReceiveQueue.Check isIntact = queue.complete(tx, lease);
                started.set(true);
                for (Message message : lease.messages()) {
                    handlers.dispatch(tx, message);
                }
                isIntact.run();
                return null;
            });
        } catch (Throwable error) { // also an Error, so that an event which overflows the stack becomes dead
            Thread.interrupted(); // a pool refuses connections to a thread that the handler left interrupted
            end(lease, error, started.get());
            if (!started.get() && error instanceof SQLException database && Failures.isPermanent(database)) {
                throw database;
            }
        }
    }

    private void end(Lease lease, Throwable error, boolean started) {
        Optional<Duration> delay = Failures.requestedDelay(error);
        String subject = "consumer " + queue.consumer() + ", " + lease.messages().size() + " event(s) from "
            + lease.messages().get(0).eventId();
        if (delay.isEmpty() && Failures.isConflict(error)) {
            delay = Optional.of(CONFLICT_DELAY);
        } else if (!started) {
            Worker.LOG.log(Level.WARNING, subject + ": cannot begin the handler's transaction: " + error);
            delay = Optional.of(CONFLICT_DELAY);
        } else if (delay.isEmpty()) {
            Worker.LOG.log(Level.WARNING, subject + ": the handler failed", error);
        }
        try (Connection connection = dataSource.getConnection()) {
            if (delay.isPresent()) {
                queue.defer(connection, lease, delay.get(), Failures.describe(error));
            } else {
                queue.fail(connection, lease, Failures.describe(error));
            }
        } catch (SQLException unrecorded) {
            Worker.LOG.log(Level.WARNING, subject + ": cannot record the failure, so the lease expires: " + unrecorded);
        }
    }
}
