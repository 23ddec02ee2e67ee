package manual;

import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.util.Base64;
import java.util.Map;
import java.util.concurrent.Callable;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.http.HttpStatus;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RequestHeader;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.bind.annotation.RestController;
import postbox.BadSignatureException;
import postbox.IdempotencyFilter;
import postbox.Message;
import postbox.Postbox;
import postbox.Transactions;
import postbox.WebhookVerifier;
import postbox.spring.PostboxTemplate;

/** The Spring examples of the library's page, and some routes that the filter must refuse or hold back. */
@SpringBootApplication
@RestController
class Shop {
    static final byte[] WEBHOOK_KEY = new byte[32];

    @Autowired Invoices invoices;
    @Autowired PostboxTemplate postbox;
    @Autowired Postbox core;
    private final WebhookVerifier verifier =
        new WebhookVerifier("whsec_" + Base64.getEncoder().encodeToString(WEBHOOK_KEY));

    @Transactional
    public void place(long id, long total) {
        postbox.publish(new OrderPlaced(id, total));
    }

    @PostMapping("/hooks/postbox")
    @Transactional
    public void receive(@RequestHeader Map<String, String> headers, @RequestBody byte[] body) {
        verifier.verify(headers, body);
        Message message = core.decode(headers, body, null);
        if (postbox.once("hooks", message.eventId())) {
            OrderPlaced order = message.json(OrderPlaced.class);
            invoices.save(new Invoice(order.id(), order.total()));
        }
    }

    @ExceptionHandler(BadSignatureException.class)
    @ResponseStatus(HttpStatus.UNAUTHORIZED)
    void refuse() {}

    @Bean
    static FilterRegistrationBean<IdempotencyFilter> placeOnce(Postbox postbox, Transactions transactions) {
        var filter = new IdempotencyFilter(postbox, transactions, "order.place")
            .withTenant(HttpServletRequest::getRemoteUser);
        var registration = new FilterRegistrationBean<>(filter);
        registration.addUrlPatterns("/orders/*");
        return registration;
    }

    @PostMapping("/orders")
    public long post(@RequestParam long id, @RequestParam long total) {
        postbox.publish(new OrderPlaced(id, total));
        postbox.audit("order", Long.toString(id), "placed", Map.of("total", total));
        return id;
    }

    @PostMapping("/orders/redirect")
    public void redirect(@RequestParam long id, HttpServletResponse response) throws IOException {
        invoices.save(new Invoice(id, 1));
        response.sendRedirect("/thanks");
    }

    @PostMapping("/orders/error")
    public void error(HttpServletResponse response) throws IOException {
        place(1, 1);
        response.sendError(403);
    }

    @PostMapping("/orders/later")
    public Callable<String> later() {
        place(1, 1);
        return () -> "later";
    }

    @PostMapping("/orders/large")
    public byte[] large() {
        place(1, 1);
        return new byte[3 << 20];
    }
}
