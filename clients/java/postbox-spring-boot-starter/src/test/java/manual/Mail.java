package manual;

import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.springframework.stereotype.Service;
import postbox.Message;
import postbox.spring.PostboxConsumer;
import postbox.spring.PostboxHandler;

@Service
@PostboxConsumer("mail")
class Mail {
    static final Map<String, String> SENT = new ConcurrentHashMap<>();

    @PostboxHandler(withoutTransaction = true)
    public void confirm(OrderPlaced order, Message message) {
        sendMail("Thank you for order " + order.id(), message.eventId());
    }

    private static void sendMail(String text, String idempotencyKey) {
        SENT.put(idempotencyKey, text);
    }
}
