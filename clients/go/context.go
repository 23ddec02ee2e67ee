package postbox

// This file carries the trace and the correlation id from a context into an event's headers, and back.

import (
	"context"
	"maps"
	"slices"
)

const (
	headerCorrelation = "correlation_id"
	headerTraceParent = "traceparent"
	headerTraceState  = "tracestate"
)

type (
	correlationKey struct{}
	// traceKey holds the trace headers of the event that is being handled.
	traceKey struct{}
)

// WithCorrelationID returns a context whose events get the header correlation_id. An empty id removes it.
func WithCorrelationID(ctx context.Context, id string) context.Context {
	return context.WithValue(ctx, correlationKey{}, id)
}

// CorrelationID returns the context's correlation id, or "". In a worker's handler, it is that of the event.
func CorrelationID(ctx context.Context) string {
	id, _ := ctx.Value(correlationKey{}).(string)
	return id
}

// Propagator moves a trace between a context and an event's headers. Without one, a handler's events still continue the
// trace of the event that it handles.
type Propagator interface {
	// Inject adds the headers of the active span.
	Inject(ctx context.Context, headers map[string]string)
	// Extract returns a context in which the headers' span is active.
	Extract(ctx context.Context, headers map[string]string) context.Context
}

// OpenTelemetry adapts one of OpenTelemetry's propagators, such as propagation.TraceContext{}. The compiler infers
// Carrier as propagation.TextMapCarrier, so this module does not depend on OpenTelemetry.
func OpenTelemetry[Carrier interface{ Keys() []string }](propagator interface {
	Inject(context.Context, Carrier)
	Extract(context.Context, Carrier) context.Context
}) Propagator {
	_ = any(carrier(nil)).(Carrier) // any other Carrier panics here, and not at the first event
	return openTelemetry[Carrier]{propagator.Inject, propagator.Extract}
}

type openTelemetry[Carrier any] struct {
	inject  func(context.Context, Carrier)
	extract func(context.Context, Carrier) context.Context
}

func (o openTelemetry[Carrier]) Inject(ctx context.Context, headers map[string]string) {
	o.inject(ctx, any(carrier(headers)).(Carrier))
}

func (o openTelemetry[Carrier]) Extract(ctx context.Context, headers map[string]string) context.Context {
	return o.extract(ctx, any(carrier(headers)).(Carrier))
}

// carrier implements OpenTelemetry's TextMapCarrier.
type carrier map[string]string

func (c carrier) Get(name string) string { return c[name] }
func (c carrier) Set(name, value string) { c[name] = value }
func (c carrier) Keys() []string         { return slices.Collect(maps.Keys(c)) }

// contextHeaders returns the headers that every event gets from ctx.
func contextHeaders(ctx context.Context, propagator Propagator) map[string]string {
	headers := map[string]string{}
	if propagator != nil {
		propagator.Inject(ctx, headers)
	}
	if inherited, ok := ctx.Value(traceKey{}).(map[string]string); ok && headers[headerTraceParent] == "" {
		maps.Copy(headers, inherited)
	}
	if id := CorrelationID(ctx); id != "" {
		headers[headerCorrelation] = id
	}
	return headers
}

// mergeHeaders lets the event's own headers win. It changes neither map.
func mergeHeaders(ambient, own map[string]string) map[string]string {
	if len(ambient) == 0 {
		return own
	}
	merged := maps.Clone(ambient)
	for name := range own {
		key := headerKey(name)
		delete(merged, key)
		if key == headerTraceParent {
			delete(merged, headerTraceState) // it belongs to the other trace
		}
	}
	maps.Copy(merged, own)
	return merged
}

// handlerContext continues an event's trace and correlation id. It omits a value that no event may carry, so that
// another producer's header cannot keep the handler from publishing.
func handlerContext(ctx context.Context, propagator Propagator, headers map[string]string) context.Context {
	valid := func(name string) string {
		if !isHeaderValue(headers[name]) {
			return ""
		}
		return headers[name]
	}
	trace := map[string]string{}
	if parent := valid(headerTraceParent); parent != "" {
		trace[headerTraceParent] = parent
		if state := valid(headerTraceState); state != "" {
			trace[headerTraceState] = state
		}
	}
	ctx = WithCorrelationID(context.WithValue(ctx, traceKey{}, trace), valid(headerCorrelation))
	if propagator != nil {
		ctx = propagator.Extract(ctx, headers)
	}
	return ctx
}
