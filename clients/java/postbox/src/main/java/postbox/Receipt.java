package postbox;

import java.sql.Connection;
import java.sql.SQLException;

/** Calls the SQL functions {@code begin_request} and {@code finish_request} for one request. */
final class Receipt {
    private final Postbox postbox;
    private final String operation;
    private final String tenant;
    private final String key;
    private final String hash;
    private boolean isClaimed;

    Receipt(Postbox postbox, String operation, String tenant, String key, String hash) {
        this.postbox = postbox;
        this.operation = operation;
        this.tenant = tenant;
        this.key = key;
        this.hash = hash;
    }

    /**
     * Claims the key and returns null, or returns the stored response of a completed request. It fails with 55P03 while
     * another request has the key.
     */
    String begin(Connection tx) throws SQLException, Problem {
        String sql = """
            SELECT CASE WHEN replayed THEN coalesce(response::text, 'null') END
            FROM %s(?, ?, ?, ?, interval '1 millisecond')""";
        try {
            String stored = postbox.callPostgres(tx, "requests", dialect ->
                Sql.text(tx, sql.formatted(dialect.name("begin_request")), operation, key, hash, tenant));
            isClaimed = stored == null;
            return stored;
        } catch (SQLException error) {
            if (Failures.hasState(error, "PB006")) {
                throw Problem.reused();
            }
            if (Failures.spoilsConnection(error)) {
                Connections.discard(tx);
            }
            throw error;
        }
    }

    /** Whether the request's work may have started. */
    boolean isClaimed() {
        return isClaimed;
    }

    void finish(Connection tx, String response) throws SQLException {
        postbox.callPostgres(tx, "requests", dialect -> Sql.text(tx,
            "SELECT " + dialect.name("finish_request") + "(?, ?, ?::json, ?)", operation, key, response, tenant));
    }
}
