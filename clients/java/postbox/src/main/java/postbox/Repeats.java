package postbox;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import postbox.internal.SideWrites;

/**
 * Knows the transactions whose handlers repeat an event for a rebuild at this moment. Publishing in such a transaction
 * stores nothing. PostgreSQL sees to that by itself, so only {@link MySqlDialect} asks.
 */
final class Repeats {
    /** The connections that those handlers have got. A handler may pass its connection to another thread. */
    private static final Set<Connection> LENT = ConcurrentHashMap.newKeySet();
    private static final ScopedValue<Connection> OF_THREAD = ScopedValue.newInstance();

    private Repeats() {}

    /** Runs the handlers of repeats in the transaction {@code lent}. */
    static <T> T run(Connection lent, Transactions.Work<T, Exception> handlers) throws Exception {
        LENT.add(lent);
        try {
            return ScopedValue.where(OF_THREAD, lent).call(() -> handlers.run(lent));
        } finally {
            LENT.remove(lent);
        }
    }

    /** On a handler's own thread, this also recognizes another wrapper of its connection, such as Hibernate's. */
    static boolean includes(Connection tx) throws SQLException {
        return LENT.contains(tx) || OF_THREAD.isBound() && SideWrites.isSameSession(OF_THREAD.get(), tx);
    }
}
