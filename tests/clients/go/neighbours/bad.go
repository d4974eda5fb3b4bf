package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"log"
	"math/rand"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"time"

	pb "cloud.google.com/go/pubsub/v2/apiv1/pubsubpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

// A stalled client gives up after this long, and another takes its place.
const stall = 45 * time.Second

var (
	large = make([]byte, 9_000_000)
	text  = bytes.Repeat([]byte("A"), 9_500_000)
)

// A client misbehaves until its context ends.
type client func(context.Context)

// misbehave runs these kinds of bad neighbour in each project. With more projects each stores fewer messages, because Redis keeps
// a copy for every subscription; the number of clients per project stays the same.
func misbehave(projects int, kinds []string, short bool) {
	slow, hung := must(net.Listen("tcp", "127.0.0.1:0")), must(net.Listen("tcp", "127.0.0.1:0"))
	go http.Serve(slow, http.HandlerFunc(func(_ http.ResponseWriter, request *http.Request) {
		if size, _ := io.Copy(io.Discard, request.Body); size > 5000 {
			<-request.Context().Done()
		}
	}))
	divisor := min(projects, 5)
	if short {
		divisor = 5
	}
	var clients []client
	for n := range projects {
		p := connect(fmt.Sprint("bad-", n))
		for _, kind := range kinds {
			switch kind {
			case "push":
				p.hangEndpoints(slow.Addr(), hung.Addr(), 100/divisor)
			case "readers":
				clients = append(clients, p.stalledReaders(100/divisor)...)
			case "uploads":
				clients = append(clients, p.stalledUploads()...)
			case "looping":
				clients = append(clients, p.publishers(kind, "while (true) {}", 16)...)
			case "greedy":
				clients = append(clients, p.publishers(kind, "const all = []; while (true) all.push('x'.repeat(1e6))", 2)...)
			default:
				log.Fatalf("unknown kind of neighbour %q", kind)
			}
		}
	}
	fmt.Println("ready")
	for _, run := range clients {
		go func() {
			time.Sleep(time.Duration(rand.Int63n(int64(2 * time.Second))))
			for {
				c, cancel := context.WithTimeout(ctx, stall)
				run(c)
				<-c.Done()
				cancel()
			}
		}()
	}
	_, _ = io.Copy(io.Discard, os.Stdin)
	hung.Close()
}

func (p project) publish(topic string, count int, data []byte) {
	must(p.TopicAdminClient.Publish(ctx, request(topic, count, data)))
}

func (p project) hangEndpoints(slow, hung net.Addr, batches int) {
	hooks, unread := p.topic("hooks", ""), p.topic("unread", "")
	p.subscription("slow", hooks, "http://"+slow.String())
	for s := range 10 {
		p.subscription(fmt.Sprint("hung", s), unread, "http://"+hung.String())
	}
	p.publish(hooks, 600, []byte("ok"))
	p.publish(unread, 4, large[:1_000_000])
	for range batches {
		p.publish(hooks, 5, large[:1_000_000])
	}
}

func (p project) stalledReaders(count int) (clients []client) {
	files, subscriptions := p.topic("files", ""), []string{}
	for s := range count {
		subscriptions = append(subscriptions, p.subscription(fmt.Sprint("reader", s), files, ""))
	}
	p.publish(files, 1, large)
	for s := range 100 {
		read := []func(context.Context, string){stalledPull, stalledStream}[s%2]
		clients = append(clients, func(c context.Context) { read(c, subscriptions[s%count]) })
	}
	return clients
}

func (p project) stalledUploads() (clients []client) {
	topic := p.topic("uploads", "")
	for s := range 35 {
		upload := []func(context.Context, string){stalledREST, stalledPublish}[s%2]
		clients = append(clients, func(c context.Context) { upload(c, topic) })
	}
	subscription := p.subscription("uploads", topic, "")
	for range 10 {
		clients = append(clients, func(c context.Context) { halfSentStream(c, subscription) })
	}
	return clients
}

// publishers returns clients that keep publishing through a transform.
func (p project) publishers(id, function string, count int) []client {
	topic := p.topic(id, function)
	return slices.Repeat([]client{func(c context.Context) {
		for c.Err() == nil {
			_, _ = p.TopicAdminClient.Publish(c, request(topic, 1, []byte("x")))
		}
	}}, count)
}

// send writes the start of an HTTP/1 exchange and reads nothing.
func send(c context.Context, path string, length int, parts ...[]byte) {
	socket := must(net.Dial("tcp", *address))
	context.AfterFunc(c, func() { socket.Close() })
	head := fmt.Appendf(nil, "POST /v1/%s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n", path, length)
	buffers := append(net.Buffers{head}, parts...)
	_, _ = buffers.WriteTo(socket)
}

func stalledPull(c context.Context, subscription string) {
	body := []byte(`{"maxMessages": 1}`)
	send(c, subscription+":pull", len(body), body)
}

func stalledREST(c context.Context, topic string) {
	send(c, topic+":publish", len(text)+100_000, []byte(`{"messages":[{"data":"`), text)
}

func stalledStream(c context.Context, subscription string) {
	connection := dial(grpc.WithInitialWindowSize(64 * 1024))
	context.AfterFunc(c, func() { connection.Close() })
	if stream, err := pb.NewSubscriberClient(connection).StreamingPull(c); err == nil {
		_ = stream.Send(&pb.StreamingPullRequest{Subscription: subscription, StreamAckDeadlineSeconds: 60})
	}
}

// sendPart sends a gRPC message that consists of `start` and `filler`, but announces more.
func sendPart(c context.Context, method string, start proto.Message, filler []byte) {
	encoded := must(proto.Marshal(start))
	prefix := binary.BigEndian.AppendUint32([]byte{0}, uint32(len(encoded)+len(filler)+1000))
	silence, end := io.Pipe()
	transport := &http.Transport{Protocols: new(http.Protocols)}
	transport.Protocols.SetUnencryptedHTTP2(true)
	context.AfterFunc(c, func() { end.Close(); transport.CloseIdleConnections() })
	body := io.MultiReader(strings.NewReader(string(prefix)+string(encoded)), bytes.NewReader(filler), silence)
	call := must(http.NewRequestWithContext(c, "POST", "http://"+*address+"/google.pubsub.v1."+method, body))
	call.Header.Set("Content-Type", "application/grpc")
	_, _ = transport.RoundTrip(call)
}

func stalledPublish(c context.Context, topic string) {
	sendPart(c, "Publisher/Publish", &pb.PublishRequest{Topic: topic}, large)
}

func halfSentStream(c context.Context, subscription string) {
	sendPart(c, "Subscriber/StreamingPull", &pb.StreamingPullRequest{Subscription: subscription}, large[:500_000])
}
