package conformance;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.util.List;
import java.util.UUID;
import postbox.InOrder;
import postbox.Message;

/** The library's calls in one transaction, which JDBC passes as an argument and Spring binds to the thread. */
interface Session {
    void sql(String sql) throws SQLException;

    Connection connection();

    void serializable(String sql) throws SQLException;

    default void nest(String sql, boolean keeps) throws SQLException {
        Savepoint savepoint = connection().setSavepoint();
        sql(sql);
        if (keeps) {
            connection().releaseSavepoint(savepoint);
        } else {
            connection().rollback(savepoint);
        }
    }

    /** Runs the work in a separate transaction from inside a handler, and commits it. */
    void elsewhere(Work work) throws SQLException;

    void insertEffect(String eventId, String detail) throws SQLException;

    UUID publish(Object event) throws SQLException;

    List<UUID> publishAll(List<?> events) throws SQLException;

    long nextSeq(String type, String id) throws SQLException;

    boolean once(String consumer, String eventId) throws SQLException;

    InOrder inOrder(String consumer, String type, String id, long seq, String eventId) throws SQLException;

    boolean newer(String consumer, String type, String id, long seq) throws SQLException;

    void audit(String entity, String id, String action, Object data) throws SQLException;

    List<Message> published() throws SQLException;

    void handle(Object event) throws Exception;

    interface Work {
        void run(Session session) throws SQLException;
    }
}
