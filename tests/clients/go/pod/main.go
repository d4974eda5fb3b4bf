// A pod for tests/clients/leftovers: it creates its own subscription, acknowledges every message and never cleans up.
//
// The arguments are PROJECT TOPIC SUBSCRIPTION LEASE. It prints "created", and then "received DATA" for each delivery.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"cloud.google.com/go/pubsub/v2"
	"cloud.google.com/go/pubsub/v2/apiv1/pubsubpb"
)

func main() {
	if len(os.Args) != 5 {
		log.Fatal("usage: pod PROJECT TOPIC SUBSCRIPTION LEASE")
	}
	project, topic, id := os.Args[1], os.Args[2], os.Args[3]
	lease, err := time.ParseDuration(os.Args[4])
	if err != nil {
		log.Fatal(err)
	}

	ctx := context.Background()
	client, err := pubsub.NewClient(ctx, project)
	if err != nil {
		log.Fatal(err)
	}

	subscription := &pubsubpb.Subscription{
		Name:  fmt.Sprintf("projects/%s/subscriptions/%s", project, id),
		Topic: fmt.Sprintf("projects/%s/topics/%s", project, topic),
	}
	if _, err := client.SubscriptionAdminClient.CreateSubscription(ctx, subscription); err != nil {
		log.Fatal(err)
	}
	fmt.Println("created")

	subscriber := client.Subscriber(id)
	subscriber.ReceiveSettings.MaxDurationPerAckExtension = lease
	err = subscriber.Receive(ctx, func(_ context.Context, message *pubsub.Message) {
		fmt.Println("received", strings.TrimSpace(string(message.Data)))
		message.Ack()
	})
	log.Fatal("the subscriber stopped: ", err)
}
