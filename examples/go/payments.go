// A payment service: POST /payments takes a payment, and a worker totals the payments by purpose.
// If you kill and restart it at any moment, no payment is lost, and none is taken or counted twice.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"regexp"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"postbox"
	"postbox/postboxpgx"
)

const tables = `
CREATE TABLE IF NOT EXISTS payments (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, purpose varchar(200) NOT NULL, amount bigint NOT NULL);
CREATE TABLE IF NOT EXISTS paid (purpose varchar(200) PRIMARY KEY, amount numeric NOT NULL);`

var validPurpose = regexp.MustCompile(`^[^\x00]{1,200}$`) // what the columns can store

type PaymentTaken struct {
	ID      int64  `json:"id"`
	Purpose string `json:"purpose"`
	Amount  int64  `json:"amount"`
}

func (p PaymentTaken) EventMeta() postbox.Meta {
	return postbox.Meta{Type: "payment.taken", AggregateType: "payment", AggregateID: fmt.Sprint(p.ID)}
}

// take writes in the middleware's transaction, which commits together with the stored response.
func take(ctx context.Context, pb *postbox.Client[pgx.Tx], p *PaymentTaken) error {
	tx, err := pb.RequestTx(ctx)
	if err != nil {
		return err
	}
	insert := "INSERT INTO payments (purpose, amount) VALUES ($1, $2) RETURNING id"
	if err := tx.QueryRow(ctx, insert, p.Purpose, p.Amount).Scan(&p.ID); err != nil {
		return err
	}
	if _, err := pb.Publish(ctx, tx, postbox.EventOf(*p)); err != nil {
		return err
	}
	return pb.Audit(ctx, tx, "payment", fmt.Sprint(p.ID), "taken", p)
}

// add commits together with the record that its event is applied.
func add(ctx context.Context, tx pgx.Tx, p PaymentTaken, _ *postbox.Message) error {
	_, err := tx.Exec(ctx, `INSERT INTO paid VALUES ($1, $2)
		ON CONFLICT (purpose) DO UPDATE SET amount = paid.amount + excluded.amount`, p.Purpose, p.Amount)
	return err
}

func ignoreOtherTypes(context.Context, pgx.Tx, *postbox.Message) error { return nil }

func main() {
	ctx := context.Background()
	pool, err := pgxpool.New(ctx, cmp.Or(os.Getenv("DATABASE_URL"), "postgres://localhost/shop"))
	if err == nil {
		_, err = pool.Exec(ctx, tables)
	}
	if err != nil {
		log.Fatal(err)
	}
	pb := postbox.New(postboxpgx.Driver(pool), nil)

	worker := pb.NewWorker("billing", nil)
	worker.SetTimeout(60 * time.Second)
	postbox.Handle(worker, add)
	worker.HandleOther(ignoreOtherTypes)
	go func() { log.Fatal(worker.Run(ctx)) }()

	once := pb.Idempotent("payment.take", nil)
	http.Handle("POST /payments", once(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var p PaymentTaken
		if json.NewDecoder(r.Body).Decode(&p) != nil || !validPurpose.MatchString(p.Purpose) || p.Amount <= 0 {
			http.Error(w, "a payment needs a purpose and a positive amount", http.StatusBadRequest)
		} else if err := take(r.Context(), pb, &p); err != nil {
			log.Println(err)
			http.Error(w, "retry with the same key", http.StatusServiceUnavailable)
		} else {
			w.Header().Set("Content-Type", "application/json")
			w.WriteHeader(http.StatusCreated)
			fmt.Fprintf(w, `{"payment": "%d"}`, p.ID)
		}
	})))
	log.Fatal(http.ListenAndServe("127.0.0.1:"+cmp.Or(os.Getenv("PORT"), "8080"), nil))
}
