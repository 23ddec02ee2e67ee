package postbox;

import java.util.Objects;

/**
 * An event that the relay publishes whenever a cron expression is due. Each {@code with} method returns a copy.
 * {@link Postbox#storeSchedule} validates the schedule.
 *
 * <pre>{@code
 * Schedule.of("nightly-report", "0 3 * * *", "report.due").withZone("Europe/Berlin");
 * }</pre>
 *
 * <p>The event has the aggregate type {@code schedule}, the aggregate id {@code NAME/DUE_TIME}, and the headers
 * {@code schedule} and {@code due_at} (RFC 3339).
 */
public final class Schedule {
    final String name;
    final String cron;
    final String zone;
    /** Holds the type and the payload, so that both are checked and serialized like those of any event. */
    final Event event;

    private Schedule(String name, String cron, String zone, Event event) {
        this.name = Objects.requireNonNull(name);
        this.cron = Objects.requireNonNull(cron);
        this.zone = Objects.requireNonNull(zone);
        this.event = event;
    }

    /**
     * Creates a schedule in UTC whose payload is an empty JSON object.
     *
     * @param cron five fields: minute, hour, day, month and weekday. Unlike Spring's expressions, it has no seconds.
     */
    public static Schedule of(String name, String cron, String eventType) {
        Event event = Event.of("schedule", name, eventType).withJsonText("{}");
        return new Schedule(name, cron, "UTC", event);
    }

    /** Sets the payload to a value that Jackson writes as JSON. NaN and infinity are refused. */
    public Schedule withJson(Object value) {
        return new Schedule(name, cron, zone, event.withJson(value));
    }

    /** Sets the payload to JSON text, which is stored byte for byte. */
    public Schedule withJsonText(String json) {
        return new Schedule(name, cron, zone, event.withJsonText(json));
    }

    /** Sets the time zone of the cron expression, by its IANA name, such as {@code Europe/Berlin}. */
    public Schedule withZone(String zone) {
        return new Schedule(name, cron, zone, event);
    }

    /** Omits the payload, which may contain secrets. */
    @Override
    public String toString() {
        return "Schedule[" + name + " " + cron + " " + zone + "]";
    }
}
