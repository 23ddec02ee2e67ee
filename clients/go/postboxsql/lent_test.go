package postboxsql

import (
	"database/sql"
	"fmt"
	"testing"

	. "postbox/internal/testkit/expect"
)

func TestAMissingPrivateFieldIsNamed(t *testing.T) {
	Is(t, ErrorOf(intercept(&sql.Tx{})), nil)

	for _, changed := range []any{&struct{}{}, &struct{ txi int }{1}} {
		Contains(t, fmt.Sprint(ErrorOf(intercept(changed))), "lacks the field txi")
	}
}
