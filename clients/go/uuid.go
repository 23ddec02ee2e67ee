package postbox

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"strings"
	"time"
)

// newUUID returns a version 7 UUID.
func newUUID() string {
	var id [16]byte
	binary.BigEndian.PutUint64(id[:], uint64(time.Now().UnixMilli())<<16)
	rand.Read(id[6:])
	return versioned(id, 7)
}

// toEventID returns the UUID that the inbox stores for an id, exactly as the SQL function to_event_id. Inboxes keep the
// result, so this rule must never change.
func toEventID(id string) (string, error) {
	if id == "" {
		return "", newError(ErrInvalidID, "pass the producer's id", "the event id is empty")
	}
	if uuid := parseUUID(id); uuid != "" {
		return uuid, nil
	}
	hash := sha256.Sum256([]byte(id))
	return versioned([16]byte(hash[:16]), 8), nil
}

// parseUUID reads PostgreSQL's notation: 32 hexadecimal digits, optionally in braces and with a hyphen after any group
// of four. It returns the usual form, or "" for any other text.
func parseUUID(text string) string {
	if strings.HasPrefix(text, "{") && strings.HasSuffix(text, "}") {
		text = text[1 : len(text)-1]
	}
	for group := range strings.SplitSeq(text, "-") {
		if group == "" || len(group)%4 != 0 {
			return ""
		}
	}
	id, err := hex.DecodeString(strings.ReplaceAll(text, "-", ""))
	if err != nil || len(id) != 16 {
		return ""
	}
	return formatUUID([16]byte(id))
}

func versioned(id [16]byte, version byte) string {
	id[6] = id[6]&0x0f | version<<4
	id[8] = id[8]&0x3f | 0x80
	return formatUUID(id)
}

func formatUUID(id [16]byte) string {
	digits := hex.EncodeToString(id[:])
	return digits[:8] + "-" + digits[8:12] + "-" + digits[12:16] + "-" + digits[16:20] + "-" + digits[20:]
}
