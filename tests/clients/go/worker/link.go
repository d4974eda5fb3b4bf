package main

import (
	"cmp"
	"context"
	"iter"
	"log"
	"os"
	"slices"
	"sync"
	"time"

	"cloud.google.com/go/pubsub/v2/apiv1/pubsubpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

const (
	retryDelay    = 500 * time.Millisecond
	idsPerRequest = 1000
)

// A link is one connection of a stand-in. It extends each message from when it is read until its job is done.
type link struct {
	client       pubsubpb.SubscriberClient
	tokens       string
	subscription string
	deadline     time.Duration
	// How long receipts and acks wait for others to join their request.
	delay time.Duration

	mutex sync.Mutex
	held  map[string]bool

	extensions chan string
	acks       chan string
}

// dial takes the value of the library's x-goog-api-client header as tokens.
func dial(s settings, tokens string, delay time.Duration) *link {
	options := grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(20<<20), grpc.WaitForReady(true))
	plaintext := grpc.WithTransportCredentials(insecure.NewCredentials())
	l := &link{
		client:       pubsubpb.NewSubscriberClient(must(grpc.NewClient(os.Getenv("PUBSUB_EMULATOR_HOST"), plaintext, options))),
		tokens:       tokens,
		subscription: "projects/shop/subscriptions/" + s.subscription,
		deadline:     cmp.Or(s.deadline, defaultDeadline),
		delay:        delay,
		held:         map[string]bool{},
		extensions:   make(chan string, 100*idsPerRequest),
		acks:         make(chan string, 100*idsPerRequest),
	}

	go l.sendBatches(l.extensions, l.extend)
	go l.sendBatches(l.acks, l.acknowledge)
	go l.extendHeld()
	return l
}

// responses opens one stream after another. What arrived before a node closed a stream is still read.
func (l *link) responses(ctx context.Context, first *pubsubpb.StreamingPullRequest, ping time.Duration) iter.Seq[[]*pubsubpb.ReceivedMessage] {
	first.Subscription = l.subscription
	first.StreamAckDeadlineSeconds = int32(l.deadline.Seconds())

	return func(yield func([]*pubsubpb.ReceivedMessage) bool) {
		for ; ctx.Err() == nil; time.Sleep(retryDelay) {
			stream, err := l.client.StreamingPull(l.withHeader(ctx))
			if err != nil {
				continue
			}

			go func() {
				for request := first; stream.Send(request) == nil; request = new(pubsubpb.StreamingPullRequest) {
					time.Sleep(ping)
				}
			}()

			for response, err := stream.Recv(); err == nil; response, err = stream.Recv() {
				l.hold(response.ReceivedMessages)
				if !yield(response.ReceivedMessages) {
					return
				}
			}
		}
	}
}

func (l *link) hold(messages []*pubsubpb.ReceivedMessage) {
	l.mutex.Lock()
	defer l.mutex.Unlock()

	for _, message := range messages {
		l.held[message.AckId] = true
		l.extensions <- message.AckId
	}
}

func (l *link) run(message *pubsubpb.ReceivedMessage) {
	runJob(message.Message.Attributes, int(message.DeliveryAttempt))

	l.mutex.Lock()
	defer l.mutex.Unlock()
	delete(l.held, message.AckId)
	l.acks <- message.AckId
}

func (l *link) extendHeld() {
	for range time.Tick(l.deadline / 2) {
		l.mutex.Lock()
		for id := range l.held {
			l.extensions <- id
		}
		l.mutex.Unlock()
	}
}

// sendBatches retries a request for as long as no node is available.
func (l *link) sendBatches(queue chan string, send func(context.Context, []string) error) {
	ctx := l.withHeader(context.Background())
	for id := range queue {
		time.Sleep(l.delay)
		ids := []string{id}
		for range len(queue) {
			ids = append(ids, <-queue)
		}

		for batch := range slices.Chunk(ids, idsPerRequest) {
			err := send(ctx, batch)
			for ; status.Code(err) == codes.Unavailable; err = send(ctx, batch) {
				time.Sleep(retryDelay)
			}
			if err != nil {
				log.Println(err)
			}
		}
	}
}

func (l *link) extend(ctx context.Context, ids []string) error {
	request := &pubsubpb.ModifyAckDeadlineRequest{Subscription: l.subscription, AckIds: ids, AckDeadlineSeconds: int32(l.deadline.Seconds())}
	_, err := l.client.ModifyAckDeadline(ctx, request)
	return err
}

func (l *link) acknowledge(ctx context.Context, ids []string) error {
	_, err := l.client.Acknowledge(ctx, &pubsubpb.AcknowledgeRequest{Subscription: l.subscription, AckIds: ids})
	return err
}

func (l *link) withHeader(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "x-goog-api-client", l.tokens)
}
