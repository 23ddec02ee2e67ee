package postbox

// This file buffers a handler's response, and decides whether it is complete.

import (
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"sync"
)

var (
	errResponseTooLarge = errors.New("the response body exceeds 2 MiB; hint: respond with a reference to the content")
	errResponseCut      = errors.New("the handler began a successful response, and then reported an error")
	errResponseLength   = errors.New("the response body does not have its Content-Length")
	errResponseEnded    = errors.New("postbox: the request already has a response")
)

// recorder has no Flush, Hijack or Unwrap, so that nothing reaches the client before the commit.
type recorder struct {
	// pending is the map that the handler changes. As in net/http, changes after WriteHeader have no effect.
	pending http.Header

	// A timeout middleware and its handler can both write.
	mutex sync.Mutex
	response
	hasEnded bool
	flaw     error
}

// capture returns the first response. If that is a success, the error says why it must not be stored.
func capture(handler http.Handler, r *http.Request) (*response, error) {
	w := &recorder{pending: http.Header{}}
	handler.ServeHTTP(w, r)

	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.isImplicit = w.status == 0
	w.start(http.StatusOK)
	w.hasEnded = true

	// net/http would add this on its own, but a replay by a service in another language would not.
	if _, hasType := w.header["Content-Type"]; !hasType && len(w.body) > 0 && w.header.Get("Content-Encoding") == "" {
		w.header.Set("Content-Type", http.DetectContentType(w.body))
	}

	length, err := strconv.Atoi(w.header.Get("Content-Length"))
	hasBody := r.Method != http.MethodHead && w.status != http.StatusNoContent && w.status != http.StatusNotModified
	if w.flaw == nil && err == nil && hasBody && length != len(w.body) {
		w.flaw = errResponseLength
	}
	return &w.response, w.flaw
}

func (w *recorder) Header() http.Header { return w.pending }

func (w *recorder) WriteHeader(status int) {
	if !isStatus(status) { // net/http would panic only after the commit
		panic(fmt.Sprintf("invalid WriteHeader code %d", status))
	}

	w.mutex.Lock()
	defer w.mutex.Unlock()

	switch {
	case status < http.StatusOK || status == w.status || w.hasEnded:
	case w.status == 0:
		w.start(status)
	case !w.isSuccess(): // a second response must not add to the first one's body
		w.hasEnded = true
	case status >= http.StatusBadRequest: // such as from a middleware that has recovered from a panic
		w.hasEnded = true
		w.flaw = errResponseCut
	}
}

func (w *recorder) Write(data []byte) (int, error) {
	w.mutex.Lock()
	defer w.mutex.Unlock()

	w.start(http.StatusOK)
	if w.hasEnded {
		return 0, errResponseEnded
	}
	if w.isSuccess() && len(w.body)+len(data) > bodyBytesMax {
		w.flaw = errResponseTooLarge
		return 0, w.flaw
	}

	w.body = append(w.body, data...)
	return len(data), nil
}

func (w *recorder) start(status int) {
	if w.status == 0 {
		w.status = status
		w.header = w.pending.Clone()
	}
}
