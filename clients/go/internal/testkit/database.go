// Package testkit gives the tests of all modules a PostgreSQL database, and stands in for the receiver.
package testkit

import (
	"context"
	"crypto/rand"
	"errors"
	"flag"
	"fmt"
	"net/url"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"postbox"
	"postbox/internal/testkit/expect"
)

const (
	urlVariable = "TEST_DATABASE_URL"
	missingURL  = urlVariable + " is not set; hint: set it to the postgres:// URL of a user who may create databases"

	// setupTimeout ends the wait for a silent server, and is long enough for a busy one.
	setupTimeout = 2 * time.Minute
)

// packageURL names the database that the tests of one package share.
var packageURL string

// suite is a [testing.M].
type suite interface{ Run() int }

// Main is the TestMain of a package that needs PostgreSQL. It runs the tests on a new database with all of postbox's
// parts, and then drops it.
func Main(m suite) {
	if err := run(m); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run(m suite) error {
	if os.Getenv(urlVariable) == "" {
		return runWithoutDatabase(m)
	}

	address, drop, err := create()
	if err != nil {
		return err
	}
	if err := install(address); err != nil {
		return errors.Join(err, drop())
	}

	packageURL = address
	m.Run()
	return drop()
}

func runWithoutDatabase(m suite) error {
	if isRequired() {
		return errors.New("TEST_REQUIRE_DATABASES is 1, but " + missingURL)
	}

	flag.Parse()

	// The examples need a database too, and an example cannot skip itself.
	skip := flag.Lookup("test.skip").Value
	if err := skip.Set(strings.TrimSuffix("^Example|"+skip.String(), "|")); err != nil {
		return err
	}

	// Without -v, `go test ./...` hides the output of a package that passes.
	output := os.Stderr
	if terminal, err := os.OpenFile("/dev/tty", os.O_WRONLY, 0); err == nil {
		defer terminal.Close()
		output = terminal
	}
	fmt.Fprintln(output, "skipping the tests that need PostgreSQL: "+missingURL)

	m.Run()
	return nil
}

func isRequired() bool { return os.Getenv("TEST_REQUIRE_DATABASES") == "1" }

// skipWithoutServer reads both variables again, because Go's test cache only notices those that a test reads.
func skipWithoutServer(t *testing.T) {
	t.Helper()
	if os.Getenv(urlVariable) == "" && !isRequired() {
		t.Skip(missingURL)
	}
}

// DatabaseURL returns the URL of the package's database, or skips the test if there is no server.
func DatabaseURL(t *testing.T) string {
	t.Helper()
	skipWithoutServer(t)
	return ExampleURL()
}

// ExampleURL is [DatabaseURL] for examples, which [Main] runs only if there is a server.
func ExampleURL() string {
	if packageURL == "" {
		panic("there is no test database; hint: call testkit.Main in the package's TestMain")
	}
	return packageURL
}

// EmptyDatabaseURL creates a database without postbox for one test. It skips as [DatabaseURL] does.
func EmptyDatabaseURL(t *testing.T) string {
	t.Helper()
	skipWithoutServer(t)

	address, drop, err := create()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { expect.Check(drop()) })
	return address
}

func create() (address string, drop func() error, err error) {
	server := os.Getenv(urlVariable)
	own, err := url.Parse(server)
	if err != nil || !strings.HasPrefix(own.Scheme, "postgres") {
		return "", nil, errors.New(urlVariable + " is not a postgres:// URL") // its value can hold a password
	}
	if own.Query().Has("dbname") || own.Query().Has("database") {
		// The parameter would win over the path, and lead the tests into that database.
		return "", nil, errors.New(urlVariable + " names its database in a parameter; hint: name it in the path")
	}

	name := "postbox_test_" + strings.ToLower(rand.Text())
	if err := execute(server, "CREATE DATABASE "+name); err != nil {
		return "", nil, fmt.Errorf("cannot create a database with %s: %w", urlVariable, err)
	}

	own.Path = "/" + name
	return own.String(), func() error { return execute(server, "DROP DATABASE "+name+" (FORCE)") }, nil
}

func install(address string) error {
	for _, part := range []string{"outbox", "queue", "requests", "audit"} {
		if err := execute(address, expect.Must(postbox.SchemaSQL("postgres", part))); err != nil {
			return fmt.Errorf("cannot install the part %s: %w", part, err)
		}
	}
	return nil
}

func execute(address, script string) error {
	ctx, cancel := context.WithTimeout(context.Background(), setupTimeout)
	defer cancel()

	conn, err := pgx.Connect(ctx, address)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)

	_, err = conn.Exec(ctx, script)
	return err
}
