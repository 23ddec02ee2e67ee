package manual;

import org.springframework.stereotype.Service;

/** Is down for an order with a negative total. */
@Service
class TaxService {
    boolean isUp(OrderPlaced order) {
        return order.total() >= 0;
    }
}
