package manual;

import java.time.Duration;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.stereotype.Service;
import postbox.Message;
import postbox.RetryLaterException;
import postbox.spring.PostboxConsumer;
import postbox.spring.PostboxHandler;

@Service
@PostboxConsumer("billing")
class Billing {
    @Autowired Invoices invoices;
    @Autowired TaxService taxes;

    @PostboxHandler
    public void bill(OrderPlaced order, Message message) {
        if (!taxes.isUp(order)) {
            throw new RetryLaterException(Duration.ofSeconds(30), "the tax service is down");
        }
        invoices.save(new Invoice(order.id(), order.total()));
    }

    @PostboxHandler(type = "order.deleted")
    public void cancel(Message message) {
        invoices.deleteById(Long.valueOf(message.aggregateId()));
    }
}
