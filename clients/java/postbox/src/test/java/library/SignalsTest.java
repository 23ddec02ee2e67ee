package library;

import static org.assertj.core.api.Assertions.assertThat;
import static testkit.TestDatabase.POOL;
import static testkit.TestDatabase.column;
import static testkit.TestDatabase.eventually;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import testkit.NeedsDatabase;
import testkit.TestDatabase;

/** Signals a {@link SignalProgram} while its handler runs. */
@NeedsDatabase
class SignalsTest {
    private final String name = UUID.randomUUID().toString();

    @TempDir Path folder;

    @ParameterizedTest
    @CsvSource({
        "alone, TERM, 0",
        "two, INT, 0",
        "handler, TERM, 0",
        "server, TERM, 143",
        "background, INT, 130",
        "endless, TERM, 143"})
    void theHandlerFinishesAndTheProgramEnds(String shape, String signal, int status) throws Exception {
        TestDatabase.clear();
        TestDatabase.register(name);
        TestDatabase.enqueue(name, "order.placed", "{}");

        Path output = folder.resolve("output");
        Process program = start(shape, output);
        try {
            eventually(() -> assertThat(Files.readString(output)).contains("the handler runs"));

            Process kill = new ProcessBuilder("sh", "-c", "kill -" + signal + " " + program.pid()).start();
            assertThat(kill.waitFor()).isZero();
            awaitHeartbeat();

            program.getOutputStream().close();
            assertThat(program.waitFor(2, TimeUnit.MINUTES)).isTrue();
        } finally {
            program.destroyForcibly();
        }

        String printed = Files.readString(output);
        assertThat(program.exitValue()).as(printed).isEqualTo(status);
        assertThat(printed).contains("the hook ran").doesNotContain("Exception");
        if (status == 0) {
            assertThat(printed).contains("main went on");
        }

        assertThat(column("SELECT order_id FROM invoices")).containsExactly("1");
        assertThat(column("SELECT id FROM postbox.queue_worker WHERE starts_with(consumer, ?)", name)).isEmpty();
    }

    /** A further heartbeat shows that the program has survived the signal, and waits for its handler. */
    private void awaitHeartbeat() {
        String now = column("SELECT now()").get(0);
        String later = "SELECT id FROM postbox.queue_worker WHERE consumer = ? AND seen_at > ?::timestamptz";
        eventually(() -> assertThat(column(later, name, now)).isNotEmpty());
    }

    private Process start(String shape, Path output) throws IOException {
        String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
        var command = new ProcessBuilder(java, "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1",
            "-cp", System.getProperty("java.class.path"), SignalProgram.class.getName(), shape, name);

        command.environment().put("JDBC_URL", POOL.getJdbcUrl());
        command.environment().put("JDBC_USER", Objects.requireNonNullElse(POOL.getUsername(), ""));
        command.environment().put("JDBC_PASSWORD", Objects.requireNonNullElse(POOL.getPassword(), ""));
        return command.redirectErrorStream(true).redirectOutput(output.toFile()).start();
    }
}
