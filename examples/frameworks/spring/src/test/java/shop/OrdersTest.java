package shop;

import static org.assertj.core.api.Assertions.assertThat;

import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.transaction.annotation.Transactional;
import postbox.TestRelay;
import postbox.spring.PostboxTestTemplate;

@SpringBootTest(properties = "postbox.worker.enabled=false")
@Transactional
class OrdersTest {
    @Autowired Orders orders;
    @Autowired JdbcClient jdbc;
    @Autowired PostboxTestTemplate tester;

    @Test
    void placingAnOrderPublishesAnEvent() {
        long id = orders.place("ann", 10);
        assertThat(tester.published()).map(event -> event.json(OrderPlaced.class))
            .containsExactly(new OrderPlaced(id, "ann", 10));
    }

    @Test
    void aPlacedOrderIsBilled() throws Exception {
        TestRelay relay = tester.relay();
        long id = orders.place("ann", 10);

        relay.drain();
        assertThat(jdbc.sql("SELECT total FROM invoices WHERE order_id = ?").param(id).query(int.class).single())
            .isEqualTo(10);
    }
}
