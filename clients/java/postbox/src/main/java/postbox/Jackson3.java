package postbox;

import tools.jackson.databind.json.JsonMapper;

/** Lets Jackson 3 convert payloads. This is not a method of {@link Postbox}, because the dependency is optional. */
public final class Jackson3 {
    private Jackson3() {}

    /** Returns a copy of {@code postbox} that uses this mapper, under the rules of {@link Postbox#withObjectMapper}. */
    public static Postbox withMapper(Postbox postbox, JsonMapper mapper) {
        return postbox.withCodec(new Jackson3Codec(mapper));
    }
}
