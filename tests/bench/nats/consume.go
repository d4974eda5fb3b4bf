package main

import (
	"encoding/binary"
	"sync"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

// The flow control limit of `landline bench`, and JetStream's default.
const outstanding = 1000

// consume acknowledges every message. Once all have arrived, the channel yields their latencies in microseconds.
func consume(consumer jetstream.Consumer) <-chan []int64 {
	done := make(chan []int64, 1)
	seen, latencies := make([]bool, *messages), make([]int64, 0, *messages)
	must(consumer.Consume(func(message jetstream.Msg) {
		now := time.Now().UnixNano()
		check(message.Ack())
		number, sent := binary.BigEndian.Uint64(message.Data()), binary.BigEndian.Uint64(message.Data()[8:])
		for int(number) >= len(seen) {
			seen = append(seen, false)
		}
		if seen[number] {
			return
		}
		seen[number] = true
		latencies = append(latencies, (now-int64(sent))/1000)
		if run.received.Add(1) == run.total.Load() {
			done <- latencies
		}
	}, jetstream.PullMaxMessages(outstanding)))
	return done
}

// fetchSingly has four workers. Each fetches one message at a time, and waits until its ack is confirmed.
func fetchSingly(stream string) {
	var workers sync.WaitGroup
	for range 4 {
		consumer := must(connect().Consumer(ctx, stream, name))
		workers.Go(func() {
			for run.received.Add(1) <= run.total.Load() {
				check(must(consumer.Next()).DoubleAck(ctx))
			}
		})
	}
	workers.Wait()
}
