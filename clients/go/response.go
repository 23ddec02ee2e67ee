package postbox

// This file buffers, stores and replays the responses of idempotent requests.

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
)

var errResponseTooLarge = errors.New("the response body exceeds 2 MiB; hint: respond with a reference to the content")

type response struct {
	status int
	header http.Header
	body   []byte
}

func (r *response) isSuccess() bool { return r.status >= 200 && r.status < 400 }

func (r *response) send(w http.ResponseWriter) {
	for name, values := range r.header {
		if name == "Set-Cookie" || name == "Vary" { // outer middleware may have set its own
			values = slices.Concat(w.Header()[name], values)
		}
		w.Header()[name] = values
	}
	w.WriteHeader(r.status)
	_, _ = w.Write(r.body) // a client that is gone retries with its key
}

// problem is a response of the middleware itself, as problem details (RFC 9457).
func problem(status int, detail string) *response {
	body, _ := json.Marshal(map[string]any{"status": status, "title": http.StatusText(status), "detail": detail})
	return &response{status, http.Header{"Content-Type": {"application/problem+json"}}, body}
}

// recorder has no Flush, Hijack or Unwrap, so that nothing reaches the client before the commit.
type recorder struct {
	response
	// pending is the map that the handler changes. As in net/http, changes after WriteHeader have no effect.
	pending http.Header
}

func capture(handler http.Handler, r *http.Request) *response {
	w := &recorder{pending: http.Header{}}
	handler.ServeHTTP(w, r)
	w.WriteHeader(http.StatusOK)
	// net/http would add this on its own, but a replay by a service in another language would not.
	if _, hasType := w.header["Content-Type"]; !hasType && len(w.body) > 0 && w.header.Get("Content-Encoding") == "" {
		w.header.Set("Content-Type", http.DetectContentType(w.body))
	}
	return &w.response
}

func (w *recorder) Header() http.Header { return w.pending }

func (w *recorder) WriteHeader(status int) {
	if !isStatus(status) { // net/http would panic only after the commit
		panic(fmt.Sprintf("invalid WriteHeader code %d", status))
	}
	if w.status == 0 && status >= 200 {
		w.status, w.header = status, w.pending.Clone()
	}
}

func (w *recorder) Write(data []byte) (int, error) {
	w.WriteHeader(http.StatusOK)
	if w.isSuccess() && len(w.body)+len(data) > bodyBytesMax {
		// One byte over the limit marks the response as too large.
		w.body = append(w.body, data[:min(len(data), bodyBytesMax+1-len(w.body))]...)
		return 0, errResponseTooLarge
	}
	w.body = append(w.body, data...)
	return len(data), nil
}

func isStatus(status int) bool { return status >= 100 && status <= 999 }

// storedResponse is the format that all of postbox's libraries share. A header value has one character per byte,
// because it need not be UTF-8.
type storedResponse struct {
	Status  int         `json:"status"`
	Headers [][2]string `json:"headers"`
	Body    []byte      `json:"body"`
}

func (r *response) encode() string {
	stored := storedResponse{Status: r.status, Headers: [][2]string{}, Body: append([]byte{}, r.body...)}
	for _, name := range slices.Sorted(maps.Keys(r.header)) {
		if strings.EqualFold(name, "Set-Cookie") { // a session must not be replayed to whoever sends the retry
			continue
		}
		for _, value := range r.header[name] {
			chars := make([]rune, len(value))
			for i := range chars {
				chars[i] = rune(value[i])
			}
			stored.Headers = append(stored.Headers, [2]string{strings.ToLower(name), string(chars)})
		}
	}
	text, _ := json.Marshal(stored) // strings and integers cannot fail
	return string(text)
}

func decodeResponse(text string) (*response, error) {
	var stored storedResponse
	if err := json.Unmarshal([]byte(text), &stored); err != nil {
		return nil, err
	}
	if !isStatus(stored.Status) || stored.Body == nil {
		return nil, errors.New("it has no status or no body")
	}
	header := http.Header{}
	for _, pair := range stored.Headers {
		var value []byte
		for _, char := range pair[1] {
			value = append(value, byte(char))
		}
		header.Add(pair[0], string(value))
	}
	header.Set("Idempotency-Replayed", "true")
	return &response{stored.Status, header, stored.Body}, nil
}
