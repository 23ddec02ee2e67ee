package integration

// These tests send requests whose tenant or body is in doubt.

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

func redirecting(t *testing.T, isStrict bool, config *postbox.IdempotentConfig) (*stack, *Log) {
	pool, _ := Connect(t, nil)
	pb, log := Logged(postboxpgx.Driver(pool), isStrict)

	handler := pb.Idempotent("order.place", config)(http.RedirectHandler("/receipt", http.StatusSeeOther))
	return &stack{shop: shop{Handler: handler, key: rand.Text()}}, log
}

func TestAGuestIsServedAndKeepsItsResponse(t *testing.T) {
	for _, isStrict := range []bool{false, true} {
		for _, name := range []string{"Cookie", "X-Api-Key"} {
			s, log := redirecting(t, isStrict, &postbox.IdempotentConfig{Tenant: userOf})
			Equal(t, s.statuses(t, name+": a", name+": a", name+": b", "Accept: */*"), "[303 303 422 422]")
			Equal(t, log.String(), "")
		}
	}
}

func TestCredentialsWithoutATenantAreLoggedAndBoundIfStrict(t *testing.T) {
	for isStrict, want := range map[bool]string{false: "[303 303 303]", true: "[303 303 422]"} {
		s, log := redirecting(t, isStrict, nil)
		Equal(t, s.statuses(t, "Cookie: a", "Cookie: a", "Cookie: b"), want)
		Equal(t, strings.Count(log.String(), "IdempotentConfig.Tenant"), 1)

		s.key = rand.Text()
		Equal(t, s.statuses(t, "Accept: */*", "Accept: */*", "Cookie: b"), want)
	}
}

func TestALoginAndALogoutAreServed(t *testing.T) {
	pool, _ := Connect(t, nil)
	ann := "ann"
	guest := "anonymous"

	for before, after := range map[*string]*string{new(string): &ann, &guest: &ann, &ann: nil} {
		var user *string
		calls := 0
		pb, log := Logged(postboxpgx.Driver(pool), true)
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

		s := stack{shop: shop{Handler: handler, key: rand.Text()}}
		Equal(t, s.statuses(t, "X-Device: a", "X-Device: a", "X-Device: b"), "[200 200 422]")
		Equal(t, calls, 1)
		Contains(t, log.String(), "the tenant changed")
	}
}

func TestOnlyAStrictClientRefusesADoubtfulBody(t *testing.T) {
	shorten := around(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		r.Body = io.NopCloser(strings.NewReader("plain"))
		next.ServeHTTP(w, r)
	})

	for isStrict, want := range map[bool]string{false: "303 303", true: "411 500"} {
		s, log := redirecting(t, isStrict, nil)
		empty := s.send(t.Context(), "", "Transfer-Encoding: chunked")

		s.key = rand.Text()
		s.Handler = shorten(s.Handler)
		Equal(t, fmt.Sprint(empty.Code, s.send(t.Context(), "encrypted").Code), want)
		Equal(t, strings.Count(log.String(), "hint:"), 2)
	}
}
