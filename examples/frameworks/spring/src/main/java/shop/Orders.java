package shop;

import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.stereotype.Service;
import org.springframework.transaction.annotation.Transactional;
import postbox.spring.PostboxTemplate;

@Service
public class Orders {
    private final JdbcClient jdbc;
    private final PostboxTemplate postbox;

    Orders(JdbcClient jdbc, PostboxTemplate postbox) {
        this.jdbc = jdbc;
        this.postbox = postbox;
    }

    @Transactional
    public long place(String customer, int total) {
        long id = jdbc.sql("INSERT INTO orders (customer, total) VALUES (?, ?) RETURNING id")
            .params(customer, total).query(Long.class).single();
        postbox.publish(new OrderPlaced(id, customer, total));
        return id;
    }
}
