package main

import (
	"cmp"
	"context"
	"log"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// consumeKafka calls apply for each event of the topic, for ever. What fails is tried again, and the next one waits for it.
func consumeKafka(apply func(headers map[string]string, payload []byte) error) {
	client := must(kgo.NewClient(
		kgo.SeedBrokers(strings.Split(cmp.Or(os.Getenv("KAFKA"), "localhost:9092"), ",")...),
		kgo.ConsumeTopics(cmp.Or(os.Getenv("TOPIC"), "payment")),
		kgo.ConsumerGroup(cmp.Or(os.Getenv("GROUP"), "paid")),
		kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()), kgo.DisableAutoCommit(),
		kgo.SessionTimeout(6*time.Second), // for so long after a crash nobody has the events of the dead process
	))
	for {
		fetches := client.PollFetches(context.Background())
		fetches.EachError(func(topic string, _ int32, err error) { log.Println("kafka:", topic, err) })
		fetches.EachRecord(func(event *kgo.Record) {
			headers := map[string]string{}
			for _, header := range event.Headers {
				headers[header.Key] = string(header.Value)
			}
			for err := apply(headers, event.Value); err != nil; err = apply(headers, event.Value) {
				log.Println("event", headers["event_id"], "again in a second:", err)
				time.Sleep(time.Second)
			}
		})
		if err := client.CommitUncommittedOffsets(context.Background()); err != nil {
			log.Println("kafka:", err) // the events come again
		}
	}
}
