package postbox;

import java.time.Duration;

/** Why a lease has failed. The procedure {@code fail_lease} explains each kind, and decides the outcome. */
record LeaseFailure(Kind kind, Throwable error) {
    /** Takes the kind of an error that the library does not know. */
    static LeaseFailure of(Throwable error, Kind otherwise) {
        Kind kind = otherwise;
        if (Failures.requestedDelay(error).isPresent()) {
            kind = Kind.LATER;
        } else if (otherwise == Kind.ERROR && Failures.isOptimisticLock(error)) {
            kind = Kind.STALE;
        } else if (Failures.hasCause(error, PermanentException.class)) {
            kind = Kind.PERMANENT;
        } else if (error instanceof Handlers.Unhandled) {
            kind = Kind.UNHANDLED;
        }
        return new LeaseFailure(kind, error);
    }

    double seconds() {
        Duration delay = Failures.requestedDelay(error).orElse(Duration.ZERO);
        return delay.getSeconds() + delay.getNano() / 1e9;
    }

    enum Kind { NOT_BEGUN, ENDED, LATER, STALE, PERMANENT, UNHANDLED, ERROR, EXTERNAL }

    /** The note may be null. */
    record Outcome(String name, String note) {
        boolean isRoutine() {
            return name.equals("deferred") && note == null;
        }
    }
}
