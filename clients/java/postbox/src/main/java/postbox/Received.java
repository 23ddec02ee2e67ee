package postbox;

/**
 * One element of the list that a {@link BatchHandler} gets.
 *
 * @param <T> the class of the events, or their common supertype
 * @param event the payload as its {@link EventType} record. For a type that is given as a string, it is the message.
 * @param message the event's id, headers and other metadata
 */
public record Received<T>(T event, Message message) {
    /** Omits the payload, which may contain secrets. */
    @Override
    public String toString() {
        return "Received[" + message + "]";
    }
}
