package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"sync"
	"sync/atomic"

	"cloud.google.com/go/pubsub/v2/apiv1/pubsubpb"
)

// The default flow control limit of Google's libraries.
const outstanding = 1000

var (
	responses atomic.Int64
	settled   atomic.Int64
	consumed  = make(chan struct{})
	finish    = sync.OnceFunc(func() { close(consumed) })
)

// consume acks or nacks each response in one call.
func consume(c connection) {
	receive := map[string]func() func() []string{"stream": c.stream, "grpc": c.pull, "rest": c.pullOverREST}[*via]()
	for {
		ids := receive()
		if len(ids) == 0 {
			continue
		}

		c.settle(ids)
		responses.Add(1)
		if settled.Add(int64(len(ids))) >= *messages {
			finish()
		}
	}
}

func (c connection) settle(ids []string) {
	switch {
	case *nack:
		must(c.subscriber.ModifyAckDeadline(ctx, &pubsubpb.ModifyAckDeadlineRequest{Subscription: *resource, AckIds: ids}))
	case *via == "rest":
		c.post("acknowledge", must(json.Marshal(map[string]any{"ackIds": ids})))
	default:
		must(c.subscriber.Acknowledge(ctx, &pubsubpb.AcknowledgeRequest{Subscription: *resource, AckIds: ids}))
	}
}

func ackIDs(received []*pubsubpb.ReceivedMessage) []string {
	ids := make([]string, len(received))
	for index, message := range received {
		ids[index] = message.AckId
	}
	return ids
}

func (c connection) stream() func() []string {
	stream := must(c.subscriber.StreamingPull(ctx))
	check(stream.Send(&pubsubpb.StreamingPullRequest{
		Subscription: *resource, StreamAckDeadlineSeconds: 600, MaxOutstandingMessages: outstanding,
	}))
	return func() []string { return ackIDs(must(stream.Recv()).ReceivedMessages) }
}

func (c connection) pull() func() []string {
	request := &pubsubpb.PullRequest{Subscription: *resource, MaxMessages: int32(*batch)}
	return func() []string { return ackIDs(must(c.subscriber.Pull(ctx, request)).ReceivedMessages) }
}

// Parsing the whole response would make the client the bottleneck.
func (c connection) pullOverREST() func() []string {
	request := fmt.Appendf(nil, `{"maxMessages":%d}`, *batch)
	return func() (ids []string) {
		for _, rest := range bytes.Split(c.post("pull", request), []byte(`"ackId":`))[1:] {
			ids = append(ids, string(bytes.SplitN(rest, []byte(`"`), 3)[1]))
		}
		return ids
	}
}
