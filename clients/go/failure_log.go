package postbox

// This file logs the handlers' failures, and summarizes repeats. The caller passes the time in.
//
// Failures are similar if they share the event type, the error's type, the outcome, and the message apart from words
// with digits. The first three in a minute are logged, and one line counts the rest when the minute or the worker ends.
// Each line has the error itself in the attribute "error", where error trackers look for it.
// Users' text goes only into attributes, which slog escapes.

import (
	"context"
	"fmt"
	"log/slog"
	"regexp"
	"strings"
	"sync"
	"time"

	"postbox/internal/inspect"
)

const (
	failureWindow     = time.Minute
	failuresLoggedMax = 3
	// From this many groups on, new ones ignore the message. From twice as many, they differ only in the outcome.
	failureGroupsMax = 50
)

var (
	wordWithDigit = regexp.MustCompile(`\S*\d\S*`)
	plainName     = regexp.MustCompile(`^\w[\w.-]*$`)
)

// sequel is what happens to the events of a failure.
type sequel int

const (
	sequelRetry sequel = iota
	// sequelSplit means that the events of a batch run again alone. The event that fails then is logged as an error.
	sequelSplit
	sequelDeath
)

type failureKey struct {
	sequel    sequel
	eventType string
	errorType string
	pattern   string
}

type failureGroup struct {
	count     int
	lastCause error
}

type failureLog struct {
	// logger is a function, because the default logger can change.
	logger   func() *slog.Logger
	consumer string

	mutex  sync.Mutex
	groups map[failureKey]failureGroup
	endsAt time.Time
}

// add logs a failure with these further fields, or only counts it.
func (l *failureLog) add(ctx context.Context, now time.Time, m *Message, cause error, next sequel, fields ...any) {
	l.tick(ctx, now)

	text := shortened(cause)
	key := failureKey{next, shortened(m.Type), fmt.Sprintf("%T", cause), wordWithDigit.ReplaceAllString(text, "")}
	if l.count(key, cause, now) > failuresLoggedMax {
		return
	}

	message := "the handler failed"
	if next == sequelDeath {
		message += "; the event is dead"
	}
	aggregate := shortened(m.AggregateType + "/" + m.AggregateID)
	fields = append(fields, "event_type", key.eventType, "aggregate", aggregate, "attempt", m.Attempts+1)
	l.write(ctx, next, message, cause, fields...)
}

func (l *failureLog) count(key failureKey, cause error, now time.Time) int {
	l.mutex.Lock()
	defer l.mutex.Unlock()

	if l.groups == nil {
		l.groups = map[failureKey]failureGroup{}
		l.endsAt = now.Add(failureWindow)
	}
	if len(l.groups) >= failureGroupsMax && l.groups[key].count == 0 {
		key.pattern = ""
	}
	if len(l.groups) >= 2*failureGroupsMax && l.groups[key].count == 0 {
		key = failureKey{sequel: key.sequel, eventType: "*"}
	}

	count := l.groups[key].count + 1
	l.groups[key] = failureGroup{count, cause}
	return count
}

// tick writes the counts if the minute has ended.
func (l *failureLog) tick(ctx context.Context, now time.Time) {
	l.mutex.Lock()
	defer l.mutex.Unlock()

	if now.Before(l.endsAt) {
		return
	}

	for key, group := range l.groups {
		count := group.count - failuresLoggedMax
		if count <= 0 {
			continue
		}

		message := fmt.Sprintf("%d more failures within a minute", count)
		if key.sequel == sequelDeath {
			message += "; their events are dead"
		}
		l.write(ctx, key.sequel, message, group.lastCause, "event_type", key.eventType, "count", count)
	}
	l.groups = nil
}

func (l *failureLog) flush(ctx context.Context, now time.Time) { l.tick(ctx, now.Add(failureWindow)) }

func (l *failureLog) write(ctx context.Context, next sequel, message string, cause error, fields ...any) {
	fields = append(fields, "error", inspect.Loggable(cause))
	if stack := stackOf(cause); stack != "" {
		fields = append(fields, "stack", strings.TrimSpace(stack))
	}

	switch next {
	case sequelRetry:
		l.logger().ErrorContext(ctx, "postbox: "+message, fields...)
	case sequelSplit:
		l.logger().WarnContext(ctx, "postbox: "+message, fields...)
	case sequelDeath:
		l.logger().ErrorContext(ctx, "postbox: "+message+"; hint: "+l.retryHint(), fields...)
	}
}

func (l *failureLog) retryHint() string {
	name := "NAME"
	if plainName.MatchString(l.consumer) {
		name = l.consumer
	}
	return "fix the cause, and run `postbox events retry --consumer " + name + "`"
}

func shortened(value any) string { return fmt.Sprintf("%.1000s", inspect.Text(value)) }
