package conformance;

import postbox.AggregateId;
import postbox.EventType;

@EventType(name = "order.placed", aggregate = "order", version = 2)
record OrderPlaced(@AggregateId String order, long total, String note) {}
