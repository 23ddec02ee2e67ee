package postbox;

import java.sql.SQLException;
import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import postbox.internal.Throwables;

/**
 * Why a lease has failed. The procedure {@code fail_lease} explains each kind, and decides the outcome. The event id is
 * that of the event whose handler has thrown, and is empty for a list, or if the error has another source.
 */
record LeaseFailure(Kind kind, Throwable error, String eventId) {
    /** The queue stores no more of an error to which it adds a note. */
    private static final int REASON_CHARS_MAX = 3_700;
    private static final int FRAMES_CHARS_MAX = 2_700;
    /** Keeps a deep framework from displacing the application's frames. */
    private static final int FRAMES_PER_VENDOR_MAX = 3;

    /** Takes the kind of an error that the library does not know. */
    static LeaseFailure of(Throwable error, Kind otherwise, String eventId) {
        Kind kind = otherwise;
        if (Failures.requestedPause(error).isPresent()) {
            kind = Kind.PAUSE;
        } else if (Failures.requestedDelay(error).isPresent()) {
            kind = Kind.LATER;
        } else if (otherwise == Kind.ERROR && Failures.isOptimisticLock(error)) {
            kind = Kind.STALE;
        } else if (Failures.hasCause(error, PermanentException.class)) {
            kind = Kind.PERMANENT;
        } else if (error instanceof Handlers.Unhandled) {
            kind = Kind.UNHANDLED;
        }
        return new LeaseFailure(kind, error, eventId);
    }

    /**
     * Returns the text that the queue stores: the message, shortened to leave room for the frames. A checked exception
     * is an expected failure, whose text programs may compare, so it has no frames unless it comes from the database.
     */
    String reason() {
        boolean isBug = error instanceof RuntimeException || error instanceof Error || error instanceof SQLException;
        String frames = isBug && isHandlerFailure() ? frames() : "";

        String message = kind == Kind.PAUSE ? pauseReason() : Throwables.describe(error);
        return message.substring(0, Math.min(message.length(), REASON_CHARS_MAX - frames.length())) + frames;
    }

    /** Whether a handler has run and failed. A delay is no failure, and a shutdown's cancellation is a delay. */
    boolean isHandlerFailure() {
        return !isDelayed() && kind != Kind.UNHANDLED && kind != Kind.NOT_BEGUN;
    }

    /** Whether the handler has asked for a delay, of its event or of its consumer. */
    boolean isDelayed() {
        return kind == Kind.LATER || kind == Kind.PAUSE;
    }

    /** Operators read this text in {@code postbox status}, so it names neither a class nor a cause. */
    private String pauseReason() {
        return Failures.requestedPause(error).map(Throwable::getMessage).orElse("").replace("\0", "\\0");
    }

    /** Returns the root cause's innermost frames of each vendor, such as {@code org.hibernate}. */
    private String frames() {
        Throwable root = Failures.causes(error, Throwable.class).reduce(error, (_, inner) -> inner);
        Map<String, Integer> counts = new HashMap<>();
        StringBuilder text = new StringBuilder();

        for (StackTraceElement frame : Throwables.frames(root)) {
            String vendor = frame.getClassName().replaceFirst("^(\\w+\\.\\w+).*", "$1");
            int count = counts.merge(vendor, 1, Integer::sum);
            boolean isWanted = count <= FRAMES_PER_VENDOR_MAX && !vendor.startsWith("postbox.");

            String line = "\n\tat " + frame;
            if (isWanted && text.length() + line.length() <= FRAMES_CHARS_MAX) {
                text.append(line);
            }
        }
        return text.toString();
    }

    double seconds() {
        Duration delay = Failures.requestedDelay(error).orElse(Duration.ZERO);
        return delay.getSeconds() + delay.getNano() / 1e9;
    }

    enum Kind { NOT_BEGUN, ENDED, LATER, PAUSE, STALE, PERMANENT, UNHANDLED, ERROR, EXTERNAL }

    /** The note may be null. */
    record Outcome(String name, String note, boolean isDead) {
        boolean isRoutine() {
            return name.equals("deferred") && note == null && !isDead;
        }
    }
}
