package postbox_test

import (
	"regexp"
	"strings"
	"testing"

	"postbox"
	. "postbox/internal/testkit/expect"
)

// These tests have no MySQL server. This one notices a script with syntax that the splitter does not know.
func TestMySQLScriptsSplitIntoWholeStatements(t *testing.T) {
	comments := regexp.MustCompile(`(?m)^\s*--.*$`)
	whole := regexp.MustCompile(`(?s)^\s*(CREATE|ALTER|DROP|INSERT|UPDATE|DELETE|SET|COMMIT)\b`)
	definitions := regexp.MustCompile(`(?m)^CREATE `)
	for _, part := range []string{"outbox", "inbox", "requests", "queue"} {
		created := 0
		for _, statement := range Must(postbox.SchemaStatements("mysql", part)) {
			code := strings.TrimSpace(comments.ReplaceAllString(statement, ""))
			if !whole.MatchString(code) || strings.Contains(code, ";;") || strings.Contains(code, "DELIMITER") {
				t.Errorf("%s has the piece %q", part, statement)
			}
			if strings.HasPrefix(code, "CREATE ") {
				created++
			}
		}
		Equal(t, created, len(definitions.FindAllString(Must(postbox.SchemaSQL("mysql", part)), -1)))
	}
}
