package shop;

import java.util.Map;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.http.HttpStatus;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.web.bind.annotation.*;
import org.springframework.web.server.ResponseStatusException;
import postbox.*;
import postbox.spring.PostboxHandler;
import postbox.spring.PostboxTemplate;

/**
 * An order service: POST /orders places an order, and a worker totals what each customer has spent.
 * If you kill and restart it at any moment, no order is lost, and none is placed or billed twice.
 */
@SpringBootApplication
@RestController
public class Orders {
    public record NewOrder(String customer, long total) {}

    @EventType(name = "order.placed", aggregate = "order")
    public record OrderPlaced(@AggregateId long id, String customer, long total) {}

    private final JdbcClient db;
    private final PostboxTemplate postbox;

    Orders(JdbcClient db, PostboxTemplate postbox) {
        this.db = db;
        this.postbox = postbox;
    }

    @Bean
    static FilterRegistrationBean<IdempotencyFilter> placeOnce(Postbox postbox, Transactions transactions) {
        var registration = new FilterRegistrationBean<>(new IdempotencyFilter(postbox, transactions, "order.place"));
        registration.addUrlPatterns("/orders");
        return registration;
    }

    /** Writes in the filter's transaction, which commits together with the stored response. */
    @PostMapping("/orders")
    @ResponseStatus(HttpStatus.CREATED)
    public Map<String, String> place(@RequestBody NewOrder order) {
        if (order.customer == null || !order.customer.matches("[^\0]{1,200}") || order.total <= 0) {
            throw new ResponseStatusException(HttpStatus.BAD_REQUEST);
        }
        long id = db.sql("INSERT INTO orders (customer, total) VALUES (?, ?) RETURNING id")
            .params(order.customer, order.total).query(Long.class).single();
        postbox.publish(new OrderPlaced(id, order.customer, order.total));
        postbox.audit("order", Long.toString(id), "placed", order);
        return Map.of("order", Long.toString(id));
    }

    /** Commits together with the record that its event is applied. */
    @PostboxHandler(consumer = "billing")
    public void bill(OrderPlaced order) {
        db.sql("INSERT INTO spent VALUES (?, ?) ON CONFLICT (customer) DO UPDATE SET total = spent.total + excluded.total")
            .params(order.customer, order.total).update();
    }

    @PostboxHandler(consumer = "billing", fallback = true)
    public void ignoreOtherTypes(Message message) {}

    public static void main(String... args) {
        SpringApplication.run(Orders.class, args);
    }
}
