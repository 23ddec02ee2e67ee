package postbox;

/** The result of {@link Postbox#acceptInOrder}. */
public enum InOrder {
    /** The event is the next one, and its number is recorded. Apply it in this transaction. */
    APPLY,
    /** The event was already applied. Skip it. */
    DUPLICATE,
    /** An earlier event is missing, and nothing is recorded. Have this event delivered again later. */
    GAP
}
