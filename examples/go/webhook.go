package main

import (
	"cmp"
	"io"
	"log"
	"net/http"
	"os"
	"strings"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
)

// consumeWebhook calls apply for each event that the relay sends as a signed request, to a port of their own. Of what fails
// the relay is told, and sends it again.
func consumeWebhook(apply func(headers map[string]string, payload []byte) error) {
	webhook := must(standardwebhooks.NewWebhook(os.Getenv("WEBHOOK_SECRET")))
	receive := func(w http.ResponseWriter, r *http.Request) {
		payload, err := io.ReadAll(r.Body)
		if err != nil || webhook.Verify(payload, r.Header) != nil {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		headers := map[string]string{}
		for name := range r.Header {
			headers[strings.ReplaceAll(strings.ToLower(name), "-", "_")] = r.Header.Get(name)
		}
		headers["event_id"] = r.Header.Get("webhook-id") // the one that was signed
		if err := apply(headers, payload); err != nil {
			log.Println("it will come again:", err)
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		w.WriteHeader(http.StatusNoContent) // committed: the relay need not send it again
	}
	log.Fatal(http.ListenAndServe("127.0.0.1:"+cmp.Or(os.Getenv("EVENTS_PORT"), "8081"), http.HandlerFunc(receive)))
}
