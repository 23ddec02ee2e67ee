package main

import (
	"context"
	"log"
	"strings"

	"postbox"
)

type list = []postbox.Received[postbox.Typed]

type orderHandler[Tx any] func(context.Context, Tx, orderPlaced, *postbox.Message) error

func (s *session[Tx]) listConsumer(name string, config *postbox.ConsumerConfig, hasTx bool) *postbox.Consumer[Tx] {
	consumer := s.pb.NewConsumer(name, config)
	types := []postbox.EventType{postbox.TypeOf[orderPlaced](), postbox.TypeNamed("script", 1)}

	if hasTx {
		postbox.HandleBatch(consumer, func(ctx context.Context, tx Tx, events list) error {
			return s.handleList(ctx, tx, events, s.handleOrder)
		}, types...)
	} else {
		postbox.HandleBatchWithoutTransaction(consumer, func(ctx context.Context, events list) error {
			var none Tx
			return s.handleList(ctx, none, events, logOrder)
		}, types...)
	}
	return consumer
}

func (s *session[Tx]) handleList(ctx context.Context, tx Tx, events list, handleOrder orderHandler[Tx]) error {
	var ids []string
	for _, received := range events {
		ids = append(ids, received.Message.ID)
	}
	log.Printf("list %s;", strings.Join(ids, ","))

	for _, received := range events {
		var err error
		if order, isTyped := received.Event.(orderPlaced); isTyped {
			err = handleOrder(ctx, tx, order, received.Message)
		} else {
			err = s.handleScript(ctx, tx, received.Message)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func logOrder[Tx any](_ context.Context, _ Tx, order orderPlaced, _ *postbox.Message) error {
	log.Printf("typed %d;", order.Total)
	return nil
}
