package tests

import (
	"context"
	"errors"
	"testing"

	"github.com/jackc/pgx/v5"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	"postbox"
	"postbox/postboxotel"
)

func TestEachCallGetsASpanAndADuration(t *testing.T) {
	pool, pb := connect(t, nil)
	spans := tracetest.NewSpanRecorder()
	reader := sdkmetric.NewManualReader()
	worker := pb.NewWorker("billing", nil)
	check(postboxotel.Instrument(worker,
		postboxotel.WithTracerProvider(sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans))),
		postboxotel.WithMeterProvider(sdkmetric.NewMeterProvider(sdkmetric.WithReader(reader)))))

	var result error
	worker.HandleOther(func(context.Context, pgx.Tx, *postbox.Message) error { return result })
	event := marked()
	event.Headers = map[string]string{"traceparent": "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"}
	for _, result = range []error{nil, postbox.Permanent(errors.New("no"))} {
		is(t, worker.Deliver(t.Context(), begin(t, pool), event), result)
	}

	for i, code := range []codes.Code{codes.Unset, codes.Error} {
		span := spans.Ended()[i]
		equal(t, span.SpanKind(), trace.SpanKindConsumer)
		equal(t, span.Parent().SpanID().String(), "00f067aa0ba902b7")
		equal(t, span.Status().Code, code)
	}

	var collected metricdata.ResourceMetrics
	check(reader.Collect(t.Context(), &collected))
	histogram := collected.ScopeMetrics[0].Metrics[0]
	equal(t, histogram.Name+" "+histogram.Unit, "messaging.process.duration s")

	counts := map[string]uint64{}
	for _, point := range histogram.Data.(metricdata.Histogram[float64]).DataPoints {
		counts[point.Attributes.Encoded(attribute.DefaultEncoder())] = point.Count
	}
	const common = "messaging.consumer.group.name=billing,messaging.operation.name=process,messaging.system=postbox"
	equal(t, counts[common], 1)
	equal(t, counts["error.type=*postbox.PermanentError,"+common], 1)
}
