package postbox

import (
	"testing"
	"time"

	"postbox/internal/testkit/expect"
)

func TestAConsumerKeepsItsTimeoutsUnlessTheyAreRemoved(t *testing.T) {
	consumer := (&Client[any]{}).NewConsumer("mail", nil)
	check := func(timeout, shutdownTimeout time.Duration) {
		t.Helper()
		expect.Equal(t, consumer.timeout, timeout)
		expect.Equal(t, consumer.shutdownTimeout, shutdownTimeout)
	}
	check(60*time.Second, 20*time.Second)

	consumer.SetTimeout(-1)
	consumer.SetShutdownTimeout(-1)
	check(0, 0)

	consumer.SetTimeout(0)
	consumer.SetShutdownTimeout(0)
	check(60*time.Second, 20*time.Second)
}
