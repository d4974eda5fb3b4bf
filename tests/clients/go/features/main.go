// The load of tests/bench/features.py. It publishes or consumes a number of messages, and prints how long that took as JSON.
package main

import (
	"bytes"
	"compress/gzip"
	"context"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"sync"
	"time"

	"cloud.google.com/go/pubsub/v2/apiv1/pubsubpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

var (
	address    = flag.String("address", "", "host and port of the node")
	resource   = flag.String("resource", "", "full name of the topic or subscription")
	messages   = flag.Int64("messages", 0, "messages to publish, or deliveries to settle")
	via        = flag.String("via", "grpc", "grpc or rest; a consumer can also use stream")
	workers    = flag.Int("workers", 4, "concurrent publishers or consumers, each with its own connection")
	batch      = flag.Int64("batch", 100, "messages per Publish or Pull")
	size       = flag.Int("bytes", 200, "bytes per message")
	keys       = flag.Int64("keys", 0, "number of ordering keys")
	mixed      = flag.Bool("mixed", false, "change the key with each message, instead of each request as Google's libraries do")
	nack       = flag.Bool("nack", false, "nack every delivery instead of acknowledging it")
	compressed = flag.Bool("gzip", false, "accept compressed REST responses")

	ctx = context.Background()
)

const timeout = 5 * time.Minute

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// A connection has both transports, and connects the one that it uses.
type connection struct {
	publisher  pubsubpb.PublisherClient
	subscriber pubsubpb.SubscriberClient
	http       *http.Client
}

func connect() connection {
	channel := must(grpc.NewClient(*address, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy(),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64<<20))))
	client := &http.Client{Transport: &http.Transport{DisableCompression: true}}
	return connection{pubsubpb.NewPublisherClient(channel), pubsubpb.NewSubscriberClient(channel), client}
}

func (c connection) post(method string, body []byte) []byte {
	request := must(http.NewRequest("POST", fmt.Sprintf("http://%s/v1/%s:%s", *address, *resource, method), bytes.NewReader(body)))
	request.Header.Set("Content-Type", "application/json")
	if *compressed {
		request.Header.Set("Accept-Encoding", "gzip")
	}
	response := must(c.http.Do(request))
	defer response.Body.Close()

	var reader io.Reader = response.Body
	if response.Header.Get("Content-Encoding") == "gzip" {
		reader = must(gzip.NewReader(reader))
	}
	text := must(io.ReadAll(reader))
	if response.StatusCode != http.StatusOK {
		log.Fatalf("%s: %s", method, text)
	}
	return text
}

func main() {
	flag.Parse()
	time.AfterFunc(timeout, func() { log.Fatal("the load did not end in time") })

	start := time.Now()
	switch flag.Arg(0) {
	case "publish":
		var publishers sync.WaitGroup
		for number := range *workers {
			publishers.Go(func() { publish(connect(), int64(number)) })
		}
		publishers.Wait()
	case "consume":
		for range *workers {
			go consume(connect())
		}
		<-consumed
	default:
		log.Fatal("usage: features FLAGS publish|consume")
	}
	fmt.Printf(`{"seconds": %f, "responses": %d}`+"\n", time.Since(start).Seconds(), responses.Load())
}
