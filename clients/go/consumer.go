package postbox

// This file makes the worker that new code should use. It only chooses settings, and worker.go runs it.

import (
	"cmp"
	"time"
)

const (
	// consumerTimeout frees the slot of a call that hangs.
	consumerTimeout = time.Minute
	// consumerShutdownTimeout and cleanupMax together stay below the 30 seconds that Kubernetes gives a pod.
	consumerShutdownTimeout = 20 * time.Second
	// consumerConcurrency lets other aggregates go on beside a slow one.
	consumerConcurrency = 8
	// consumerAttemptsMax retries for about a day, with the default backoff.
	consumerAttemptsMax = 300
)

// ConsumerConfig holds a consumer's settings. The zero value of each field selects its default. Further settings are
// methods, such as [Worker.SetTimeout].
type ConsumerConfig struct {
	_ struct{} // literals must name their fields, so that a later release can add one

	// Concurrency is the number of handlers that run at once. The default is 8, or fewer if the pool is small: the
	// consumers of a pool leave one connection free, and divide the others among themselves. The pool does not limit a
	// consumer whose handlers all run without a transaction.
	Concurrency int
	// Batch is [WorkerConfig.Batch].
	Batch int
	// PollInterval is [WorkerConfig.PollInterval].
	PollInterval time.Duration
	// DisableListen is [WorkerConfig.DisableListen].
	DisableListen bool
	// Retry replaces single settings of the retry policy. By default, an event gets 300 attempts, in about a day.
	Retry RetryPolicy
}

// Consumer applies the events that it has handlers for: each once, and in order per aggregate. It ignores all other
// event types. Make one with [Client.NewConsumer].
//
// A Consumer is a [Worker] with other defaults, so it has the same methods, and fits wherever a worker does.
type Consumer[Tx any] = Worker[Tx]

// NewConsumer returns a consumer that is safe without further settings. It does not connect. config may be nil.
//
//	consumer := pb.NewConsumer("billing", nil)
//	postbox.Handle(consumer, bill)
//	err := consumer.Run(context.Background())
//
// The consumer declares itself in the database, as after [Worker.Declare]. It is strict, even if the client is not; see
// [Client.SetStrict]. A handler times out after 60 seconds, and a shutdown after 20. [Worker.Run] says when the consumer
// stops on a signal.
func (c *Client[Tx]) NewConsumer(name string, config *ConsumerConfig) *Consumer[Tx] {
	settings := cmp.Or(config, &ConsumerConfig{})
	concurrency := max(settings.Concurrency, 0)

	w := c.NewWorker(name, &WorkerConfig{
		Concurrency:   cmp.Or(concurrency, consumerConcurrency),
		Batch:         settings.Batch,
		PollInterval:  settings.PollInterval,
		DisableListen: settings.DisableListen,
	})

	w.isConsumer = true
	w.adaptsToPool = concurrency == 0
	w.timeout = consumerTimeout
	w.shutdownTimeout = consumerShutdownTimeout
	w.retry = RetryPolicy{AttemptsMax: consumerAttemptsMax}

	w.Declare(&settings.Retry)
	return w
}
