package postbox;

import java.util.ArrayList;
import java.util.List;

/** The events that succeed or fail together, of which there is at least one. */
record Lease(String id, List<Message> messages) {
    /** Joins adjacent rows of the same lease. */
    static List<Lease> group(List<Row> rows) {
        List<Lease> leases = new ArrayList<>();
        Lease last = null;
        for (Row row : rows) {
            if (last == null || !last.id().equals(row.lease())) {
                last = new Lease(row.lease(), new ArrayList<>());
                leases.add(last);
            }
            last.messages().add(row.message());
        }
        return leases;
    }

    /** Splits the events wherever repeats and first deliveries meet, which can happen in a batch on MySQL. */
    List<List<Message>> parts() {
        List<List<Message>> parts = new ArrayList<>();
        for (Message message : messages) {
            if (parts.isEmpty() || parts.getLast().getFirst().isRepeat() != message.isRepeat()) {
                parts.add(new ArrayList<>());
            }
            parts.getLast().add(message);
        }
        return parts;
    }

    record Row(String lease, Message message) {}
}
