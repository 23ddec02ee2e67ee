// The benchmark publishes one event per transaction through pgx, with the library and in plain SQL. It prints the
// median rate of each, in events per second.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5"

	"postbox"
	"postbox/postboxpgx"
)

// Many short rounds spread a machine's noise evenly over both sides.
const (
	rounds         = 101
	eventsPerRound = 100
)

type orderPlaced struct {
	ID    int `json:"id"`
	Total int `json:"total"`
}

func (o orderPlaced) EventMeta() postbox.Meta {
	return postbox.Meta{Type: "order.placed", AggregateType: "order", AggregateID: strconv.Itoa(o.ID)}
}

func main() {
	ctx := context.Background()
	conn, err := pgx.Connect(ctx, os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	pb := postbox.New(postboxpgx.Driver(nil), nil)
	sides := [2]func(pgx.Tx, orderPlaced) error{
		func(tx pgx.Tx, order orderPlaced) error {
			_, err := pb.Publish(ctx, tx, postbox.EventOf(order))
			return err
		},
		func(tx pgx.Tx, order orderPlaced) error {
			payload, err := json.Marshal(order)
			if err != nil {
				return err
			}
			const publish = "SELECT postbox.publish('order', $1::text, 'order.placed', $2::json)"
			_, err = tx.Exec(ctx, publish, strconv.Itoa(order.ID), payload)
			return err
		},
	}
	var rates [2][]float64
	for round := range rounds {
		for _, side := range [2]int{round % 2, 1 - round%2} {
			start := time.Now()
			for id := range eventsPerRound {
				err := pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error { return sides[side](tx, orderPlaced{id, 10}) })
				if err != nil {
					log.Fatal(err)
				}
			}
			rates[side] = append(rates[side], eventsPerRound/time.Since(start).Seconds())
		}
	}
	fmt.Printf("{\"library\": %.0f, \"sql\": %.0f}\n", median(rates[0]), median(rates[1]))
}

func median(values []float64) float64 {
	slices.Sort(values)
	return values[len(values)/2]
}
