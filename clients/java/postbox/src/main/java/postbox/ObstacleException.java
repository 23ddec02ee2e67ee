package postbox;

/**
 * {@link EventConsumer#runUntilEmpty} cannot apply the events that were committed before it began, for example because
 * no relay runs. The message names the cause, and has a hint.
 */
public final class ObstacleException extends PostboxException {
    private static final long serialVersionUID = 1L;
    /** The SQLSTATE "object not in prerequisite state". */
    private static final String STATE = "55000";

    ObstacleException(String message) {
        super(message, STATE, null);
    }
}
