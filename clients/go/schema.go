package postbox

import (
	"embed"
	"fmt"
	"regexp"
	"strings"
)

//go:embed schema/*/*.sql
var schemaFiles embed.FS

// SchemaSQL returns the output of `postbox migrate PART --print`, which installs a part of the schema "postbox".
//
// database is "postgres", "mysql" or "sqlite". part is "outbox", "inbox", "requests", "audit" (not on MySQL) or "queue"
// (not on SQLite), which includes the inbox. MySQL's script is for its command-line client. To run a script through a
// driver, use [SchemaStatements].
func SchemaSQL(database, part string) (string, error) {
	script, err := schemaFiles.ReadFile("schema/" + database + "/" + part + ".sql")
	if err != nil {
		return "", fmt.Errorf("postbox: the database %q has no schema part %q", database, part)
	}
	return string(script), nil
}

// SchemaStatements returns [SchemaSQL] in pieces that a driver can execute, for a migration tool. Execute them in
// order, in one transaction. On PostgreSQL and SQLite, the only piece is the whole script.
func SchemaStatements(database, part string) ([]string, error) {
	script, err := SchemaSQL(database, part)
	if err != nil {
		return nil, err
	}
	if database == "mysql" {
		return splitMySQL(script), nil
	}
	return []string{script}, nil
}

// splitMySQL does what the command-line client does. It knows only the syntax of postbox's own scripts.
func splitMySQL(script string) (statements []string) {
	// A comment, a string or a DELIMITER command can hold semicolons that end nothing.
	tokens := regexp.MustCompile(`(?m)--(?: .*)?$|'(?:[^'\\]|\\.)*'|^DELIMITER \S+$|;+`)
	delimiter, start := ";", 0
	for _, at := range tokens.FindAllStringIndex(script, -1) {
		token := script[at[0]:at[1]]
		if next, isCommand := strings.CutPrefix(token, "DELIMITER "); isCommand {
			delimiter, start = next, at[1]
		} else if token == delimiter {
			statements = append(statements, strings.TrimSpace(script[start:at[0]]))
			start = at[1]
		}
	}
	return statements
}
