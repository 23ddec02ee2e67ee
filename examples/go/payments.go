// A payment service: POST /payments takes a payment, and a consumer adds up what has been paid for each purpose.
// Kill it at any instant and start it again: no payment is lost, and none is taken or added twice.
package main

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"io"
	"log"
	"net/http"
	"os"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

const tables = `
CREATE TABLE IF NOT EXISTS payments (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, purpose varchar(200) NOT NULL, amount bigint NOT NULL);
CREATE TABLE IF NOT EXISTS paid (purpose varchar(200) PRIMARY KEY, amount numeric NOT NULL);`

type payment struct {
	Purpose string `json:"purpose"`
	Amount  int64  `json:"amount"`
}

// What the database says of a request that it refuses. Any other error may be over soon: 503, and the client tries again.
var refused = map[string]int{
	"55P03": http.StatusConflict,            // the first request with this key is still being worked on
	"PB006": http.StatusUnprocessableEntity, // the key was used for another body
	"PB007": http.StatusBadRequest,          // no key, or too long a one
}

// take takes the payment once, however often the request comes. Each time the answer is the same.
func take(ctx context.Context, db *pgxpool.Pool, key string, body []byte) (answer []byte, err error) {
	var p payment
	if json.Unmarshal(body, &p) != nil || p.Purpose == "" || p.Amount <= 0 {
		return nil, &pgconn.PgError{Code: "22023", Message: "a payment has a purpose and an amount"}
	}
	data, hash := must(json.Marshal(p)), sha256.Sum256(body)
	err = pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error { // commits if it returns nil, else rolls back
		err := tx.QueryRow(ctx, "SELECT response FROM postbox.begin_request('payment.take', $1, $2)", key, hex.EncodeToString(hash[:])).Scan(&answer)
		if err != nil || answer != nil { // the request had this answer
			return err
		}
		var id string
		if err = tx.QueryRow(ctx, "INSERT INTO payments (purpose, amount) VALUES ($1, $2) RETURNING id::text", p.Purpose, p.Amount).Scan(&id); err != nil {
			return err
		}
		answer = must(json.Marshal(map[string]string{"payment": id}))
		batch := &pgx.Batch{} // one message to the server
		batch.Queue("SELECT postbox.audit('payment', $1, 'taken', $2)", id, data)
		batch.Queue("SELECT postbox.publish('payment', $1, 'payment.taken', $2)", id, data)
		batch.Queue("SELECT postbox.finish_request('payment.take', $1, $2)", key, answer)
		return tx.SendBatch(ctx, batch).Close()
	})
	return answer, err
}

// add adds the payment to what was paid for its purpose. An event can come again: only the first time it is accepted.
func add(ctx context.Context, db *pgxpool.Pool, headers map[string]string, payload []byte) error {
	if headers["event_type"] == "" {
		return errors.New("no event_type") // it may be a payment
	} else if headers["event_type"] != "payment.taken" {
		return nil // all that happens to payments comes here
	}
	_, err := db.Exec(ctx, `INSERT INTO paid SELECT * FROM json_to_record($2) AS p (purpose text, amount bigint)
		WHERE (SELECT postbox.accept('paid', $1))
		ON CONFLICT (purpose) DO UPDATE SET amount = paid.amount + excluded.amount`, headers["event_id"], payload) // one statement is a transaction
	return err
}

func status(err error) int {
	database := &pgconn.PgError{}                                          // with its code, if it was the database that said no
	if errors.As(err, &database); strings.HasPrefix(database.Code, "22") { // data that no table takes
		return http.StatusBadRequest
	}
	return cmp.Or(refused[database.Code], http.StatusServiceUnavailable)
}

func main() {
	ctx := context.Background()
	db := must(pgxpool.New(ctx, cmp.Or(os.Getenv("DATABASE_URL"), "postgres://localhost/shop")))
	must(db.Exec(ctx, tables))
	go consumeKafka(func(headers map[string]string, payload []byte) error { return add(ctx, db, headers, payload) })
	http.HandleFunc("POST /payments", func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body) // half a body is no JSON
		answer, err := take(r.Context(), db, r.Header.Get("Idempotency-Key"), body)
		if err != nil {
			http.Error(w, err.Error(), status(err))
			return
		}
		w.WriteHeader(http.StatusCreated)
		w.Write(answer)
	})
	log.Fatal(http.ListenAndServe("127.0.0.1:"+cmp.Or(os.Getenv("PORT"), "8080"), nil))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
