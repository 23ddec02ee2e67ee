package tests

// `tasks released-tests` puts this file beside a release's tests, which expect a migrated database in DATABASE_URL.

import (
	"os"
	"testing"

	"postbox/internal/testkit"
)

type withDatabaseURL struct{ *testing.M }

func (m withDatabaseURL) Run() int {
	os.Setenv("DATABASE_URL", testkit.ExampleURL())
	return m.M.Run()
}

func TestMain(m *testing.M) { testkit.Main(withDatabaseURL{m}) }
