package postbox;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.Set;

/** Keeps MySQL from sending a question mark for each character of an event that the pool's character set lacks. */
final class ResultCharset {
    /** A null setting, read here as empty, also leaves text unconverted. */
    private static final Set<String> LOSSLESS = Set.of("", "binary", "utf8mb4");

    private volatile boolean isLossless;

    /** After an error, {@link Connections} closes the connection, so the setting needs no restoring then. */
    <T> T inUnicode(Connection connection, Connections.Call<T> call) throws SQLException {
        String charset = isLossless ? "" : Sql.text(connection, "SELECT coalesce(@@character_set_results, '')");
        isLossless = LOSSLESS.contains(charset);
        if (isLossless) {
            return call.run(connection);
        }

        Sql.execute(connection, "SET character_set_results = utf8mb4");
        T result = call.run(connection);
        Sql.execute(connection, "SET character_set_results = " + charset);
        return result;
    }
}
