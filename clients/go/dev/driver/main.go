// The conformance driver. clients/conformance/README.md describes its protocol.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"log"
	"net/http"
	"os"
	"os/signal"
	"sync"
	"syscall"

	"go.opentelemetry.io/otel/propagation"

	"postbox"
)

// session serves the requests for one adapter.
type session[Tx any] struct {
	adapter[Tx]
	pb      *postbox.Client[Tx]
	workers sync.WaitGroup
}

func run[Tx any](a adapter[Tx]) {
	config := postbox.Config{Schema: os.Getenv("SCHEMA"), Propagator: postbox.OpenTelemetry(propagation.TraceContext{})}
	s := &session[Tx]{adapter: a, pb: postbox.New(a.driver, &config)}

	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	go func() {
		defer stop()
		for input := json.NewDecoder(os.Stdin); ; {
			var r request
			if err := input.Decode(&r); err == io.EOF {
				return
			} else if err != nil {
				log.Fatal(err)
			}
			reply(s.answer(ctx, r))
		}
	}()
	<-ctx.Done()
	s.workers.Wait()
}

func (s *session[Tx]) answer(ctx context.Context, r request) (any, error) {
	switch r.Do {
	case "transaction":
		return s.transaction(ctx, r)
	case "outside":
		if s.outside == nil {
			return nil, errors.New("passing a pool or a connection does not compile")
		}
		return nil, s.outside(r.With, func(notTx Tx) error {
			_, err := s.pb.Publish(ctx, notTx, r.Event.event())
			return err
		})
	case "decode":
		var key []byte
		if r.Key != nil {
			key = []byte(*r.Key)
		}
		headers := map[string][]string{}
		for name, value := range r.Headers {
			headers[name] = []string{value}
		}
		message, err := postbox.Decode(headers, r.Body, key)
		if err != nil {
			return nil, err
		}
		return resultOf(message), nil
	case "verify":
		headers := http.Header{}
		for name, value := range r.Headers {
			headers.Set(name, value)
		}
		return true, postbox.Verify(headers, r.Body, r.Secrets...)
	case "schema":
		return postbox.SchemaSQL(r.Database, r.Part)
	case "work":
		return s.work(ctx, r)
	case "serve":
		return s.serve(r)
	default:
		return nil, errors.New("unknown request " + r.Do)
	}
}

var kinds = map[error]string{
	postbox.ErrNotInTransaction: "not_in_transaction",
	postbox.ErrPayloadTooLarge:  "payload_too_large",
	postbox.ErrInvalidEvent:     "invalid_event",
	postbox.ErrSequenceConflict: "sequence_conflict",
	postbox.ErrInvalidID:        "invalid_id",
	postbox.ErrNotInstalled:     "not_installed",
	postbox.ErrBadMessage:       "bad_message",
	postbox.ErrBadSignature:     "bad_signature",
}

func reply(result any, err error) {
	line := map[string]any{"ok": result}
	if err != nil {
		line = map[string]any{"error": "other", "message": err.Error()}
		for kind, name := range kinds {
			if errors.Is(err, kind) {
				line["error"] = name
			}
		}
	}
	if err := json.NewEncoder(os.Stdout).Encode(line); err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
