package postbox;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.function.LongSupplier;
import java.util.regex.Pattern;
import postbox.internal.Throwables;

/**
 * Logs the handlers' failures, and summarizes repeats. Each line carries an exception, for error trackers.
 *
 * <p>Failures are similar if they share the event type, the error's class, the level, the outcome, and the message
 * apart from words with digits. The first three in a minute are logged, and one line counts the rest when the minute or
 * the worker ends.
 */
final class FailureLog {
    private static final Duration WINDOW = Duration.ofMinutes(1);
    private static final int LOGGED_MAX = 3;
    /** From this many groups on, new ones ignore the message. From twice as many, they ignore the types too. */
    private static final int GROUPS_MAX = 50;
    private static final int TEXT_CHARS_MAX = 1_000;
    private static final Pattern WORD_WITH_DIGIT = Pattern.compile("(?<!\\S)\\S*\\d\\S*");
    private static final Pattern CONTROL =
        Pattern.compile("[\\p{Cc}\\p{Zl}\\p{Zp}\\x{202a}-\\x{202e}\\x{2066}-\\x{2069}]");

    private final String consumer;
    private final String hint;
    private final LongSupplier nanoTime;
    private final Map<Key, Group> groups = new LinkedHashMap<>();
    private long beganAt;

    FailureLog(String consumer, LongSupplier nanoTime) {
        this.consumer = oneLine(consumer);
        this.nanoTime = nanoTime;

        String name = consumer.matches("\\w[\\w.-]*") ? consumer : "NAME";
        hint = "hint: fix the cause, and run `postbox events retry --consumer " + name + "`";
    }

    synchronized void add(Level level, Message event, String problem, Throwable error, boolean isDead) {
        tick();
        if (groups.isEmpty()) {
            beganAt = nanoTime.getAsLong();
        }

        // Drivers quote a row's values on the further lines of a message.
        String text = oneLine(problem + ": " + Throwables.describe(error).lines().findFirst().orElse(""));
        String eventType = oneLine(event.eventType());
        String pattern = WORD_WITH_DIGIT.matcher(text).replaceAll("");
        Key key = bounded(new Key(level, isDead, eventType, error.getClass().getName(), pattern));
        long count = groups.containsKey(key) ? groups.get(key).count() + 1 : 1;
        groups.put(key, new Group(count, text, error));
        if (count > LOGGED_MAX) {
            return;
        }

        String aggregate = oneLine(event.aggregateType() + "/" + event.aggregateId());
        String line = "event %s, type %s, aggregate %s, attempt %s: %s"
            .formatted(event.eventId(), eventType, aggregate, event.attempts() + 1, text);
        write(level, isDead ? line + "; the event is dead; " + hint : line, error);
    }

    /** Writes the counts if the minute has ended. */
    synchronized void tick() {
        if (nanoTime.getAsLong() - beganAt >= WINDOW.toNanos()) {
            flush();
        }
    }

    synchronized void flush() {
        groups.forEach((key, group) -> {
            if (group.count() > LOGGED_MAX) {
                String line = "type %s: %s more failures within a minute, the last with: %s"
                    .formatted(key.eventType(), group.count() - LOGGED_MAX, group.lastText());
                write(key.level(), key.isDead() ? line + "; their events are dead; " + hint : line, group.lastError());
            }
        });
        groups.clear();
    }

    private Key bounded(Key exact) {
        if (groups.size() < GROUPS_MAX || groups.containsKey(exact)) {
            return exact;
        }

        Key wider = new Key(exact.level(), exact.isDead(), exact.eventType(), exact.errorClass(), "");
        boolean fits = groups.size() < 2 * GROUPS_MAX || groups.containsKey(wider);
        return fits ? wider : new Key(exact.level(), exact.isDead(), "*", "", "");
    }

    private void write(Level level, String text, Throwable error) {
        Throwable printable = Throwables.printable(error);
        boolean isPlain = !CONTROL.matcher(Throwables.describe(printable)).find();
        Worker.LOG.log(level, "consumer " + consumer + ", " + text, isPlain ? printable : shortened(printable));
    }

    /** Copies the frames and the causes. A logger would print a message's further lines, which may quote a row. */
    private static Throwable shortened(Throwable error) {
        Throwable copy = null;
        for (Throwable cause : Throwables.causes(error).reversed()) {
            String text = Throwables.read(cause::toString, cause.getClass().getName());
            copy = new Shortened(oneLine(text.lines().findFirst().orElse("")), copy);
            copy.setStackTrace(Throwables.frames(cause).toArray(StackTraceElement[]::new));

            for (Throwable suppressed : cause.getSuppressed()) {
                copy.addSuppressed(shortened(suppressed));
            }
        }
        return copy;
    }

    /** Shortens a user's text, and keeps it from starting a log line of its own. */
    private static String oneLine(String text) {
        return CONTROL.matcher(text.substring(0, Math.min(text.length(), TEXT_CHARS_MAX))).replaceAll(" ");
    }

    private record Key(Level level, boolean isDead, String eventType, String errorClass, String pattern) {}

    private record Group(long count, String lastText, Throwable lastError) {}

    /** Stands in for an exception, with its class and the first line of its message. */
    private static final class Shortened extends Exception {
        private static final long serialVersionUID = 1L;

        private Shortened(String message, Throwable cause) {
            super(message, cause);
        }
    }
}
