package main

import (
	"crypto/rand"
	"fmt"
	"log"
	random "math/rand/v2"
	"net/url"
	"runtime"
	"sync"
	"time"

	"cloud.google.com/go/auth/credentials"
	vkit "cloud.google.com/go/pubsub/v2/apiv1"
	pb "cloud.google.com/go/pubsub/v2/apiv1/pubsubpb"
	"github.com/googleapis/gax-go/v2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

// The defaults of Google's client, from its iterator.go, pullstream.go, pubsub.go and subscriber.go.
const (
	clientVersion          = "2.9.0"
	maxPoolSize            = 4
	ackInterval            = 100 * time.Millisecond
	pingInterval           = 30 * time.Second
	receiptDeadlineSeconds = 10
	streamDeadlineSeconds  = 60
	maxOutstandingMessages = 1000
	maxOutstandingBytes    = 1e9
	protocolVersion        = 1
)

const reopenBackoff = 100 * time.Millisecond

var apiClient = gax.XGoogHeader(
	"gl-go", gax.GoVersion, "gccl", clientVersion, "gapic", clientVersion, "gax", gax.Version, "grpc", grpc.Version, "pb", "1.36",
)

// lean makes the calls of Google's client for a fraction of its CPU time. Only the resources are created with that client.
type lean struct {
	admin   *pubSub
	clients [clientCount]leanClient
	// The headers of Publish, by topic.
	publishHeaders [][]hpack.HeaderField
	fail           func(error)
}

// Like Google's client, a leanClient has separate connections for its publishers and its subscribers.
type leanClient struct {
	node        string
	token       string
	publishers  pool
	subscribers pool
}

type pool []*connection

func connectLean(nodes []string, fail func(error)) system {
	l := &lean{admin: connectPubSub(nodes), publishHeaders: make([][]hpack.HeaderField, *topics), fail: fail}
	for n := range l.clients {
		node := nodes[n%len(nodes)]
		l.clients[n] = leanClient{node: node, token: signToken(), publishers: newPool(), subscribers: newPool()}
	}

	l.dialShuffled()
	return l
}

// dialShuffled fills the pools in a random order. A node gives each connection to one thread, so a regular order could put all
// subscribers on the same thread.
func (l *lean) dialShuffled() {
	var dials []func()
	for _, client := range l.clients {
		for _, connections := range []pool{client.publishers, client.subscribers} {
			for n := range connections {
				dials = append(dials, func() { connections[n] = dial(client.node, *keyFile != "") })
			}
		}
	}

	for _, n := range random.New(random.NewPCG(*dialSeed, 0)).Perm(len(dials)) {
		dials[n]()
	}
}

// signToken returns a token that is valid for an hour, or nothing without a key.
func signToken() string {
	if *keyFile == "" {
		return ""
	}

	options := &credentials.DetectOptions{Scopes: vkit.DefaultAuthScopes(), UseSelfSignedJWT: true}
	signer := must(credentials.NewCredentialsFromFile(credentials.ServiceAccount, *keyFile, options))
	return must(signer.Token(ctx)).Value
}

// newPool returns a pool whose connections are still to be dialed.
func newPool() pool {
	// Google's client has no pool for an emulator.
	if *keyFile == "" {
		return make(pool, 1)
	}
	return make(pool, min(runtime.GOMAXPROCS(0), maxPoolSize))
}

func (p pool) pick() *connection { return p[random.IntN(len(p))] }

// headers returns those of a method, whose request names a resource in the given field.
func (c *leanClient) headers(method, field, resource string) []hpack.HeaderField {
	scheme := "http"
	if c.token != "" {
		scheme = "https"
	}

	fields := []hpack.HeaderField{
		{Name: ":method", Value: "POST"},
		{Name: ":scheme", Value: scheme},
		{Name: ":path", Value: "/google.pubsub.v1." + method},
		{Name: ":authority", Value: c.node},
		{Name: "content-type", Value: "application/grpc"},
		{Name: "user-agent", Value: "grpc-go/" + grpc.Version},
		{Name: "te", Value: "trailers"},
		{Name: "grpc-accept-encoding", Value: "gzip"},
		{Name: "x-goog-api-client", Value: apiClient},
		{Name: "x-goog-request-params", Value: field + "=" + url.QueryEscape(resource)},
	}
	if c.token != "" {
		fields = append(fields, hpack.HeaderField{Name: "authorization", Value: "Bearer " + c.token})
	}
	return fields
}

func (l *lean) create(topic int, receive func(int, []byte)) {
	owner := l.admin.clients[topic%clientCount]
	must(owner.TopicAdminClient.CreateTopic(ctx, &pb.Topic{Name: topicName(topic)}))
	l.publishHeaders[topic] = l.clients[topic%clientCount].headers("Publisher/Publish", "topic", topicName(topic))

	for subscription := range *fanout {
		name := subscriptionName(topic, subscription)
		must(owner.SubscriptionAdminClient.CreateSubscription(ctx, &pb.Subscription{Name: name, Topic: topicName(topic)}))

		s := &leanSubscriber{
			client:  &l.clients[(topic+1+subscription)%clientCount],
			name:    name,
			receive: func(data []byte) { receive(subscription, data) },
			fail:    l.fail,
			hasAcks: make(chan struct{}, 1),
		}
		go s.pull()
		go s.acknowledge()
	}
}

func (l *lean) publish(topic int, data []byte) error {
	request := &pb.PublishRequest{Topic: topicName(topic), Messages: []*pb.PubsubMessage{{Data: data}}}
	return l.clients[topic%clientCount].publishers.pick().unary(l.publishHeaders[topic], request)
}

// A leanSubscriber acknowledges each message at once, so it never extends a lease after the receipt.
type leanSubscriber struct {
	client  *leanClient
	name    string
	receive func([]byte)
	fail    func(error)
	hasAcks chan struct{}

	lock     sync.Mutex
	acks     []string
	receipts []string
}

// pull keeps a stream open.
func (s *leanSubscriber) pull() {
	headers := s.client.headers("Subscriber/StreamingPull", "subscription", s.name)
	request := &pb.StreamingPullRequest{
		Subscription:             s.name,
		ClientId:                 rand.Text(),
		StreamAckDeadlineSeconds: streamDeadlineSeconds,
		MaxOutstandingMessages:   maxOutstandingMessages,
		MaxOutstandingBytes:      maxOutstandingBytes,
		ProtocolVersion:          protocolVersion,
	}

	pings := time.Tick(pingInterval)
	for {
		connection := s.client.subscribers.pick()
		stream := connection.start(headers, request, s.handle)

		for isOpen := true; isOpen; {
			select {
			case <-pings:
				connection.send(stream, &pb.StreamingPullRequest{})
			case err := <-stream.done:
				log.Printf("reopening the stream of %s: %v", s.name, err)
				isOpen = false
			}
		}
		time.Sleep(reopenBackoff)
	}
}

func (s *leanSubscriber) handle(encoded []byte) {
	var response pb.StreamingPullResponse
	check(proto.Unmarshal(encoded, &response))

	s.lock.Lock()
	defer s.lock.Unlock()
	for _, received := range response.ReceivedMessages {
		s.receive(received.Message.Data)
		s.acks = append(s.acks, received.AckId)
		s.receipts = append(s.receipts, received.AckId)
	}

	notify(s.hasAcks)
}

// acknowledge sends the acks and then the receipts at each tick. Like Google's client, it has one call in flight.
func (s *leanSubscriber) acknowledge() {
	ackHeaders := s.client.headers("Subscriber/Acknowledge", "subscription", s.name)
	receiptHeaders := s.client.headers("Subscriber/ModifyAckDeadline", "subscription", s.name)

	// Tickers would wake every idle subscriber, which takes several percent of a core.
	tick := time.Now()
	for range s.hasAcks {
		tick = tick.Add(time.Since(tick).Truncate(ackInterval) + ackInterval)
		time.Sleep(time.Until(tick))

		if ids := s.take(&s.acks); ids != nil {
			s.call(ackHeaders, &pb.AcknowledgeRequest{Subscription: s.name, AckIds: ids})
		}
		if ids := s.take(&s.receipts); ids != nil {
			s.call(receiptHeaders, &pb.ModifyAckDeadlineRequest{Subscription: s.name, AckIds: ids, AckDeadlineSeconds: receiptDeadlineSeconds})
		}
	}
}

func (s *leanSubscriber) take(pending *[]string) []string {
	s.lock.Lock()
	defer s.lock.Unlock()

	ids := *pending
	*pending = nil
	return ids
}

func (s *leanSubscriber) call(headers []hpack.HeaderField, request proto.Message) {
	if err := s.client.subscribers.pick().unary(headers, request); err != nil {
		s.fail(fmt.Errorf("%s: %w", proto.MessageName(request).Name(), err))
	}
}
