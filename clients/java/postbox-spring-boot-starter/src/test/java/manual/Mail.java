package manual;

import java.time.Duration;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.stereotype.Service;
import postbox.Message;
import postbox.PauseConsumerException;
import postbox.spring.PostboxConsumer;
import postbox.spring.PostboxHandler;

@Service
@PostboxConsumer(value = "mail", order = "none")
class Mail {
    @Autowired MailService mails;

    @PostboxHandler(withoutTransaction = true)
    public void confirm(OrderPlaced order, Message message) {
        if (mails.isOverQuota()) {
            throw new PauseConsumerException(Duration.ofMinutes(1), "the mail service's quota is used up");
        }
        mails.send("Thank you for order " + order.id(), message.eventId());
    }
}
