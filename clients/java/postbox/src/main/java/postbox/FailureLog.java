package postbox;

import java.io.PrintWriter;
import java.io.StringWriter;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.function.LongSupplier;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import postbox.internal.Throwables;

/**
 * Logs the handlers' failures, and summarizes repeats.
 *
 * <p>Failures are similar if they share the event type, the error's class, the outcome, and the message apart from
 * words with digits. The first three in a minute are logged, and one line counts the rest when the minute or the worker
 * ends.
 */
final class FailureLog {
    private static final Duration WINDOW = Duration.ofMinutes(1);
    private static final int LOGGED_MAX = 3;
    /** From this many groups on, new ones ignore the message. From twice as many, they differ only in the outcome. */
    private static final int GROUPS_MAX = 50;
    private static final int TEXT_CHARS_MAX = 1_000;
    private static final Pattern WORD_WITH_DIGIT = Pattern.compile("(?<!\\S)\\S*\\d\\S*");
    private static final Pattern CONTROL =
        Pattern.compile("[\\p{Cc}\\p{Zl}\\p{Zp}\\x{202a}-\\x{202e}\\x{2066}-\\x{2069}]");
    private static final Pattern FRAME_OR_CAUSE = Pattern.compile("\\t+at .*|\\t*(Caused by|Suppressed): .*");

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

    synchronized void add(Message event, String problem, Throwable error, boolean isDead) {
        tick();
        if (groups.isEmpty()) {
            beganAt = nanoTime.getAsLong();
        }

        // Drivers quote a row's values on the further lines of a message.
        String text = oneLine(problem + ": " + Throwables.describe(error).lines().findFirst().orElse(""));
        String eventType = oneLine(event.eventType());
        String pattern = WORD_WITH_DIGIT.matcher(text).replaceAll("");
        Key key = bounded(new Key(isDead, eventType, error.getClass().getName(), pattern));
        long count = groups.containsKey(key) ? groups.get(key).count() + 1 : 1;
        groups.put(key, new Group(count, text));
        if (count > LOGGED_MAX) {
            return;
        }

        String aggregate = oneLine(event.aggregateType() + "/" + event.aggregateId());
        String line = "event %s, type %s, aggregate %s, attempt %s: %s"
            .formatted(event.eventId(), eventType, aggregate, event.attempts() + 1, text);
        Throwable withStack = count == 1 ? Throwables.printable(error) : null;
        write(isDead, isDead ? line + "; the event is dead; " + hint : line, withStack);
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
                write(key.isDead(), key.isDead() ? line + "; their events are dead; " + hint : line, null);
            }
        });
        groups.clear();
    }

    private Key bounded(Key exact) {
        if (groups.size() < GROUPS_MAX || groups.containsKey(exact)) {
            return exact;
        }

        Key wider = new Key(exact.isDead(), exact.eventType(), exact.errorClass(), "");
        boolean fits = groups.size() < 2 * GROUPS_MAX || groups.containsKey(wider);
        return fits ? wider : new Key(exact.isDead(), "*", "", "");
    }

    /** The error may be null. */
    private void write(boolean isDead, String text, Throwable error) {
        Level level = isDead ? Level.ERROR : Level.WARNING;
        String line = "consumer " + consumer + ", " + text;
        if (error == null || !CONTROL.matcher(Throwables.describe(error)).find()) {
            Worker.LOG.log(level, line, error);
            return;
        }

        // A logger would print the whole message. With an indent, no further line looks like a record.
        StringWriter stack = new StringWriter();
        error.printStackTrace(new PrintWriter(stack));
        String frames = stack.toString().lines()
            .filter(FRAME_OR_CAUSE.asMatchPredicate())
            .map(frame -> "\n\t" + oneLine(frame.strip()))
            .collect(Collectors.joining());
        Worker.LOG.log(level, line + frames);
    }

    /** Shortens a user's text, and keeps it from starting a log line of its own. */
    private static String oneLine(String text) {
        return CONTROL.matcher(text.substring(0, Math.min(text.length(), TEXT_CHARS_MAX))).replaceAll(" ");
    }

    private record Key(boolean isDead, String eventType, String errorClass, String pattern) {}

    private record Group(long count, String lastText) {}
}
