package postbox

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"net/http"
	"os"
	"testing"

	. "postbox/internal/testkit/expect"
)

func TestACallerIsTheSameInAllLibraries(t *testing.T) {
	var shared struct {
		Ignored  string
		Examples []struct {
			Key     string
			Headers map[string]string
			Caller  string
		}
	}
	Check(json.Unmarshal(Must(os.ReadFile("../conformance/callers.json")), &shared))
	Equal(t, volatileHeader.String(), shared.Ignored)

	for _, example := range shared.Examples {
		r := &http.Request{Host: example.Headers["Host"], Header: http.Header{}}
		for name, value := range example.Headers {
			r.Header.Set(name, value)
		}
		r.Header.Del("Host")
		Equal(t, callerOf(r, example.Key), example.Caller)

		r.TLS = &tls.ConnectionState{PeerCertificates: []*x509.Certificate{{Raw: []byte("ann")}}}
		Equal(t, callerOf(r, example.Key) == example.Caller, false)
	}
}
