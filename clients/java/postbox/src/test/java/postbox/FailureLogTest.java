package postbox;

import static org.assertj.core.api.Assertions.assertThat;

import java.io.IOException;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.time.Instant;
import java.util.Map;
import java.util.concurrent.atomic.AtomicLong;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import testkit.TestLog;

/** How repeated failures are summarized. */
class FailureLogTest {
    private final AtomicLong clock = new AtomicLong();
    private final FailureLog failures = new FailureLog("a; b", clock::get);
    private final TestLog log = new TestLog();

    @AfterEach
    void close() {
        log.close();
    }

    @Test
    void similarFailuresAreCountedForAMinute() {
        for (int order = 0; order < 500; order++) {
            fail("placed", "order " + order + " has no price");
        }
        fail("placed", "the card has expired");
        assertThat(log.lines).hasSize(4);

        clock.set(Duration.ofMinutes(1).toNanos());
        failures.tick();
        assertThat(log.lines.get(4)).contains("497 more failures");

        fail("placed", "order 1 has no price");
        assertThat(log.lines).hasSize(6);
        assertThat(log.errors()).hasSize(6).hasOnlyElementsOfType(IllegalStateException.class).doesNotContainNull();
        assertThat(log.errors().get(4)).hasMessage("order 499 has no price");
    }

    @Test
    void theGroupsAreBounded() {
        for (int type = 0; type < 500; type++) {
            fail("type" + type, "it failed");
        }
        failures.flush();

        assertThat(log.lines).last().asString().contains("type *: 397 more failures");
    }

    @Test
    void userTextForgesNoLineOrCommand() {
        fail("a\nforged", "a\nforged");

        assertThat(log.lines.getFirst()).doesNotContain("\nforged").contains("--consumer NAME`");
        assertThat(log.errors().getFirst()).hasMessageNotContaining("forged");
    }

    @Test
    void theRowThatADriverQuotesIsLeftOut() {
        fail("placed", "a check has failed\n  Detail: Failing row contains (secret)");

        assertThat(log.lines.getFirst()).contains("a check has failed").doesNotContain("secret");
    }

    @Test
    void aShortenedExceptionKeepsItsFramesAndCauses() {
        var cause = new IOException("a check has failed\n  Detail: secret");
        var error = new IllegalStateException("no invoice", cause);
        error.addSuppressed(new IOException("no rollback\n  Detail: secret"));
        failures.add(Level.ERROR, event("placed"), "the handler failed", error, false);

        Throwable logged = log.errors().getFirst();
        assertThat(logged).hasMessage("java.lang.IllegalStateException: no invoice");
        assertThat(logged.getStackTrace()).isEqualTo(error.getStackTrace());
        assertThat(logged.getCause()).hasMessage("java.io.IOException: a check has failed");
        assertThat(logged.getSuppressed()[0]).hasMessage("java.io.IOException: no rollback");
    }

    private void fail(String eventType, String text) {
        var error = new IllegalStateException(text);
        error.setStackTrace(new StackTraceElement[0]); // keeps the build's output short
        failures.add(Level.ERROR, event(eventType), "the handler failed", error, true);
    }

    private static Message event(String eventType) {
        var metadata = new Message.Metadata("id", eventType, "order", eventType, null, 1, "text/plain");
        return new Message(metadata, Map.of(), null, Message.Delivery.first(Instant.EPOCH), null);
    }
}
