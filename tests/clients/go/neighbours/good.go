package main

import (
	"context"
	"encoding/json"
	"maps"
	"os"
	"path"
	"slices"
	"strconv"
	"sync"
	"time"

	"cloud.google.com/go/pubsub/v2"
	api "cloud.google.com/go/pubsub/v2/apiv1"
	"google.golang.org/api/option"
	"google.golang.org/grpc"
)

const (
	publishesPerSecond = 150
	// How long the last publish may take, and then the last delivery.
	timeout = time.Minute
)

var (
	// Guards the failures and the messages.
	lock sync.Mutex
	// Errors by text. They are counted below the client library, which would hide them by retrying.
	failures = map[string]int{}
)

func count(method string, err error) error {
	if err != nil {
		lock.Lock()
		defer lock.Unlock()
		failures[path.Base(method)+": "+err.Error()]++
	}
	return err
}

type countedStream struct{ grpc.ClientStream }

func (s countedStream) RecvMsg(message any) error {
	return count("StreamingPull", s.ClientStream.RecvMsg(message))
}

func countCall(c context.Context, method string, in, out any, conn *grpc.ClientConn, call grpc.UnaryInvoker, o ...grpc.CallOption) error {
	return count(method, call(c, method, in, out, conn, o...))
}

func countStream(c context.Context, d *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, o ...grpc.CallOption) (grpc.ClientStream, error) {
	stream, err := open(c, d, conn, method, o...)
	return countedStream{stream}, count(method, err)
}

// The ways in which the good project publishes, in turn. Each has a topic of that name.
var routes = []string{"grpc", "rest", "transformed"}

type message struct {
	sent      time.Time
	confirmed bool
	// Zero until it arrives.
	latency time.Duration
}

type report struct {
	// Publishes that returned an error after the client's retries, or did not return in time.
	Failed int `json:"failed"`
	// Messages that were confirmed but did not arrive.
	Lost     int                `json:"lost"`
	Errors   map[string]int     `json:"errors"`
	P50      float64            `json:"p50"`
	P99      float64            `json:"p99"`
	RouteP99 map[string]float64 `json:"route_p99"`
	// Of the second half of the run, when the start of the bad clients no longer takes both cores.
	LateP99 float64 `json:"late_p99"`
}

// behave publishes 1 KB messages and receives them. The first second warms up the node, and its latencies are not reported.
func behave(id string, duration time.Duration) {
	p := connect(id, grpc.WithUnaryInterceptor(countCall), grpc.WithStreamInterceptor(countStream))
	rest := must(api.NewTopicAdminRESTClient(ctx, option.WithEndpoint("http://"+*address), option.WithoutAuthentication()))
	rest.CallOptions.Publish = nil
	topics := []string{p.topic(routes[0], ""), p.topic(routes[1], ""), p.topic(routes[2], "return m")}
	messages := make([]message, publishesPerSecond*(1+int(duration/time.Second)))
	for route, topic := range topics {
		go p.Subscriber(p.subscription(routes[route], topic, "")).Receive(ctx, func(_ context.Context, received *pubsub.Message) {
			received.Ack()
			lock.Lock()
			defer lock.Unlock()
			if m := &messages[must(strconv.Atoi(received.Attributes["number"]))]; m.latency == 0 {
				m.latency = time.Since(m.sent)
			}
		})
	}
	var calls sync.WaitGroup
	start := time.Now()
	limited, cancel := context.WithTimeout(ctx, duration+timeout)
	defer cancel()
	for n := range messages {
		time.Sleep(time.Until(start.Add(time.Duration(n) * time.Second / publishesPerSecond)))
		publish := request(topics[n%len(routes)], 1, make([]byte, 1000))
		publish.Messages[0].Attributes = map[string]string{"number": strconv.Itoa(n)}
		lock.Lock()
		messages[n].sent = time.Now()
		lock.Unlock()
		calls.Go(func() {
			var err error
			if routes[n%len(routes)] == "rest" {
				_, err = rest.Publish(limited, publish)
				_ = count("REST Publish", err)
			} else {
				_, err = p.TopicAdminClient.Publish(limited, publish)
			}
			lock.Lock()
			defer lock.Unlock()
			messages[n].confirmed = err == nil
		})
	}
	calls.Wait()
	for end := time.Now().Add(timeout); summarize(messages).Lost > 0 && time.Now().Before(end); {
		time.Sleep(100 * time.Millisecond)
	}
	_ = json.NewEncoder(os.Stdout).Encode(summarize(messages))
}

func summarize(messages []message) report {
	lock.Lock()
	defer lock.Unlock()
	result := report{Errors: maps.Clone(failures), RouteP99: map[string]float64{}}
	latencies := make([][]time.Duration, len(routes))
	var late []time.Duration
	for n, m := range messages {
		if !m.confirmed {
			result.Failed++
		} else if m.latency == 0 {
			result.Lost++
		}
		if m.latency > 0 && n >= publishesPerSecond {
			latencies[n%len(routes)] = append(latencies[n%len(routes)], m.latency)
		}
		if m.latency > 0 && n >= len(messages)/2 {
			late = append(late, m.latency)
		}
	}
	result.LateP99 = percentile(late, 99)
	for route, name := range routes {
		result.RouteP99[name] = percentile(latencies[route], 99)
	}
	all := slices.Concat(latencies...)
	result.P50, result.P99 = percentile(all, 50), percentile(all, 99)
	return result
}

// percentile returns milliseconds, and 0 if there are no values.
func percentile(values []time.Duration, percent int) float64 {
	if len(values) == 0 {
		return 0
	}
	slices.Sort(values)
	return values[len(values)*percent/100].Seconds() * 1000
}
