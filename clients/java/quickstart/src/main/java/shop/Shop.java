package shop;

import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.transaction.annotation.Transactional;
import postbox.AggregateId;
import postbox.EventType;
import postbox.spring.PostboxConsumer;
import postbox.spring.PostboxHandler;
import postbox.spring.PostboxTemplate;

@SpringBootApplication
@PostboxConsumer("billing")
public class Shop {
    @EventType(name = "order.placed", aggregate = "order")
    public record OrderPlaced(@AggregateId long id, long total) {}

    @Autowired JdbcClient jdbc;
    @Autowired PostboxTemplate postbox;

    @Transactional
    public void place(long id, long total) {
        jdbc.sql("INSERT INTO orders (id, total) VALUES (?, ?)").params(id, total).update();
        postbox.publish(new OrderPlaced(id, total));
    }

    @PostboxHandler
    public void bill(OrderPlaced order) {
        jdbc.sql("INSERT INTO invoices (order_id, total) VALUES (?, ?)").params(order.id(), order.total()).update();
    }

    public static void main(String[] args) {
        Shop shop = SpringApplication.run(Shop.class).getBean(Shop.class);
        if (args.length == 2) {
            shop.place(Long.parseLong(args[0]), Long.parseLong(args[1]));
        }
    }
}
