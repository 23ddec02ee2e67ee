// Package integration tests the packages postbox and postboxsql on PostgreSQL. It is apart from them, because a user's
// `go mod tidy` downloads what the tests of each imported package need.
package integration

import (
	"os"
	"testing"

	. "postbox/internal/testkit"
)

func TestMain(m *testing.M) {
	if name := os.Getenv(programVariable); name != "" { // a child process of the signal tests
		runProgram(name, os.Args[1], os.Args[2], os.Args[3])
		return
	}

	Main(m)
}
