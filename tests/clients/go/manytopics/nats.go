package main

import (
	"fmt"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// A stream for each topic, and a durable pull consumer for each subscription.
type jetStream [clientCount]jetstream.JetStream

func connectNATS(urls []string) system {
	var clients jetStream
	for n := range clients {
		clients[n] = must(jetstream.New(must(nats.Connect(urls[n%len(urls)])), jetstream.WithDefaultTimeout(30*time.Second)))
	}
	return &clients
}

func subject(topic int) string { return fmt.Sprint("topic-", topic) }

func (j *jetStream) create(topic int, receive func(int, []byte)) {
	must(j[topic%clientCount].CreateStream(ctx, jetstream.StreamConfig{Name: subject(topic), Replicas: *replicas}))
	for subscription := range *fanout {
		config := jetstream.ConsumerConfig{Durable: fmt.Sprint("consumer-", subscription), AckPolicy: jetstream.AckExplicitPolicy}
		consumer := must(j[(topic+1+subscription)%clientCount].CreateConsumer(ctx, subject(topic), config))
		must(consumer.Consume(func(message jetstream.Msg) {
			receive(subscription, message.Data())
			check(message.Ack())
		}))
	}
}

func (j *jetStream) publish(topic int, data []byte) error {
	_, err := j[topic%clientCount].Publish(ctx, subject(topic), data)
	return err
}
