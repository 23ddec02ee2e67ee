package adapter

// This file notices statements that are not part of a handler's transaction.

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
)

// Scope describes a handler with a transaction. It travels in the handler's context, where the drivers' hooks find it.
type Scope struct {
	// PoolID and TxID are the results of the driver's methods of those names.
	PoolID any
	TxID   any
	// Warn logs a problem.
	Warn func(problem error)
	// IsRepeat is true while the handler runs for an event that a rebuild delivers again.
	IsRepeat atomic.Bool

	isClosed atomic.Bool
	wasLate  atomic.Bool
	refusal  atomic.Pointer[error]
}

type scopeKey struct{}

// WithScope returns a context with this scope. A nil scope allows everything.
func WithScope(ctx context.Context, scope *Scope) context.Context {
	return context.WithValue(ctx, scopeKey{}, scope)
}

// ScopeOf also reports whether ctx descends from WithScope. The methods of a nil scope do nothing.
func ScopeOf(ctx context.Context) (*Scope, bool) {
	scope, isSet := ctx.Value(scopeKey{}).(*Scope)
	return scope, isSet
}

// IsBeside reports whether a statement is known to use the running handler's pool, but not its transaction.
func (s *Scope) IsBeside(poolID, txID any) bool {
	if s == nil || s.isClosed.Load() {
		return false
	}

	isKnown := txID != nil && s.TxID != nil
	return isKnown && poolID == s.PoolID && txID != s.TxID
}

// NoticeWrite returns the error that refuses a write beside the transaction, and makes the handler fail.
func (s *Scope) NoticeWrite() error {
	if s == nil {
		return nil
	}

	problem := fmt.Errorf("postbox: the handler writes beside its transaction at %s, so a retry would repeat the "+
		"write; hint: use the handler's tx, or pass postbox.OutsideTransaction(ctx) if that is intended", callSite())
	s.refusal.CompareAndSwap(nil, &problem)
	return problem
}

// NoticeLate logs the first statement that a revoked handle has refused.
func (s *Scope) NoticeLate() {
	if s == nil || s.wasLate.Swap(true) {
		return
	}

	problem := fmt.Errorf("postbox: the statement at %s was refused, because its handler had ended; "+
		"hint: wait for goroutines before the handler returns", callSite())
	s.refusal.CompareAndSwap(nil, &problem)
	s.Warn(problem)
}

// Close allows all further writes. It returns the first refusal, after which the transaction must not commit.
func (s *Scope) Close() error {
	if s == nil {
		return nil
	}

	s.isClosed.Store(true)
	if refusal := s.refusal.Load(); refusal != nil {
		return *refusal
	}
	return nil
}

// libraries are the prefixes of the functions between the application and a hook.
var libraries = []string{
	"postbox.", "postbox/internal/adapter.", "postbox/postboxgorm.", "postbox/postboxpgx.", "postbox/postboxsql.",
	"database/sql.", "github.com/jackc/", "gorm.io/", "runtime.",
}

// callSite returns the file and line of the application's innermost call.
func callSite() string {
	var counters [64]uintptr
	frames := runtime.CallersFrames(counters[:runtime.Callers(1, counters[:])])

	for frame, _ := frames.Next(); frame.PC != 0; frame, _ = frames.Next() {
		isLibrary := func(prefix string) bool { return strings.HasPrefix(frame.Function, prefix) }
		if !slices.ContainsFunc(libraries, isLibrary) {
			return fmt.Sprintf("%s:%d", frame.File, frame.Line)
		}
	}
	return "an unknown place"
}
