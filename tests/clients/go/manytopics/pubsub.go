package main

import (
	"context"
	"encoding/json"
	"fmt"
	random "math/rand/v2"
	"net"
	"net/http"
	"os"

	"cloud.google.com/go/pubsub/v2"
	pb "cloud.google.com/go/pubsub/v2/apiv1/pubsubpb"
	"google.golang.org/api/option"
)

const (
	project      = "many"
	keysPerTopic = 10
)

// Google's client with its default settings.
type pubSub struct {
	clients [clientCount]*pubsub.Client
	// The push endpoints.
	routes  *http.ServeMux
	address net.Addr
}

func connectPubSub(nodes []string) *pubSub {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	p := &pubSub{routes: http.NewServeMux(), address: listener.Addr()}
	go func() { check(http.Serve(listener, p.routes)) }()
	for n := range p.clients {
		p.clients[n] = newClient(nodes[n%len(nodes)])
	}
	if *feature == "filter" {
		must(p.clients[0].TopicAdminClient.CreateTopic(ctx, &pb.Topic{Name: topicName(0)}))
	}
	return p
}

func newClient(node string) *pubsub.Client {
	if *keyFile == "" {
		check(os.Setenv("PUBSUB_EMULATOR_HOST", node))
		return must(pubsub.NewClient(ctx, project))
	}

	check(os.Unsetenv("PUBSUB_EMULATOR_HOST"))
	return must(pubsub.NewClient(ctx, project, option.WithEndpoint(node), option.WithAuthCredentialsFile(option.ServiceAccount, *keyFile)))
}

func topicName(topic int) string {
	if *feature == "filter" {
		topic = 0
	}
	return fmt.Sprintf("projects/%s/topics/topic-%d", project, topic)
}

func subscriptionName(topic, subscription int) string {
	return fmt.Sprintf("projects/%s/subscriptions/topic-%d-%d", project, topic, subscription)
}

func (p *pubSub) create(topic int, receive func(int, []byte)) {
	owner := p.clients[topic%clientCount]
	if *feature != "filter" {
		must(owner.TopicAdminClient.CreateTopic(ctx, &pb.Topic{Name: topicName(topic)}))
	}
	for subscription := range *fanout {
		config := &pb.Subscription{
			Name:                      subscriptionName(topic, subscription),
			Topic:                     topicName(topic),
			EnableMessageOrdering:     *feature == "ordering",
			EnableExactlyOnceDelivery: *feature == "exactly-once",
		}
		if *feature == "filter" {
			config.Filter = fmt.Sprintf(`attributes.tenant = "%d"`, topic)
		}
		if *feature == "push" {
			config.PushConfig = p.endpoint(config.Name, func(data []byte) { receive(subscription, data) })
		}
		must(owner.SubscriptionAdminClient.CreateSubscription(ctx, config))
		if config.PushConfig != nil {
			continue
		}
		for stream := range *streams {
			subscriber := p.clients[(topic+1+subscription+stream)%clientCount].Subscriber(config.Name)
			go func() {
				check(subscriber.Receive(ctx, func(_ context.Context, message *pubsub.Message) {
					receive(subscription, message.Data)
					message.Ack()
				}))
			}()
		}
	}
}

func (p *pubSub) endpoint(path string, receive func([]byte)) *pb.PushConfig {
	p.routes.HandleFunc("POST /"+path, func(response http.ResponseWriter, request *http.Request) {
		var body struct{ Message struct{ Data []byte } }
		check(json.NewDecoder(request.Body).Decode(&body))
		receive(body.Message.Data)
		response.WriteHeader(http.StatusNoContent)
	})
	return &pb.PushConfig{PushEndpoint: fmt.Sprintf("http://%s/%s", p.address, path)}
}

// publish bypasses the client's batching, whose delay of 10 ms would be most of the latency.
func (p *pubSub) publish(topic int, data []byte) error {
	message := &pb.PubsubMessage{Data: data}
	if *feature == "ordering" {
		message.OrderingKey = fmt.Sprint("key-", random.IntN(keysPerTopic))
	}
	if *feature == "filter" {
		message.Attributes = map[string]string{"tenant": fmt.Sprint(topic)}
	}
	request := &pb.PublishRequest{Topic: topicName(topic), Messages: []*pb.PubsubMessage{message}}
	_, err := p.clients[topic%clientCount].TopicAdminClient.Publish(ctx, request)
	return err
}
