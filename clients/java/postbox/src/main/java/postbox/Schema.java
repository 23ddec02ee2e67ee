package postbox;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;

/** The SQL that installs postbox in the schema {@code postbox}, for migration tools such as Flyway. */
public final class Schema {
    private Schema() {}

    /**
     * Returns the script of one part, as {@code postbox migrate PART --print} does. On PostgreSQL and SQLite, run it
     * inside a transaction. On MySQL, it needs a client that understands {@code DELIMITER}.
     *
     * @param dialect {@code postgres}, {@code mysql} or {@code sqlite}
     * @param part {@code outbox}, {@code inbox}, {@code queue}, {@code requests} or {@code audit}
     * @throws IllegalArgumentException if the dialect does not have that part
     */
    public static String sql(String dialect, String part) {
        try (InputStream script = Schema.class.getResourceAsStream("schema/" + dialect + "/" + part + ".sql")) {
            if (script == null) {
                throw new IllegalArgumentException("postbox has no part " + part + " for the dialect " + dialect);
            }
            return new String(script.readAllBytes(), UTF_8);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }
}
