package main

import (
	"bytes"
	"encoding/binary"
	"sync"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/synadia-io/orbit.go/jetstreamext"
)

// Each mode has at most publishers × batch messages in flight, and returns when the server has confirmed all messages.
var modes = map[string]func(jetstream.JetStream){
	"sync": publishSync, "async": publishAsync, "atomic": publishAtomic, "fast": publishFast,
}

// Payloads are reused, which keeps the garbage collector out of the measurement.
func newPayload() []byte { return bytes.Repeat([]byte{'x'}, *size) }

func stamp(payload []byte, number int) []byte {
	binary.BigEndian.PutUint64(payload, uint64(number))
	binary.BigEndian.PutUint64(payload[8:], uint64(time.Now().UnixNano()))
	return payload
}

func inBatches(send func([]*nats.Msg)) {
	var next atomic.Int64
	var group sync.WaitGroup
	for range *publishers {
		group.Go(func() {
			buffers := make([]*nats.Msg, *batch)
			for i := range buffers {
				buffers[i] = &nats.Msg{Subject: name, Data: newPayload()}
			}
			for {
				first := int(next.Add(int64(*batch))) - *batch
				if first >= *messages {
					return
				}
				part := buffers[:min(*batch, *messages-first)]
				for i, message := range part {
					stamp(message.Data, first+i)
				}
				send(part)
			}
		})
	}
	group.Wait()
}

func publishSync(js jetstream.JetStream) {
	inBatches(func(part []*nats.Msg) {
		for _, message := range part {
			must(js.PublishMsg(ctx, message))
		}
	})
}

// An atomic batch is stored entirely or not at all, like a Publish request.
func publishAtomic(js jetstream.JetStream) {
	oneRoundTrip := jetstreamext.BatchFlowControl{AckFirst: false, AckTimeout: js.Options().DefaultTimeout}
	inBatches(func(part []*nats.Msg) { must(jetstreamext.PublishMsgBatch(ctx, js, part, oneRoundTrip)) })
}

func publishFast(js jetstream.JetStream) {
	flow := jetstreamext.FastPublishFlowControl{Flow: uint16(*batch), MaxOutstandingAcks: uint16(*publishers)}
	publisher, payload := must(jetstreamext.NewFastPublisher(js, flow)), newPayload()
	for number := range *messages {
		must(publisher.Add(name, stamp(payload, number)))
	}
	must(publisher.Close(ctx))
}

func publishAsync(js jetstream.JetStream) {
	window, payload := make([]jetstream.PubAckFuture, *publishers**batch), newPayload()
	for number := range *messages {
		slot := number % len(window)
		if oldest := window[slot]; oldest != nil {
			select {
			case <-oldest.Ok():
			case err := <-oldest.Err():
				check(err)
			}
		}
		window[slot] = must(js.PublishAsync(name, stamp(payload, number)))
	}
	<-js.PublishAsyncComplete()
}

// publishSteadily sends each message on schedule, without waiting for earlier responses.
func publishSteadily(js jetstream.JetStream) {
	start, payload := time.Now(), newPayload()
	for number := range *messages {
		time.Sleep(time.Until(start.Add(time.Duration(number) * time.Second / time.Duration(*rate))))
		must(js.PublishAsync(name, stamp(payload, number)))
	}
	<-js.PublishAsyncComplete()
}
