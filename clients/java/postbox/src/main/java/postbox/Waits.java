package postbox;

import java.time.Duration;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** Waits that have a limit. */
final class Waits {
    private Waits() {}

    static Duration min(Duration first, Duration second) {
        return first.compareTo(second) < 0 ? first : second;
    }

    static Duration doubled(Duration pause, Duration limit) {
        return min(pause.multipliedBy(2), limit);
    }

    /** Returns whether the task has ended in time, with or without success. */
    static boolean endsWithin(Future<?> task, Duration limit) throws InterruptedException {
        try {
            task.get(TimeUnit.NANOSECONDS.convert(limit), TimeUnit.NANOSECONDS);
            return true;
        } catch (ExecutionException | TimeoutException unsuccessful) {
            return task.isDone();
        }
    }
}
