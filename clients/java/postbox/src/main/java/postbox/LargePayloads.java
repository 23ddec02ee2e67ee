package postbox;

import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import org.postgresql.PGStatement;

/** Reads the payloads that {@code dispatch_leases} has left out of its reply on PostgreSQL. */
final class LargePayloads {
    /** The reply has payloads of up to this many bytes as hexadecimal text, and a key in place of each larger one. */
    static final int INLINE_BYTES_MAX = 4096;

    private LargePayloads() {}

    /** Returns one payload for each key, in the same order. It fails with PB009 if a lease has ended meanwhile. */
    static List<byte[]> read(Connection connection, Dialect dialect, String consumer, List<String> keys)
            throws SQLException {
        if (keys.isEmpty()) {
            return List.of();
        }

        String sql = "SELECT payload FROM " + dialect.name("read_payloads") + "(?, ?)";
        try (PreparedStatement statement = connection.prepareStatement(sql)) {
            preferBinary(statement);
            statement.setString(1, consumer);
            statement.setString(2, Json.writeOwn(keys));

            List<byte[]> payloads = new ArrayList<>(keys.size());
            ResultSet rows = statement.executeQuery();
            while (rows.next()) {
                payloads.add(rows.getBytes(1));
            }
            return payloads;
        }
    }

    /**
     * By default, the driver reads text until it has run a statement five times on one connection. Binary results need
     * a named statement, which an application behind a pooler forbids with a threshold of 0.
     */
    private static void preferBinary(PreparedStatement statement) throws SQLException {
        if (!OptionalClasses.PGJDBC || !statement.isWrapperFor(PGStatement.class)) {
            return;
        }

        PGStatement own = statement.unwrap(PGStatement.class);
        if (own.getPrepareThreshold() > 0) {
            own.setPrepareThreshold(-1); // the driver's value for "binary from the first call"
        }
    }
}
