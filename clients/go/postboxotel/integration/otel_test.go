// Package integration tests postboxotel on PostgreSQL. It is a package apart, so that users do not download
// OpenTelemetry's SDK or pgx for it.
package integration

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/jackc/pgx/v5"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
	"postbox/postboxotel"
)

func TestMain(m *testing.M) { Main(m) }

func TestEachCallGetsASpanAndADuration(t *testing.T) {
	t.Run("with a transaction", func(t *testing.T) { checkTelemetry(t, "order.placed") })
	t.Run("without one", func(t *testing.T) { checkTelemetry(t, "mail") })
}

func checkTelemetry(t *testing.T, eventType string) {
	pool, pb := Connect(t, nil)
	spans := tracetest.NewSpanRecorder()
	reader := sdkmetric.NewManualReader()
	consumer := pb.NewConsumer("billing", nil)
	Check(postboxotel.Instrument(consumer,
		postboxotel.WithTracerProvider(sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans))),
		postboxotel.WithMeterProvider(sdkmetric.NewMeterProvider(sdkmetric.WithReader(reader)))))

	var result error
	consumer.HandleOther(func(context.Context, pgx.Tx, *postbox.Message) error { return result })
	consumer.HandleTypeWithoutTransaction("mail", 1, func(context.Context, *postbox.Message) error { return result })

	event := Marked()
	event.Type = eventType
	event.Headers = map[string]string{"traceparent": "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"}
	for _, result = range []error{nil, postbox.Permanent(errors.New("no"))} {
		Is(t, consumer.Deliver(t.Context(), Begin(t, pool), event), result)
	}

	for i, code := range []codes.Code{codes.Unset, codes.Error} {
		span := spans.Ended()[i]
		Equal(t, span.SpanKind(), trace.SpanKindConsumer)
		Equal(t, span.Parent().SpanID().String(), "00f067aa0ba902b7")
		Equal(t, span.Status().Code, code)
	}

	var collected metricdata.ResourceMetrics
	Check(reader.Collect(t.Context(), &collected))
	histogram := collected.ScopeMetrics[0].Metrics[0]
	Equal(t, histogram.Name+" "+histogram.Unit, "messaging.process.duration s")

	counts := map[string]uint64{}
	for _, point := range histogram.Data.(metricdata.Histogram[float64]).DataPoints {
		counts[point.Attributes.Encoded(attribute.DefaultEncoder())] = point.Count
	}
	const common = "messaging.consumer.group.name=billing,messaging.operation.name=process,messaging.system=postbox"
	Equal(t, counts[common], 1)
	Equal(t, counts["error.type=*postbox.PermanentError,"+common], 1)
}

func TestAListGetsOneSpanWithALinkToEachTrace(t *testing.T) {
	pool, pb := Connect(t, nil)
	ctx := t.Context()
	tx := Begin(t, pool)

	spans := tracetest.NewSpanRecorder()
	reader := sdkmetric.NewManualReader()
	options := []postboxotel.Option{
		postboxotel.WithTracerProvider(sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans))),
		postboxotel.WithMeterProvider(sdkmetric.NewMeterProvider(sdkmetric.WithReader(reader))),
	}

	var active []trace.SpanID
	index := func(ctx context.Context, _ []postbox.Received[OrderPlaced]) error {
		active = append(active, trace.SpanContextFromContext(ctx).SpanID())
		return nil
	}

	// Instrument works before and after the registration.
	billing := pb.NewConsumer("billing", nil)
	Check(postboxotel.Instrument(billing, options...))
	postbox.HandleBatch(billing, func(ctx context.Context, _ pgx.Tx, orders []postbox.Received[OrderPlaced]) error {
		return index(ctx, orders)
	})

	search := pb.NewConsumer("search", nil)
	postbox.HandleBatchWithoutTransaction(search, index)
	Check(postboxotel.Instrument(search, options...))

	relay := Must(pb.NewTestRelay(ctx, tx, billing, search))
	traceIDs := []string{"4bf92f3577b34da6a3ce929d0e0e4736", "0af7651916cd43dd8448eb211c80319c"}
	for _, traceID := range traceIDs {
		event := postbox.EventOf(OrderPlaced{})
		event.Headers = map[string]string{"traceparent": "00-" + traceID + "-00f067aa0ba902b7-01"}
		Must(pb.Publish(ctx, tx, event))
	}
	Must(pb.Publish(ctx, tx, postbox.EventOf(OrderPlaced{})))
	Must(relay.Drain(ctx))

	Equal(t, len(spans.Ended()), 2)
	for i, span := range spans.Ended() {
		var linked []string
		for _, link := range span.Links() {
			linked = append(linked, link.SpanContext.TraceID().String())
		}

		Equal(t, fmt.Sprint(linked), fmt.Sprint(traceIDs))
		Equal(t, span.SpanContext().SpanID(), active[i])
		Equal(t, span.SpanKind(), trace.SpanKindConsumer)
		Equal(t, span.Parent().IsValid(), false)
		Equal(t, slices.Contains(span.Attributes(), attribute.Int("messaging.batch.message_count", 3)), true)
	}

	var collected metricdata.ResourceMetrics
	Check(reader.Collect(ctx, &collected))

	var counts []uint64
	for _, point := range collected.ScopeMetrics[0].Metrics[0].Data.(metricdata.Histogram[float64]).DataPoints {
		counts = append(counts, point.Count)
	}
	Equal(t, fmt.Sprint(counts), "[1 1]")
}

func TestAnErrorWhoseMethodsFailGetsASpan(t *testing.T) {
	pool, pb := Connect(t, nil)
	tx := Begin(t, pool)

	for _, broken := range BrokenErrors() {
		spans := tracetest.NewSpanRecorder()
		tracers := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans))
		consumer := pb.NewConsumer("billing", nil)
		Check(postboxotel.Instrument(consumer, postboxotel.WithTracerProvider(tracers)))
		consumer.HandleOther(func(context.Context, pgx.Tx, *postbox.Message) error { return broken.Err })

		Equal(t, consumer.Deliver(t.Context(), tx, Marked()) != nil, true)
		Contains(t, spans.Ended()[0].Status().Description, broken.Text)
	}
}

func TestATraceContinuesWithAndWithoutOpenTelemetry(t *testing.T) {
	const traceID = "4bf92f3577b34da6a3ce929d0e0e4736"
	headers := map[string]string{"traceparent": "00-" + traceID + "-00f067aa0ba902b7-01", "tracestate": "a=1"}
	for _, propagator := range []postbox.Propagator{nil, postbox.OpenTelemetry(propagation.TraceContext{})} {
		pool, pb := Connect(t, &postbox.Config{Propagator: propagator})
		tx, event, own := Begin(t, pool), Marked(), Marked()
		event.Headers, own.Headers = headers, map[string]string{"Traceparent": "other"}
		consumer := pb.NewConsumer("billing", nil)
		consumer.HandleOther(func(ctx context.Context, tx pgx.Tx, _ *postbox.Message) error {
			Equal(t, trace.SpanContextFromContext(ctx).TraceID().String() == traceID, propagator != nil)
			return ErrorOf(pb.PublishAll(ctx, tx, []postbox.Event{Marked(), own}))
		})
		Check(consumer.Deliver(t.Context(), tx, event))
		published := Must(pb.Published(t.Context(), tx))
		Equal(t, fmt.Sprint(published[0].Headers), fmt.Sprint(headers))
		Equal(t, fmt.Sprint(published[1].Headers), "map[Traceparent:other]")
	}
}
