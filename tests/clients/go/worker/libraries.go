package main

import (
	"cmp"
	"context"

	pubsub1 "cloud.google.com/go/pubsub"
	"cloud.google.com/go/pubsub/v2"
)

func version2(s settings) receiver {
	subscriber := must(pubsub.NewClient(context.Background(), "shop")).Subscriber(s.subscription)
	subscriber.ReceiveSettings.MaxOutstandingMessages = s.limit
	subscriber.ReceiveSettings.NumGoroutines = cmp.Or(s.streams, pubsub.DefaultReceiveSettings.NumGoroutines)
	subscriber.ReceiveSettings.MaxDurationPerAckExtension = s.deadline

	return func(ctx context.Context) error {
		return subscriber.Receive(ctx, func(_ context.Context, message *pubsub.Message) {
			runJob(message.Attributes, *message.DeliveryAttempt)
			message.Ack()
		})
	}
}

func version1(s settings) receiver {
	subscription := must(pubsub1.NewClient(context.Background(), "shop")).Subscription(s.subscription)
	subscription.ReceiveSettings.MaxOutstandingMessages = s.limit
	subscription.ReceiveSettings.NumGoroutines = cmp.Or(s.streams, pubsub1.DefaultReceiveSettings.NumGoroutines)
	subscription.ReceiveSettings.MaxExtensionPeriod = s.deadline

	return func(ctx context.Context) error {
		return subscription.Receive(ctx, func(_ context.Context, message *pubsub1.Message) {
			runJob(message.Attributes, *message.DeliveryAttempt)
			message.Ack()
		})
	}
}
