// Writes an outbox with Watermill's Forwarder publisher, or reads Kafka with Watermill's subscriber.
// The test in ../../e2e/table/real_libraries.rs runs it.
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill-sql/v4/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/components/forwarder"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
)

var (
	ctx    = context.Background()
	logger = watermill.NewStdLogger(false, false)
	topic  = os.Getenv("TOPIC")
)

func main() {
	switch os.Args[1] {
	case "write":
		write()
	case "read":
		read()
	default:
		log.Fatal("usage: program write | read")
	}
}

func write() {
	conn := must(pgx.Connect(ctx, os.Getenv("DATABASE_URL")))
	// The Forwarder's subscriber normally creates the table.
	config := sql.SubscriberConfig{
		SchemaAdapter:  sql.DefaultPostgreSQLSchema{},
		OffsetsAdapter: sql.DefaultPostgreSQLOffsetsAdapter{},
	}
	check(must(sql.NewSubscriber(sql.BeginnerFromPgx(conn), config, logger)).SubscribeInitialize("forwarder_topic"))

	check(publish(conn, message.NewMessage(watermill.NewUUID(), []byte("rolled back"))).Rollback(ctx))

	placed := message.NewMessage(watermill.NewUUID(), []byte(`{"total": 10,  "customer": "Zoë"}`))
	placed.Metadata.Set("name", "OrderPlaced")
	placed.Metadata.Set("correlation_id", `Zoë's "order"`)
	// Watermill also allows an id that is no UUID, and a payload that is no text.
	binary := message.NewMessage(watermill.NewULID(), []byte{0, 0xff, 0x80, '\n'})
	check(publish(conn, placed, binary).Commit(ctx))
	report(placed)
	report(binary)
}

// Publishes in a new transaction, which the caller ends.
func publish(conn *pgx.Conn, messages ...*message.Message) pgx.Tx {
	tx := must(conn.Begin(ctx))
	config := sql.PublisherConfig{SchemaAdapter: sql.DefaultPostgreSQLSchema{}}
	outbox := must(sql.NewPublisher(sql.TxFromPgx(tx), config, logger))
	check(forwarder.NewPublisher(outbox, forwarder.PublisherConfig{}).Publish(topic, messages...))
	return tx
}

func read() {
	client := kafka.DefaultSaramaSubscriberConfig()
	client.Consumer.Offsets.Initial = sarama.OffsetOldest
	config := kafka.SubscriberConfig{
		Brokers:               []string{os.Getenv("BROKER")},
		Unmarshaler:           kafka.DefaultMarshaler{},
		OverwriteSaramaConfig: client,
	}
	for received := range must(must(kafka.NewSubscriber(config, logger)).Subscribe(ctx, topic)) {
		report(received)
		received.Ack()
	}
}

// Prints one JSON line. The payload is in base64, so the test compares its bytes.
func report(m *message.Message) {
	line := map[string]any{"topic": topic, "uuid": m.UUID, "metadata": m.Metadata, "payload": m.Payload}
	check(json.NewEncoder(os.Stdout).Encode(line))
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}
