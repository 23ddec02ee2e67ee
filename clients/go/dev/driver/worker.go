package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"postbox"
)

// noLimit is the library's value for a timeout_s of 0.
const noLimit = -1

func (s *session[Tx]) work(ctx context.Context, r request) (any, error) {
	config := postbox.ConsumerConfig{
		Concurrency: r.Concurrency, Batch: r.Batch, Rate: r.Rate, Order: postbox.Order(r.Order),
	}

	var consumer *postbox.Consumer[Tx]
	if r.List == "" {
		consumer = s.consumer(r.Consumer, &config)
	} else {
		consumer = s.listConsumer(r.Consumer, &config, r.List == "with_transaction")
	}

	consumer.SetOwnSession(r.OwnSession)
	if r.TimeoutS != nil {
		consumer.SetTimeout(cmp.Or(seconds(*r.TimeoutS), noLimit))
	}
	consumer.SetStatementTimeout(seconds(r.StatementTimeoutS))
	consumer.SetWarnAfter(seconds(r.WarnAfterS))
	consumer.SetShutdownTimeout(seconds(r.ShutdownTimeoutS))
	if r.WithoutTransaction {
		consumer.HandleTypeWithoutTransaction("call", 1, s.handleCall)
	}
	if r.Middleware {
		consumer.Use(logging[Tx]("outer"), logging[Tx]("inner"))
	}

	if !r.UntilEmpty {
		s.workers.Go(func() { exitOn(consumer.Run(ctx)) })
		return nil, nil
	}

	err := consumer.RunUntilEmpty(ctx)
	if paused, ok := errors.AsType[*postbox.PausedError](err); ok {
		return paused.Reason, nil
	}
	return nil, err
}

func exitOn(err error) {
	if err != nil {
		log.Print(err)
		reply(nil, err)
		os.Exit(1)
	}
}

func logging[Tx any](name string) postbox.Middleware[Tx] {
	return func(next postbox.Handler[Tx]) postbox.Handler[Tx] {
		return func(ctx context.Context, tx Tx, m *postbox.Message) error {
			log.Println("before", name)
			defer log.Println("after", name)
			return next(ctx, tx, m)
		}
	}
}

func (s *session[Tx]) consumer(name string, config *postbox.ConsumerConfig) *postbox.Consumer[Tx] {
	consumer := s.pb.NewConsumer(name, config)
	postbox.Handle(consumer, s.handleOrder)
	consumer.HandleType("raw", 1, s.handleRaw)
	consumer.HandleType("script", 1, s.handleScript)
	return consumer
}

func (s *session[Tx]) handleOrder(ctx context.Context, tx Tx, order orderPlaced, m *postbox.Message) error {
	return s.exec(ctx, tx, s.insertEffect, m.ID, fmt.Sprintf("%d|%s", order.Total, order.Note))
}

func (s *session[Tx]) handleRaw(ctx context.Context, tx Tx, m *postbox.Message) error {
	if err := s.exec(ctx, tx, s.insertEffect, m.ID, string(must(json.Marshal(resultOf(m))))); err != nil {
		return err
	}
	if text := m.Headers["sql"]; text != "" {
		if err := s.exec(ctx, tx, text); err != nil {
			return fmt.Errorf("the header's statement failed: %w", err)
		}
	}
	switch m.Headers["act"] {
	case "forward":
		event := postbox.Event{AggregateType: "raw", AggregateID: "forwarded", Type: "forwarded"}
		_, err := s.pb.Publish(ctx, tx, event)
		return err
	case "fail":
		return errors.New("it failed")
	case "later":
		return postbox.Later(time.Hour, nil)
	case "crash":
		os.Exit(137)
	}
	return nil
}
