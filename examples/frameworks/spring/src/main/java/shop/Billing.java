package shop;

import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.stereotype.Service;
import postbox.spring.PostboxConsumer;
import postbox.spring.PostboxHandler;

@Service
@PostboxConsumer("billing")
public class Billing {
    private final JdbcClient jdbc;

    Billing(JdbcClient jdbc) {
        this.jdbc = jdbc;
    }

    @PostboxHandler
    public void bill(OrderPlaced order) {
        jdbc.sql("INSERT INTO invoices (order_id, total) VALUES (?, ?)").params(order.id(), order.total()).update();
    }
}
