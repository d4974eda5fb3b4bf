// The loads of tests/bench/neighbours.py: a well-behaved project, and badly behaved ones.
package main

import (
	"context"
	"flag"
	"log"
	"strings"
	"time"

	"cloud.google.com/go/pubsub/v2"
	pb "cloud.google.com/go/pubsub/v2/apiv1/pubsubpb"
	"google.golang.org/api/option"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

var (
	ctx     = context.Background()
	address = flag.String("address", "127.0.0.1:8085", "the node")
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func dial(options ...grpc.DialOption) *grpc.ClientConn {
	plain := grpc.WithTransportCredentials(insecure.NewCredentials())
	return must(grpc.NewClient(*address, append(options, plain, grpc.WithNoProxy())...))
}

type project struct {
	*pubsub.Client
	name string
}

func connect(id string, options ...grpc.DialOption) project {
	client := must(pubsub.NewClient(ctx, id, option.WithGRPCConn(dial(options...)), option.WithoutAuthentication()))
	return project{client, "projects/" + id}
}

// topic creates a topic, with a transform if the body of a function of m is given.
func (p project) topic(id, body string) string {
	topic := &pb.Topic{Name: p.name + "/topics/" + id}
	if body != "" {
		function := &pb.JavaScriptUDF{FunctionName: "f", Code: "function f(m) { " + body + " }"}
		topic.MessageTransforms = []*pb.MessageTransform{{Transform: &pb.MessageTransform_JavascriptUdf{JavascriptUdf: function}}}
	}
	return must(p.TopicAdminClient.CreateTopic(ctx, topic)).Name
}

func (p project) subscription(id, topic, endpoint string) string {
	subscription := &pb.Subscription{Name: p.name + "/subscriptions/" + id, Topic: topic, AckDeadlineSeconds: 60}
	subscription.PushConfig = &pb.PushConfig{PushEndpoint: endpoint}
	return must(p.SubscriptionAdminClient.CreateSubscription(ctx, subscription)).Name
}

func request(topic string, count int, data []byte) *pb.PublishRequest {
	request := &pb.PublishRequest{Topic: topic}
	for range count {
		request.Messages = append(request.Messages, &pb.PubsubMessage{Data: data})
	}
	return request
}

func main() {
	good := flag.String("good", "", "run the well-behaved load in this project, and print its result as JSON")
	duration := flag.Duration("duration", 20*time.Second, "of the well-behaved load")
	bad := flag.Int("bad", 0, "prepare this many bad projects, print a line, and run them until standard input closes")
	kinds := flag.String("kinds", "", "kinds of bad neighbour, separated by commas")
	short := flag.Bool("short", false, "store a fifth of the bad projects' messages")
	flag.Parse()
	if *good != "" {
		behave(*good, *duration)
	} else {
		misbehave(*bad, strings.Split(*kinds, ","), *short)
	}
}
