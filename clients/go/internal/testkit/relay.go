package testkit

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"postbox"
	"postbox/internal/testkit/expect"
)

// CheckTestRelay takes an order through a failure, a second consumer and a timeout. tx is nil if publish commits.
func CheckTestRelay[Tx any](t *testing.T, pb *postbox.Client[Tx], tx Tx, publish func(postbox.Event)) {
	ctx := t.Context()
	event := func(eventType string, delay time.Duration) postbox.Event {
		return postbox.Event{Type: eventType, AggregateType: "order", AggregateID: "📦", Delay: delay, JSON: "é"}
	}

	yesterday := time.Now().AddDate(0, 0, -1)

	var mails []string
	mail := pb.NewConsumer("mail", nil)
	mail.HandleOtherWithoutTransaction(func(ctx context.Context, m *postbox.Message) error {
		expect.Equal(t, m.AggregateID+string(m.Payload), `📦"é"`)
		expect.Equal(t, m.PublishedAt.After(yesterday) && !m.IsBackfill, true)
		mails = append(mails, m.Type+postbox.CorrelationID(ctx))
		return nil
	})

	failure := errors.New("it failed")
	billing := pb.NewConsumer("billing", nil)
	billing.HandleType("placed", 1, func(ctx context.Context, tx Tx, _ *postbox.Message) error {
		ctx = postbox.WithCorrelationID(ctx, "!")
		expect.Must(pb.PublishAll(ctx, tx, []postbox.Event{event("overdue", time.Hour), event("billed", 0)}))
		return failure
	})

	publish(event("earlier", 0))
	relay := expect.Must(pb.NewTestRelay(ctx, tx, mail, billing))
	drainAfter := func(duration time.Duration) (types string) {
		expect.Check(relay.Advance(ctx, duration))
		for _, message := range expect.Must(relay.Drain(ctx)) {
			types += message.Type + ";"
		}
		return types
	}

	publish(event("placed", 0))
	expect.Is(t, expect.ErrorOf(relay.Drain(ctx)), failure)

	failure = nil
	publish(event("reminded", time.Hour))
	expect.Equal(t, drainAfter(2*time.Hour), "placed;reminded;billed;")
	expect.Equal(t, drainAfter(30*time.Minute), "")
	expect.Equal(t, drainAfter(30*time.Minute), "overdue;")
	expect.Equal(t, strings.Join(mails, " "), "placed reminded billed! overdue!")
}
