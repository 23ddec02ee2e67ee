package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"runtime"
	"strconv"
	"strings"
	"time"

	"postbox"
)

const (
	lateDelay    = 300 * time.Millisecond
	fileInterval = 50 * time.Millisecond
)

func (s *session[Tx]) handleCall(ctx context.Context, m *postbox.Message) error {
	log.Printf("call %s;", m.ID)

	var none Tx
	return s.handleScript(ctx, none, m)
}

func (s *session[Tx]) handleScript(ctx context.Context, tx Tx, m *postbox.Message) error {
	var commands []string
	if err := json.Unmarshal(m.Payload, &commands); err != nil {
		return err
	}

	for _, command := range commands {
		if command == "first" && m.Attempts > 0 {
			return nil
		}
		if err := s.obey(ctx, tx, m, command); err != nil {
			return err
		}
	}
	return nil
}

func (s *session[Tx]) obey(ctx context.Context, tx Tx, m *postbox.Message, command string) error {
	verb, text, _ := strings.Cut(command, " ")
	exec := func(tx Tx) error { return s.exec(ctx, tx, text) }

	switch verb {
	case "first":
	case "sql":
		return exec(tx)
	case "swallow":
		_ = exec(tx)
	case "commit":
		return s.commit(ctx, tx)
	case "rollback":
		return s.rollback(ctx, tx)
	case "nest":
		return s.nested(ctx, tx, exec)
	case "undo":
		if err := s.nested(ctx, tx, func(tx Tx) error { return cmp.Or(exec(tx), errRollback) }); err != errRollback {
			return err
		}
	case "serializable":
		return s.serialized(ctx, tx, exec)
	case "late":
		time.AfterFunc(lateDelay, func() {
			_ = s.exec(context.Background(), tx, text)
			log.Println("late work ended")
		})
	case "until":
		for _, err := os.Stat(text); err != nil; _, err = os.Stat(text) {
			time.Sleep(fileInterval)
		}
	case "hang":
		select {}
	case "wait":
		<-ctx.Done()
		log.Println("handler cancelled")
		return ctx.Err()
	case "fail":
		return errors.New("it failed")
	case "permanent":
		return postbox.Permanent(errors.New("it failed"))
	case "later":
		return postbox.Later(seconds(must(strconv.ParseFloat(text, 64))), nil)
	case "pause":
		return postbox.PauseConsumer(seconds(must(strconv.ParseFloat(text, 64))), errors.New("it is down"))
	case "describe":
		return s.exec(ctx, tx, s.insertEffect, m.ID, fmt.Sprintf("%d %t", m.PublishedAt.UnixMilli(), m.IsBackfill))
	case "publish":
		return s.forward(ctx, tx, text)
	case "elsewhere":
		ctx := postbox.OutsideTransaction(ctx)
		return s.transact(ctx, func(other Tx) error { return s.forward(ctx, other, text) })
	case "exit":
		runtime.Goexit()
	default:
		return errors.New("unknown command " + verb)
	}
	return nil
}

func (s *session[Tx]) forward(ctx context.Context, tx Tx, aggregateID string) error {
	seq, err := s.pb.NextSeq(ctx, tx, "script", aggregateID)
	if err != nil {
		return err
	}

	event := postbox.Event{Type: "forwarded", AggregateType: "script", AggregateID: aggregateID, AggregateSeq: &seq}
	_, err = s.pb.Publish(ctx, tx, event)
	return err
}

func (s *session[Tx]) nested(ctx context.Context, tx Tx, body func(Tx) error) error {
	if s.nest != nil {
		return s.nest(ctx, tx, body)
	}

	if err := s.exec(ctx, tx, "SAVEPOINT nested"); err != nil {
		return err
	}
	if err := body(tx); err != nil {
		return cmp.Or(s.exec(ctx, tx, "ROLLBACK TO SAVEPOINT nested"), err)
	}
	return s.exec(ctx, tx, "RELEASE SAVEPOINT nested")
}

func (s *session[Tx]) serialized(ctx context.Context, tx Tx, body func(Tx) error) error {
	if s.serializable != nil {
		return s.serializable(tx, body)
	}

	if err := s.exec(ctx, tx, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"); err != nil {
		return err
	}
	return body(tx)
}
