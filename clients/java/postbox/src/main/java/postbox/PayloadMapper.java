package postbox;

import com.fasterxml.jackson.annotation.JsonFormat;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.databind.BeanDescription;
import com.fasterxml.jackson.databind.BeanProperty;
import com.fasterxml.jackson.databind.DeserializationConfig;
import com.fasterxml.jackson.databind.DeserializationContext;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.JsonDeserializer;
import com.fasterxml.jackson.databind.JsonMappingException;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.SerializationFeature;
import com.fasterxml.jackson.databind.deser.BeanDeserializerModifier;
import com.fasterxml.jackson.databind.deser.std.DelegatingDeserializer;
import com.fasterxml.jackson.databind.module.SimpleModule;
import com.fasterxml.jackson.datatype.jsr310.deser.InstantDeserializer;
import java.io.IOException;
import java.math.BigDecimal;

/** A copy of the application's mapper that keeps decimals and times from changing between languages. */
final class PayloadMapper extends ObjectMapper {
    private static final long serialVersionUID = 1L;

    PayloadMapper(ObjectMapper application) {
        super(application);
        // Most JSON parsers would round a number to a double.
        configOverride(BigDecimal.class).setFormat(JsonFormat.Value.forShape(JsonFormat.Shape.STRING));
        disable(DeserializationFeature.ADJUST_DATES_TO_CONTEXT_TIME_ZONE);
        if (!isEnabled(SerializationFeature.WRITE_DATES_AS_TIMESTAMPS)) {
            registerModule(new SimpleModule().setDeserializerModifier(new TimesAsText()));
        }
    }

    private static final class TimesAsText extends BeanDeserializerModifier {
        private static final long serialVersionUID = 1L;

        @Override
        public JsonDeserializer<?> modifyDeserializer(
                DeserializationConfig config, BeanDescription bean, JsonDeserializer<?> usual) {
            return usual instanceof InstantDeserializer ? new WithoutNumbers(usual) : usual;
        }
    }

    /** A number does not say whether it counts seconds or milliseconds, so its field must ask for one. */
    private static final class WithoutNumbers extends DelegatingDeserializer {
        private static final long serialVersionUID = 1L;

        WithoutNumbers(JsonDeserializer<?> usual) {
            super(usual);
        }

        @Override
        protected JsonDeserializer<?> newDelegatingInstance(JsonDeserializer<?> usual) {
            return new WithoutNumbers(usual);
        }

        @Override
        public JsonDeserializer<?> createContextual(DeserializationContext context, BeanProperty field)
                throws JsonMappingException {
            JsonDeserializer<?> own = super.createContextual(context, field);
            return findFormatOverrides(context, field, handledType()).getShape().isNumeric() ? own.getDelegatee() : own;
        }

        @Override
        public Object deserialize(JsonParser parser, DeserializationContext context) throws IOException {
            return parser.currentToken().isNumeric()
                ? context.handleUnexpectedToken(handledType(), parser)
                : super.deserialize(parser, context);
        }
    }
}
