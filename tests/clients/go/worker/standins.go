package main

// These stand-ins read their streams at the pace of the C# and Ruby libraries. They follow a reading of those libraries' source,
// and have not been compared with the running libraries. They treat ordered and exactly-once messages like any others.

import (
	"cmp"
	"context"
	"sync"
	"time"

	"cloud.google.com/go/pubsub/v2/apiv1/pubsubpb"
	"github.com/google/uuid"
)

const (
	defaultLimit    = 1000
	defaultDeadline = time.Minute
	// The C# library opens a stream for each core.
	csharpCores = 4
	rubyStreams = 2
	// Each stream has its own threads.
	rubyThreads = 8
)

// csharp gives each stream its own connection and the whole limit. A stream is read again once every job of its last response
// has started.
func csharp(s settings) receiver {
	limit := cmp.Or(s.limit, defaultLimit)
	handlers := make(chan struct{}, limit)

	var links []*link
	for range cmp.Or(s.streams, csharpCores) {
		links = append(links, dial(s, "gl-dotnet/8.0.0 gapic/3.36.0 gax/4.12.0 grpc/2.71.0", 10*time.Millisecond))
	}

	return func(ctx context.Context) error {
		var work sync.WaitGroup
		for _, link := range links {
			work.Go(func() {
				first := &pubsubpb.StreamingPullRequest{MaxOutstandingMessages: int64(limit)}
				for messages := range link.responses(ctx, first, 25*time.Second) {
					for _, message := range messages {
						handlers <- struct{}{}
						work.Go(func() {
							link.run(message)
							<-handlers
						})
					}
				}
			})
		}

		work.Wait()
		return nil
	}
}

// ruby divides the limit among its streams, which share a connection and a client ID. It sends receipts and acks once a second.
func ruby(s settings) receiver {
	streams := cmp.Or(s.streams, rubyStreams)
	share := (cmp.Or(s.limit, defaultLimit) + streams - 1) / streams
	link := dial(s, "gl-ruby/3.1.2 gccl/3.4.0 gax/1.2.0 gapic/1.14.0 grpc/1.51.1", time.Second)

	return func(ctx context.Context) error {
		clientID := uuid.NewString()

		var work sync.WaitGroup
		for range streams {
			work.Go(func() { rubyStream(ctx, link, share, clientID) })
		}

		work.Wait()
		return nil
	}
}

// rubyStream stops reading at its limit, and resumes below 80% of it.
func rubyStream(ctx context.Context, link *link, limit int, clientID string) {
	accepted := make(chan *pubsubpb.ReceivedMessage, 100*defaultLimit)
	changed := sync.NewCond(&sync.Mutex{})
	held := 0

	var threads sync.WaitGroup
	for range rubyThreads {
		threads.Go(func() {
			for message := range accepted {
				link.run(message)

				changed.L.Lock()
				held--
				changed.L.Unlock()
				changed.Signal()
			}
		})
	}

	first := &pubsubpb.StreamingPullRequest{MaxOutstandingMessages: int64(limit), ClientId: clientID, ProtocolVersion: 1}
	for messages := range link.responses(ctx, first, 30*time.Second) {
		changed.L.Lock()
		held += len(messages)
		for _, message := range messages {
			accepted <- message
		}

		isFull := held >= limit
		for isFull && 5*held >= 4*limit {
			changed.Wait()
		}
		changed.L.Unlock()
	}

	close(accepted)
	threads.Wait()
}
