package postbox;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.nio.ByteBuffer;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.HexFormat;
import java.util.UUID;
import java.util.regex.Pattern;

/** Creates event ids, and maps other systems' ids to UUIDs exactly as the SQL function {@code to_event_id} does. */
final class EventIds {
    private static final String DIGITS = "(\\p{XDigit}{4}-?){7}\\p{XDigit}{4}";
    /** PostgreSQL's notation: optionally in braces, and with a hyphen after any group of four digits. */
    private static final Pattern NOTATION = Pattern.compile(DIGITS + "|\\{" + DIGITS + "}");

    private EventIds() {}

    /** Returns a UUIDv7: 48 bits of milliseconds, and then random bits. */
    static UUID create() {
        UUID random = UUID.randomUUID();
        long high = System.currentTimeMillis() << 16 | 0x7000 | random.getMostSignificantBits() & 0xfff;
        return new UUID(high, random.getLeastSignificantBits());
    }

    /** Inboxes store the result, so this rule must never change. */
    static UUID of(String id) throws InvalidIdException {
        if (id == null || id.isEmpty()) {
            throw new InvalidIdException("the event id is empty; hint: pass the id that the producer gave it", null);
        }
        byte[] bytes;
        if (NOTATION.matcher(id).matches()) {
            bytes = HexFormat.of().parseHex(id.replaceAll("[-{}]", ""));
        } else {
            bytes = sha256().digest(id.getBytes(UTF_8));
            bytes[6] = (byte) (bytes[6] & 0x0f | 0x80); // version 8
            bytes[8] = (byte) (bytes[8] & 0x3f | 0x80); // the variant of RFC 9562
        }
        ByteBuffer halves = ByteBuffer.wrap(bytes);
        return new UUID(halves.getLong(), halves.getLong());
    }

    static MessageDigest sha256() {
        try {
            return MessageDigest.getInstance("SHA-256");
        } catch (NoSuchAlgorithmException impossible) {
            throw new AssertionError(impossible);
        }
    }
}
