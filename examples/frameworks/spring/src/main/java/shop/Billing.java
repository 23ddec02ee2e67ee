package shop;

import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.stereotype.Service;
import postbox.spring.PostboxHandler;

@Service
public class Billing {
    private final JdbcClient jdbc;

    Billing(JdbcClient jdbc) {
        this.jdbc = jdbc;
    }

    @PostboxHandler(consumer = "billing")
    public void bill(OrderPlaced order) {
        jdbc.sql("INSERT INTO invoices (order_id, total) VALUES (?, ?)").params(order.id(), order.total()).update();
    }
}
