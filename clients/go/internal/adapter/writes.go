package adapter

import "regexp"

var (
	// inert matches comments, literals and quoted names.
	inert = regexp.MustCompile(
		`(?s)--[^\n]*|/\*.*?\*/|'(?:\\.|[^'])*'|"[^"]*"|\x60[^\x60]*\x60|\$([A-Za-z_]\w*)?\$.*?\$([A-Za-z_]\w*)?\$`)
	// write matches a verb that begins a statement, or that stands in or after a common table expression.
	write = regexp.MustCompile(`(?i)(^|;)\s*(insert|update|delete|merge|replace|truncate)\b|` +
		`(^|;)\s*with\b[^;]*[()]\s*(insert\s+into|update\s[^;()]*\bset|delete\s+from|merge\s+into)\b`)
)

// IsWrite reports whether SQL evidently changes rows. It cannot see into functions or procedures.
func IsWrite(text string) bool {
	return write.MatchString(inert.ReplaceAllString(text, " "))
}
