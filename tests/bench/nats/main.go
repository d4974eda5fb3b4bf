// The counterpart of `landline bench` for NATS JetStream, with the same scenarios, flags, payloads and report.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"slices"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// The name of the subject and the consumer.
const name = "bench"

var (
	ctx         = context.Background()
	endpoint    = flag.String("endpoint", "", "URL of the server")
	messages    = flag.Int("messages", 100_000, "total number of messages")
	seconds     = flag.Int("seconds", 0, "for end-to-end: publish for this long, instead of a number of messages")
	size        = flag.Int("bytes", 100, "bytes per message, at least 16")
	batch       = flag.Int("batch", 1, "messages per batch")
	publishers  = flag.Int("publishers", 8, "batches in flight")
	connections = flag.Int("connections", 1, "2 adds a connection for the consumer, or for half the publishers in the publish scenario")
	rate        = flag.Int("rate", 1000, "messages per second for the latency scenario")
	mode        = flag.String("mode", "async", "publish API: sync, async, atomic or fast")
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func connect() jetstream.JetStream {
	// The publish modes limit the messages in flight themselves.
	unlimited := jetstream.WithPublishAsyncMaxPending(*messages)
	return must(jetstream.New(must(nats.Connect(*endpoint)), jetstream.WithDefaultTimeout(30*time.Second), unlimited))
}

func main() {
	flag.Parse()
	publish := modes[*mode]
	if publish == nil || *endpoint == "" || flag.NArg() != 1 {
		log.Fatal("usage: nats-bench --endpoint=URL [FLAGS] publish|drain|fetch|end-to-end|latency")
	}
	js := connect()
	subscriber := js
	if *connections > 1 {
		subscriber = connect()
	}
	// A stream with the name of one that was just deleted can start with its messages.
	config := jetstream.StreamConfig{
		Name:               fmt.Sprint(name, os.Getpid()),
		Subjects:           []string{name},
		AllowAtomicPublish: *mode == "atomic",
		AllowBatchPublish:  *mode == "fast",
	}
	stream := must(js.CreateStream(ctx, config))
	consumer := must(subscriber.CreateConsumer(ctx, config.Name, jetstream.ConsumerConfig{
		Durable: name, AckPolicy: jetstream.AckExplicitPolicy, AckWait: 10 * time.Minute, MaxAckPending: outstanding,
	}))

	var latencies []int64
	run.start()
	start := time.Now()
	switch flag.Arg(0) {
	case "publish":
		publish(pool{js, subscriber})
	case "drain":
		publish(pool{js})
		start = time.Now()
		<-consume(consumer)
	case "fetch":
		publish(pool{js})
		start = time.Now()
		fetchSingly(config.Name)
	case "latency":
		publish = publishSteadily
		fallthrough
	case "end-to-end":
		received := consume(consumer)
		check(subscriber.Conn().Flush())
		start = time.Now()
		publish(pool{js})
		latencies = <-received
	default:
		log.Fatalf("unknown scenario %q", flag.Arg(0))
	}
	elapsed := time.Since(start).Seconds()
	total := run.total.Load()

	report := map[string]any{
		"seconds":             elapsed,
		"published":           total,
		"messages_per_second": float64(total) / elapsed,
		"lost":                total - int64(must(stream.Info(ctx)).State.Msgs),
	}
	if count := len(latencies); count > 0 {
		slices.Sort(latencies)
		report["latency_us"] = map[string]int64{"p50": latencies[count/2], "p99": latencies[count*99/100], "max": latencies[count-1]}
	}
	check(js.DeleteStream(ctx, config.Name))
	check(json.NewEncoder(os.Stdout).Encode(report))
}
