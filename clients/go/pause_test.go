package postbox

import (
	"errors"
	"fmt"
	"testing"
	"time"

	. "postbox/internal/testkit/expect"
)

// tracedError prints a frame with %+v, as the errors of some packages do.
type tracedError struct{ error }

func (e tracedError) Format(state fmt.State, _ rune) {
	fmt.Fprint(state, e.Error())
	if state.Flag('+') {
		fmt.Fprint(state, "\nshop.charge\n\t/shop/charge.go:7")
	}
}

func TestAWrappedPauseKeepsItsDelayAndOnlyItsOwnReason(t *testing.T) {
	request := PauseConsumer(time.Minute, tracedError{errors.New("the provider is down")})
	e := endingOf(fmt.Errorf("cannot charge: %w", request))

	Equal(t, e.kind, kindPause)
	Equal(t, e.delay, time.Minute)
	Equal(t, e.reason(), "the provider is down")
}

func TestAPauseWithdrawsEveryLeaseThatWasRequestedBeforeItsEnd(t *testing.T) {
	now := time.Now()
	h := &held{slots: 4, running: map[string]timedLease{}}
	request := func() []*lease { return []*lease{{id: newUUID(), epoch: h.currentEpoch()}} }

	h.add(request(), now)
	h.beginPause()
	Equal(t, h.start(false, now), nil)
	Equal(t, h.dropWaiting(waitMax, now), true)
	Equal(t, h.wanted(now), 0)

	inFlight := request()
	h.endPause()
	h.add(inFlight, now)
	Equal(t, h.start(false, now), nil)
	Equal(t, h.untilDrop(time.Second, now), 0)
	Equal(t, h.dropWaiting(waitMax, now), true)

	later := request()
	h.add(later, now)
	Equal(t, h.start(false, now), later[0])
}
