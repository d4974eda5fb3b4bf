// The load of tests/bench/many_topics.py: single messages to many topics, through Google's client, a lean imitation of it,
// or nats.go.
//
// It creates the resources and prints a line. Each line "RATE SECONDS" on standard input then runs one round, whose result it prints
// as JSON.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"runtime/debug"
	"strings"
	"sync"
	"time"
)

// Publishers and subscribers are spread over this many clients, as if they were separate services.
const clientCount = 8

var (
	ctx       = context.Background()
	endpoints = flag.String("endpoints", "", "addresses of the nodes or nats:// URLs, separated by commas")
	topics    = flag.Int("topics", 200, "number of topics")
	fanout    = flag.Int("subscriptions", 3, "subscriptions per topic")
	feature   = flag.String("feature", "", "ordering, exactly-once, push, or filter, which turns the topics into tenants of one topic; Landline only")
	streams   = flag.Int("streams", 1, "streams per subscription, each from another client; Landline only")
	keyFile   = flag.String("key-file", "", "a service account key, which turns on TLS; Landline only")
	replicas  = flag.Int("replicas", 1, "copies of each stream; NATS only")
	volatile  = flag.Bool("volatile", false, "the server drops the messages of a subscription that has no stream yet")
	isLean    = flag.Bool("lean", false, "imitate Google's client for less CPU time, without -feature and -streams; Landline only")
	dialSeed  = flag.Uint64("dial-seed", 1, "seeds the order in which -lean opens its connections")
	p99Limit  = flag.Duration("p99-limit", 0, "measure latency from the scheduled time, and end a round once its p99 must exceed this")
)

// A system under test.
type system interface {
	// create adds a topic with its subscriptions, and passes their messages to receive.
	create(topic int, receive func(subscription int, data []byte))
	publish(topic int, data []byte) error
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func main() {
	flag.Parse()
	load := &load{}
	if strings.HasPrefix(*endpoints, "nats://") {
		load.system = connectNATS(strings.Split(*endpoints, ","))
	} else if *isLean {
		load.system = connectLean(strings.Split(*endpoints, ","), load.fail)
	} else {
		load.system = connectPubSub(strings.Split(*endpoints, ","))
	}
	var creators sync.WaitGroup
	for first := range clientCount {
		creators.Go(func() {
			for topic := first; topic < *topics; topic += clientCount {
				load.system.create(topic, load.receive)
			}
		})
	}
	creators.Wait()
	// A message to every topic proves that all subscribers are connected.
	timeout := time.Minute
	deadline := time.Now().Add(timeout)
	if *volatile {
		timeout = time.Second
	}
	for {
		warmUp := load.run(*topics, time.Duration(*topics)*2*time.Millisecond, timeout, 0, func(n int) int { return n })
		if warmUp.Missing == 0 {
			break
		}
		if time.Now().After(deadline) {
			log.Fatalf("the warm-up failed: %+v", warmUp)
		}
	}
	fmt.Println("ready")

	timeout = 15 * time.Second
	if *p99Limit > 0 {
		// An overloaded system may redeliver a message only when the stream's ack deadline expires.
		timeout += streamDeadlineSeconds * time.Second
		// A small heap is collected many times a second.
		debug.SetGCPercent(400)
	}
	for {
		var rate, seconds int
		if _, err := fmt.Scan(&rate, &seconds); err != nil {
			return
		}
		check(json.NewEncoder(os.Stdout).Encode(load.run(rate*seconds, time.Duration(seconds)*time.Second, timeout, *p99Limit, randomTopic)))
	}
}
