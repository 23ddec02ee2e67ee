package postbox

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"testing"
	"time"

	"postbox/internal/testkit/expect"
)

func capturedFailures(consumer string) (*failureLog, *strings.Builder) {
	text := &strings.Builder{}
	logger := slog.New(slog.NewTextHandler(text, nil))
	return &failureLog{logger: func() *slog.Logger { return logger }, consumer: consumer}, text
}

func TestSimilarFailuresAreCountedForAMinute(t *testing.T) {
	log, text := capturedFailures("billing")
	now := time.Now()

	for order := range 500 {
		log.add(t.Context(), now, &Message{}, &panicError{fmt.Sprint("no price in order ", order), "STACK"}, sequelRetry)
	}
	log.add(t.Context(), now.Add(59*time.Second), &Message{}, &panicError{"the card has expired", "STACK"}, sequelRetry)
	expect.Equal(t, strings.Count(text.String(), "\n"), 4)
	expect.Equal(t, strings.Count(text.String(), "STACK"), 4)

	log.tick(t.Context(), now.Add(time.Minute))
	expect.Contains(t, text.String(), "497 more failures")
	expect.Equal(t, len(log.groups), 0)
}

func TestTheGroupsOfFailuresAreBounded(t *testing.T) {
	log, text := capturedFailures("billing")
	now := time.Now()

	for number := range 500 {
		log.add(t.Context(), now, &Message{Type: fmt.Sprint(number)}, errors.New("it failed"), sequelRetry)
	}
	log.flush(t.Context(), now)
	expect.Contains(t, text.String(), "event_type=* count=397")
}

func TestUserTextForgesNoLineOrCommand(t *testing.T) {
	log, text := capturedFailures("a; b")
	log.add(t.Context(), time.Now(), &Message{Type: "a\nb", AggregateID: "a\nb"}, errors.New("a\nb"), sequelDeath)

	expect.Equal(t, strings.Count(text.String(), "\n"), 1)
	expect.Contains(t, text.String(), "--consumer NAME`")
}

func TestEachLineHasTheErrorItself(t *testing.T) {
	var logged []any
	collect := func(_ []string, attribute slog.Attr) slog.Attr {
		if attribute.Key == "error" {
			logged = append(logged, attribute.Value.Any())
		}
		return attribute
	}
	logger := slog.New(slog.NewTextHandler(io.Discard, &slog.HandlerOptions{Level: slog.LevelError, ReplaceAttr: collect}))
	log := &failureLog{logger: func() *slog.Logger { return logger }}
	cause := fmt.Errorf("cannot charge: %w", io.EOF)
	now := time.Now()

	// The batches' warnings must not use up the lines for errors.
	for _, next := range []sequel{sequelSplit, sequelRetry} {
		for range 10 {
			log.add(t.Context(), now, &Message{}, cause, next)
		}
	}
	log.flush(t.Context(), now)

	expect.Equal(t, len(logged), failuresLoggedMax+1)
	for _, value := range logged {
		expect.Equal[any](t, value, cause)
	}
}
