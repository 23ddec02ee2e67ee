package integration

// These tests send requests that have no tenant, that change their tenant, or whose body is incomplete.

import (
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
	"postbox/postboxpgx"
)

// statuses sends one request for each header, all with one key.
func (s *stack) statuses(t *testing.T, headers ...string) string {
	var codes []int
	for _, header := range headers {
		codes = append(codes, s.send(t.Context(), "", header, "X-Request-Id: "+rand.Text()).Code)
	}
	return fmt.Sprint(codes)
}

func redirecting(t *testing.T, config *postbox.IdempotentConfig) (*stack, *Log) {
	pool, _ := Connect(t, nil)
	pb, log := Logged(postboxpgx.Driver(pool))

	handler := pb.Idempotent("order.place", config)(http.RedirectHandler("/receipt", http.StatusSeeOther))
	return &stack{Handler: handler, key: rand.Text()}, log
}

func TestAGuestIsServedAndKeepsItsResponse(t *testing.T) {
	for _, name := range []string{"Cookie", "X-Api-Key"} {
		s, log := redirecting(t, &postbox.IdempotentConfig{Tenant: userOf})
		Equal(t, s.statuses(t, name+": a", name+": a", name+": b", "Accept: */*"), "[303 303 422 422]")
		Equal(t, log.String(), "")
	}
}

func TestWithoutATenantOnlyTheSameCallerGetsTheResponse(t *testing.T) {
	noTenant := func(*http.Request) string { return "" }

	for _, config := range []*postbox.IdempotentConfig{nil, {Tenant: noTenant}} {
		for _, name := range []string{"Authorization", "Cookie", "X-Api-Key"} {
			pool, _ := Connect(t, nil)
			pb, log := Logged(postboxpgx.Driver(pool))

			calls := 0
			handler := pb.Idempotent("key.create", config)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				Must(pb.RequestTx(r.Context()))
				calls++
				io.WriteString(w, "a secret")
			}))

			s := stack{Handler: handler, key: rand.Text()}
			Equal(t, s.statuses(t, name+": a", name+": a", name+": b", "Accept: */*"), "[200 200 422 422]")

			s.key = rand.Text()
			Equal(t, s.statuses(t, "Accept: */*", "Accept: */*", name+": b"), "[200 200 422]")

			Equal(t, calls, 2)
			Equal(t, log.String(), "")
		}
	}
}

func TestWithoutATenantNobodyGetsAStoredResponseThatIsNotBound(t *testing.T) {
	const unbind = `
		UPDATE postbox.request
		SET response = response -> 'bound' -> 'response'
		WHERE key = $1`

	pool, _ := Connect(t, nil)
	s, _ := redirecting(t, nil)
	Equal(t, s.statuses(t, "Accept: */*"), "[303]")

	Equal(t, Must(pool.Exec(t.Context(), unbind, s.key)).RowsAffected(), 1)
	Equal(t, s.statuses(t, "Accept: */*", "Cookie: b"), "[422 422]")
}

func TestALoginAndALogoutAreServed(t *testing.T) {
	pool, _ := Connect(t, nil)
	ann := "ann"
	guest := "anonymous"

	for before, after := range map[*string]*string{new(string): &ann, &guest: &ann, &ann: nil} {
		var user *string
		calls := 0
		pb, log := Logged(postboxpgx.Driver(pool))
		once := pb.Idempotent("session", &postbox.IdempotentConfig{Tenant: func(*http.Request) string { return *user }})

		loadSession := around(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
			user = before
			next.ServeHTTP(w, r)
		})
		handler := loadSession(once(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			Must(pb.RequestTx(r.Context()))
			user = after
			calls++
		})))

		s := stack{Handler: handler, key: rand.Text()}
		Equal(t, s.statuses(t, "X-Device: a", "X-Device: a", "X-Device: b"), "[200 200 422]")
		Equal(t, calls, 1)
		Equal(t, strings.Contains(log.String(), "the tenant changed"), *before != "")
	}
}

func TestABodyThatMayBeIncompleteIsRefused(t *testing.T) {
	shorten := around(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		r.Body = io.NopCloser(strings.NewReader("plain"))
		next.ServeHTTP(w, r)
	})

	s, log := redirecting(t, nil)
	empty := s.send(t.Context(), "", "Transfer-Encoding: chunked")

	s.key = rand.Text()
	s.Handler = shorten(s.Handler)
	Equal(t, fmt.Sprint(empty.Code, s.send(t.Context(), "encrypted").Code), "411 500")
	Equal(t, strings.Count(log.String(), "hint:"), 2)
}

func TestAShortenedBodyIsServedWithItsNewLength(t *testing.T) {
	shorten := around(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		r.Body = io.NopCloser(strings.NewReader("plain"))
		r.ContentLength = int64(len("plain"))
		next.ServeHTTP(w, r)
	})

	s, _ := redirecting(t, nil)
	s.Handler = shorten(s.Handler)
	Equal(t, s.send(t.Context(), "encrypted").Code, http.StatusSeeOther)
}
