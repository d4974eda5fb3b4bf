package main

import (
	"bytes"
	"encoding/binary"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/synadia-io/orbit.go/jetstreamext"
)

// The connections that publishers are spread over. A fast batch and the steady load use only the first.
type pool []jetstream.JetStream

// Each mode has at most publishers × batch messages in flight, and returns when the server has confirmed all messages.
var modes = map[string]func(pool){
	"sync": publishSync, "async": publishAsync, "atomic": publishAtomic, "fast": publishFast,
}

// Payloads are reused, which keeps the garbage collector out of the measurement.
func newPayload() []byte { return bytes.Repeat([]byte{'x'}, *size) }

func stamp(payload []byte, number int) []byte {
	binary.BigEndian.PutUint64(payload, uint64(number))
	binary.BigEndian.PutUint64(payload[8:], uint64(time.Now().UnixNano()))
	return payload
}

func inBatches(clients pool, send func(jetstream.JetStream, []*nats.Msg)) {
	var group sync.WaitGroup
	for publisher := range *publishers {
		group.Go(func() {
			buffers := make([]*nats.Msg, *batch)
			for i := range buffers {
				buffers[i] = &nats.Msg{Subject: name, Data: newPayload()}
			}
			for {
				first, count := run.nextBatch()
				if count == 0 {
					return
				}
				part := buffers[:count]
				for i, message := range part {
					stamp(message.Data, first+i)
				}
				send(clients[publisher%len(clients)], part)
			}
		})
	}
	group.Wait()
}

func publishSync(clients pool) {
	inBatches(clients, func(js jetstream.JetStream, part []*nats.Msg) {
		for _, message := range part {
			must(js.PublishMsg(ctx, message))
		}
	})
}

// An atomic batch is stored entirely or not at all, like a Publish request.
func publishAtomic(clients pool) {
	oneRoundTrip := jetstreamext.BatchFlowControl{AckFirst: false, AckTimeout: clients[0].Options().DefaultTimeout}
	inBatches(clients, func(js jetstream.JetStream, part []*nats.Msg) {
		must(jetstreamext.PublishMsgBatch(ctx, js, part, oneRoundTrip))
	})
}

func publishFast(clients pool) {
	flow := jetstreamext.FastPublishFlowControl{Flow: uint16(*batch), MaxOutstandingAcks: uint16(*publishers)}
	publisher, payload := must(jetstreamext.NewFastPublisher(clients[0], flow)), newPayload()
	for number := range run.numbers() {
		must(publisher.Add(name, stamp(payload, number)))
	}
	must(publisher.Close(ctx))
}

func publishAsync(clients pool) {
	window, payload := make([]jetstream.PubAckFuture, *publishers**batch), newPayload()
	for number := range run.numbers() {
		slot := number % len(window)
		if oldest := window[slot]; oldest != nil {
			select {
			case <-oldest.Ok():
			case err := <-oldest.Err():
				check(err)
			}
		}
		window[slot] = must(clients[slot%len(clients)].PublishAsync(name, stamp(payload, number)))
	}
	for _, js := range clients {
		<-js.PublishAsyncComplete()
	}
}

// publishSteadily sends each message on schedule, without waiting for earlier responses.
func publishSteadily(clients pool) {
	js, start, payload := clients[0], time.Now(), newPayload()
	for number := range run.numbers() {
		time.Sleep(time.Until(start.Add(time.Duration(number) * time.Second / time.Duration(*rate))))
		must(js.PublishAsync(name, stamp(payload, number)))
	}
	<-js.PublishAsyncComplete()
}
