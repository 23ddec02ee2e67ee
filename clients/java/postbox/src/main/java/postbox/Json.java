package postbox;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.core.JsonFactory;
import com.fasterxml.jackson.core.JsonGenerator;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.core.StreamReadConstraints;
import com.fasterxml.jackson.core.json.JsonWriteFeature;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.JsonMappingException;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.ObjectReader;
import com.fasterxml.jackson.databind.ObjectWriter;
import com.fasterxml.jackson.databind.SerializationFeature;
import com.fasterxml.jackson.databind.exc.InvalidDefinitionException;
import com.fasterxml.jackson.databind.exc.ValueInstantiationException;
import com.fasterxml.jackson.databind.json.JsonMapper;
import com.fasterxml.jackson.datatype.jsr310.JavaTimeModule;
import java.io.IOException;
import java.io.StringWriter;
import java.io.UncheckedIOException;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.stream.Collectors;

/** Converts payloads with the application's mapper, and postbox's own documents with a fixed one. */
final class Json {
    /** Checks only the syntax, as the databases do. */
    private static final JsonFactory SYNTAX = JsonFactory.builder()
        .streamReadConstraints(StreamReadConstraints.builder()
            .maxNestingDepth(Integer.MAX_VALUE)
            .maxNumberLength(Integer.MAX_VALUE)
            .maxStringLength(Integer.MAX_VALUE)
            .maxNameLength(Integer.MAX_VALUE)
            .build())
        .disable(JsonFactory.Feature.CANONICALIZE_FIELD_NAMES)
        .build();

    /** Has a fixed list of modules, so that another jar on the class path cannot change the payloads. */
    static final ObjectMapper OWN = JsonMapper.builder()
        .addModule(new JavaTimeModule())
        .disable(SerializationFeature.WRITE_DATES_AS_TIMESTAMPS, SerializationFeature.WRITE_DURATIONS_AS_TIMESTAMPS)
        .build();

    private final ObjectWriter writer;
    private final ObjectReader reader;

    Json(ObjectMapper application) {
        ObjectMapper mapper = new PayloadMapper(application);
        // Jackson would write NaN as a string. Without the quotes, it fails the syntax check.
        JsonGenerator.Feature quoteNan = JsonWriteFeature.WRITE_NAN_AS_STRINGS.mappedFeature();
        writer = mapper.writer().without(quoteNan);
        // A producer may add fields. A missing or fractional number must not become 0 or be cut off.
        reader = mapper.reader()
            .without(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES, DeserializationFeature.ACCEPT_FLOAT_AS_INT)
            .with(DeserializationFeature.FAIL_ON_NULL_FOR_PRIMITIVES, DeserializationFeature.FAIL_ON_TRAILING_TOKENS);
    }

    String write(Object value) throws InvalidEventException {
        String text;
        try {
            text = writer.writeValueAsString(value);
        } catch (IOException error) {
            String reason = error instanceof InvalidDefinitionException known ? ": " + known.getOriginalMessage() : "";
            String problem = "cannot write " + value.getClass().getName() + " as JSON" + reason;
            throw new InvalidEventException(problem, "22P02", error);
        }
        check(text);
        return text;
    }

    /** Drops the exceptions of Jackson that quote the payload, because the worker logs and stores the error. */
    <T> T read(byte[] payload, Class<T> type) {
        String problem = "the payload does not fit " + type.getName();
        T value;
        try {
            value = reader.forType(type).readValue(payload);
        } catch (InvalidDefinitionException error) {
            throw new BadMessageException(problem + ": " + error.getOriginalMessage(), null);
        } catch (ValueInstantiationException error) {
            throw new BadMessageException(problem, error.getCause());
        } catch (JsonMappingException error) {
            String path = error.getPath().stream()
                .map(step -> step.getFieldName() != null ? step.getFieldName() : Integer.toString(step.getIndex()))
                .collect(Collectors.joining("/"));
            throw new BadMessageException(problem + ": the value at /" + path + " is missing or invalid", null);
        } catch (IOException error) {
            throw new BadMessageException(problem + ": it is not valid JSON", null);
        }
        if (value == null) {
            throw new BadMessageException(problem + ": it is null", null);
        }
        return value;
    }

    static void check(String text) throws InvalidEventException {
        boolean valid;
        try (JsonParser parser = SYNTAX.createParser(text)) {
            valid = parser.nextToken() != null && parser.skipChildren().nextToken() == null;
        } catch (IOException error) {
            valid = false;
        }
        if (!valid) {
            throw new InvalidEventException("the value is not valid JSON, or contains NaN or infinity", "22P02", null);
        }
    }

    static String writeOwn(Object value) {
        StringWriter text = new StringWriter();
        try {
            OWN.writeValue(text, value);
        } catch (IOException impossible) {
            throw new UncheckedIOException(impossible);
        }
        return text.toString();
    }

    /** Reads an object as headers: a value that is not a string becomes its JSON text, and a null is omitted. */
    static Map<String, String> headers(String object) {
        Map<String, String> headers = new LinkedHashMap<>();
        members(object.getBytes(UTF_8)).forEach((name, member) -> {
            if (!member.json().equals("null")) {
                headers.put(name, member.text());
            }
        });
        return headers;
    }

    /** Splits an object into its members, each of which keeps its exact text. */
    static Map<String, Member> members(byte[] object) {
        char[] text = new String(object, UTF_8).toCharArray();
        Map<String, Member> members = new LinkedHashMap<>();
        try (JsonParser parser = SYNTAX.createParser(text)) {
            boolean isObject = parser.nextToken() == JsonToken.START_OBJECT;
            while (isObject && parser.nextToken() == JsonToken.FIELD_NAME) {
                String name = parser.currentName();
                boolean isString = parser.nextToken() == JsonToken.VALUE_STRING;
                int start = (int) parser.currentTokenLocation().getCharOffset();
                parser.skipChildren().finishToken();
                String json = new String(text, start, (int) parser.currentLocation().getCharOffset() - start);
                members.put(name, new Member(json, isString ? parser.getText() : json));
            }
            if (isObject && parser.nextToken() == null) {
                return members;
            }
        } catch (IOException error) {
            throw new BadMessageException("the message contains invalid JSON", null);
        }
        throw new BadMessageException("the message contains JSON that is not an object", null);
    }

    /** A value as JSON, and as text, in which a string has no quotes. */
    record Member(String json, String text) {}
}
