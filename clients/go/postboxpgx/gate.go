package postboxpgx

import (
	"sync"

	"github.com/jackc/pgx/v5/pgconn"

	"postbox/internal/adapter"
)

// gate decides whether a handler or the library may use a connection. pgx allows only one of them at a time.
type gate struct {
	// conn is nil for a transaction that the application has begun.
	conn *pgconn.PgConn
	// scope is nil for a request.
	scope *adapter.Scope
	mutex sync.Mutex
	// running counts the handler's statements whose results are still open.
	running      int
	isRevoked    bool
	isRolledBack bool
	// wasOutside means that a statement has started without a transaction, and so commits by itself.
	wasOutside bool
	isConfined bool
	// isBypassed means that the handler has an object whose statements do not pass the gate.
	isBypassed bool
	// isDetached means that the connection is back in its pool.
	isDetached bool
}

// enter reports whether a statement may start. If so, leave must follow.
func (g *gate) enter() bool {
	g.mutex.Lock()
	defer g.mutex.Unlock()

	if g.isRevoked {
		if !g.isRolledBack {
			g.scope.NoticeLate()
		}
		return false
	}

	if g.running == 0 && g.conn != nil && g.conn.TxStatus() == 'I' {
		if g.isConfined {
			return false
		}
		g.wasOutside = true
	}
	g.running++
	return true
}

// confine is called before the handler starts.
func (g *gate) confine() { g.isConfined = true }

func (g *gate) leave() {
	g.mutex.Lock()
	defer g.mutex.Unlock()

	g.running--
}

// rollBack records the handler's wish, and reports whether the gate was open.
func (g *gate) rollBack() bool {
	g.mutex.Lock()
	defer g.mutex.Unlock()

	if g.isRevoked {
		return false
	}
	g.isRevoked = true
	g.isRolledBack = true
	return true
}

func (g *gate) revoke(isRunning bool) error {
	g.mutex.Lock()
	defer g.mutex.Unlock()

	g.isRevoked = true
	isBusy := g.running > 0 || isRunning && g.isBypassed

	switch {
	case isBusy && g.wasOutside:
		return adapter.ErrBusyOutside
	case isBusy:
		return adapter.ErrBusy
	case g.isRolledBack:
		return adapter.ErrRollback
	default:
		return nil
	}
}

// bypass reports whether the handler may have the connection itself.
func (g *gate) bypass() bool {
	g.mutex.Lock()
	defer g.mutex.Unlock()

	g.isBypassed = true
	return !g.isDetached
}

func (g *gate) wasBypassed() bool {
	g.mutex.Lock()
	defer g.mutex.Unlock()

	return g.isBypassed
}

// detach reports whether the connection may return to its pool. A failed handler may have left work running on it.
func (g *gate) detach(hasCommitted bool) bool {
	g.mutex.Lock()
	defer g.mutex.Unlock()

	g.isDetached = hasCommitted || !g.isBypassed
	return g.isDetached
}
