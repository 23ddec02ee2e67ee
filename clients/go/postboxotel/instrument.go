// Package postboxotel records OpenTelemetry spans and metrics for a consumer's handlers.
package postboxotel

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"postbox"
	"postbox/internal/inspect"
	"postbox/internal/telemetry"
)

const scope = "postbox"

// bucketsSeconds are the boundaries that the conventions for messaging advise.
var bucketsSeconds = []float64{0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10}

var errPanic = errors.New("the handler panicked")

// Option is a setting of [Instrument].
type Option func(*providers)

type providers struct {
	tracers trace.TracerProvider
	meters  metric.MeterProvider
}

// WithTracerProvider replaces the global tracer provider.
func WithTracerProvider(provider trace.TracerProvider) Option {
	return func(p *providers) { p.tracers = provider }
}

// WithMeterProvider replaces the global meter provider.
func WithMeterProvider(provider metric.MeterProvider) Option {
	return func(p *providers) { p.meters = provider }
}

// Instrument adds middleware to a consumer. Each handler call gets a consumer span in its event's trace,
// and a value in the histogram messaging.process.duration, in seconds. It fails if the histogram cannot be created.
//
// Unlike other middleware, it also works with a handler that takes a list. That span links to the trace of each event.
func Instrument[Tx any](consumer *postbox.Consumer[Tx], options ...Option) error {
	p := providers{tracers: otel.GetTracerProvider(), meters: otel.GetMeterProvider()}
	for _, option := range options {
		option(&p)
	}

	duration, err := p.meters.Meter(scope).Float64Histogram("messaging.process.duration",
		metric.WithUnit("s"),
		metric.WithDescription("Duration of processing operation."),
		metric.WithExplicitBucketBoundaries(bucketsSeconds...))
	if err != nil {
		return err
	}

	i := instruments{
		tracer:   p.tracers.Tracer(scope),
		duration: duration,
		spanName: "process " + consumer.Consumer(),
		attributes: []attribute.KeyValue{
			attribute.String("messaging.system", "postbox"),
			attribute.String("messaging.operation.name", "process"),
			attribute.String("messaging.consumer.group.name", consumer.Consumer()),
		},
	}

	telemetry.Attach(consumer, i)
	return nil
}

type instruments struct {
	tracer     trace.Tracer
	duration   metric.Float64Histogram
	spanName   string
	attributes []attribute.KeyValue
}

func (i instruments) ObserveEvent(ctx context.Context, event telemetry.Event, next func(context.Context) error) error {
	// The client may have no propagator. A span that earlier middleware has started in this trace stays the parent.
	fromEvent := extract(ctx, event)
	if trace.SpanContextFromContext(fromEvent).TraceID() != trace.SpanContextFromContext(ctx).TraceID() {
		ctx = fromEvent
	}

	return i.observe(ctx, next, trace.WithAttributes(attribute.String("messaging.message.id", event.ID)))
}

func (i instruments) ObserveList(ctx context.Context, events []telemetry.Event, next func(context.Context) error) error {
	var links []trace.Link
	for _, event := range events {
		fromEvent := extract(context.Background(), event) // the span of ctx must not stand in for a missing trace
		link := trace.LinkFromContext(fromEvent, attribute.String("messaging.message.id", event.ID))
		if link.SpanContext.IsValid() {
			links = append(links, link)
		}
	}

	count := attribute.Int("messaging.batch.message_count", len(events))
	return i.observe(ctx, next, trace.WithLinks(links...), trace.WithAttributes(count))
}

func extract(ctx context.Context, event telemetry.Event) context.Context {
	return propagation.TraceContext{}.Extract(ctx, propagation.MapCarrier(event.Headers))
}

func (i instruments) observe(
	ctx context.Context, next func(context.Context) error, options ...trace.SpanStartOption,
) (err error) {
	started := time.Now()
	options = append(options, trace.WithSpanKind(trace.SpanKindConsumer), trace.WithAttributes(i.attributes...))

	ctx, _ = i.tracer.Start(ctx, i.spanName, options...)
	defer func() { i.end(ctx, time.Since(started), err) }()

	err = errPanic // stays if next does not return
	return next(ctx)
}

func (i instruments) end(ctx context.Context, elapsed time.Duration, err error) {
	span := trace.SpanFromContext(ctx)
	defer span.End()

	if err == nil {
		err = context.Cause(ctx) // a cancelled handler has failed, whatever it returns
	}

	attributes := slices.Clone(i.attributes)
	if err != nil {
		errorType := attribute.String("error.type", fmt.Sprintf("%T", err))
		attributes = append(attributes, errorType)
		span.SetAttributes(errorType)
		span.SetStatus(codes.Error, inspect.Text(err))
	}
	i.duration.Record(context.WithoutCancel(ctx), elapsed.Seconds(), metric.WithAttributes(attributes...))
}
