package shop;

import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.stereotype.Service;
import org.springframework.transaction.annotation.Transactional;

@Service
public class Orders {
    private final JdbcClient jdbc;

    Orders(JdbcClient jdbc) {
        this.jdbc = jdbc;
    }

    @Transactional
    public long place(String customer, int total) {
        long id = jdbc.sql("INSERT INTO orders (customer, total) VALUES (?, ?) RETURNING id")
            .params(customer, total).query(Long.class).single();
        jdbc.sql("SELECT postbox.publish('order', ?, 'order.placed', jsonb_build_object('customer', ?, 'total', ?))")
            .params(id, customer, total).query().singleValue();
        return id;
    }
}
