package postbox;

/** An event type and a schema version, which together select a handler. */
record EventKey(String eventType, int schemaVersion) {
    static EventKey of(Message message) {
        return new EventKey(message.eventType(), message.schemaVersion());
    }

    @Override
    public String toString() {
        return "event type \"" + eventType + "\" version " + schemaVersion;
    }
}
