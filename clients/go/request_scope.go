package postbox

// This file hands a request's transaction to its handler. The handler's context shows what later middleware has done,
// such as authenticating the client after the key's tenant was chosen.

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"sync/atomic"

	"postbox/internal/adapter"
)

var errTenantLate = errors.New("postbox: the tenant was not known when the key was looked up, so a replay would " +
	"skip authentication; hint: put the authentication middleware outside Idempotent")

// requestScopeKey keeps the transactions of different clients apart.
type requestScopeKey[Tx any] struct{ client *Client[Tx] }

type requestScope[Tx any] struct {
	receipt
	request  *http.Request
	body     []byte
	tenantOf func(*http.Request) string

	tx Tx
	// outerCtx is the context that the middleware has passed on, and innerCtx the last one that RequestTx got.
	outerCtx     context.Context
	innerCtx     atomic.Pointer[context.Context]
	isTenantLate atomic.Bool
}

// RequestTx returns the transaction that this client's [Client.Idempotent] has begun for a request. The middleware
// ends it, and it stops working when the request does. Outside the middleware, the error is [ErrNotInTransaction].
// RequestTx also fails if ctx has another tenant than the one that the middleware saw.
func (c *Client[Tx]) RequestTx(ctx context.Context) (Tx, error) {
	var none Tx
	scope, ok := ctx.Value(requestScopeKey[Tx]{c}).(*requestScope[Tx])
	if !ok {
		return none, &Error{Kind: ErrNotInTransaction, Hint: "wrap the handler in this client's Idempotent"}
	}

	scope.innerCtx.Store(&ctx)
	mayDiffer := ctx != scope.outerCtx || scope.tenant == ""
	if mayDiffer && scope.tenantIn(ctx) != scope.tenant {
		scope.isTenantLate.Store(true)
		c.logger().ErrorContext(ctx, errTenantLate.Error())
		return none, errTenantLate
	}

	if binder, ok := c.driver.(adapter.Binder[Tx]); ok {
		return binder.Bind(ctx, scope.tx), nil
	}
	return scope.tx, nil
}

// open returns the request for the handler.
func (s *requestScope[Tx]) open(client *Client[Tx], tx Tx) *http.Request {
	s.tx = tx
	s.outerCtx = context.WithValue(s.request.Context(), requestScopeKey[Tx]{client}, s)
	return s.copyRequest(s.outerCtx)
}

func (s *requestScope[Tx]) copyRequest(ctx context.Context) *http.Request {
	r := s.request.WithContext(ctx)
	r.Body = io.NopCloser(bytes.NewReader(s.body))
	return r
}

func (s *requestScope[Tx]) tenantIn(ctx context.Context) string {
	if s.tenantOf == nil {
		return ""
	}
	return s.tenantOf(s.copyRequest(ctx))
}

// checkTenant runs after the handler. If that never showed its context, credentials without a tenant are refused.
func (s *requestScope[Tx]) checkTenant() error {
	hasCredentials := s.request.Header.Get("Authorization") != "" || s.request.Header.Get("Cookie") != ""
	isUnchecked := s.tenantOf != nil && s.tenant == "" && s.innerCtx.Load() == nil
	if s.isTenantLate.Load() || isUnchecked && hasCredentials {
		return errTenantLate
	}
	return nil
}

// hasTimedOut reports whether the deadline of a later middleware has passed.
func (s *requestScope[Tx]) hasTimedOut() bool {
	ctx := s.innerCtx.Load()
	return ctx != nil && (*ctx).Err() == context.DeadlineExceeded
}
