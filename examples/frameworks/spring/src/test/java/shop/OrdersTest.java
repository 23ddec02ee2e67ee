package shop;

import static org.assertj.core.api.Assertions.assertThat;

import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.transaction.annotation.Transactional;

@SpringBootTest
@Transactional
class OrdersTest {
    record Event(String aggregateId, String eventType, int total) {}

    @Autowired Orders orders;
    @Autowired JdbcClient jdbc;

    @Test
    void placingAnOrderPublishesAnEvent() {
        long id = orders.place("ann", 10);
        var events = jdbc.sql("""
            SELECT aggregate_id, event_type, payload ->> 'total' AS total
            FROM postbox.outbox WHERE txid = pg_current_xact_id()""").query(Event.class).list();
        assertThat(events).containsExactly(new Event(Long.toString(id), "order.placed", 10));
    }
}
