package conformance;

import java.sql.SQLException;
import java.time.Duration;
import java.util.Optional;
import postbox.Event;

/** One way to use the library. */
interface Adapter {
    Object transaction(Body body) throws Exception;

    /** Publishes on a {@code pool} or a {@code connection}, outside a transaction. */
    void publishOutside(String with, Event event) throws SQLException;

    /** Returns the reason if a handler's pause has ended a run until empty. */
    Optional<String> work(WorkRequest request) throws SQLException, InterruptedException;

    /** Returns the server's port. */
    int serve(Duration patience, boolean hasTenant) throws Exception;

    interface Body {
        Object run(Session session) throws Exception;
    }
}
