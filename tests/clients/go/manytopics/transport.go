package main

import (
	"bufio"
	"bytes"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"log"
	"math"
	"net"
	"slices"
	"sync"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"
)

const (
	// HTTP/2's defaults.
	frameBytes       = 16384
	windowBytes      = 65535
	headerTableBytes = 4096

	// A gRPC message starts with a compression flag and its length.
	prefixBytes = 5
	callTimeout = time.Minute
)

// The payload of grpc-go's pings, from its bdp_estimator.go. A node answers any other ping at once.
var bandwidthProbe = [8]byte{2, 4, 16, 16, 9, 14, 7, 7}

// A connection sends gRPC calls as HTTP/2 frames. grpc-go spends too much CPU time on a call to saturate a node from the same machine.
//
// It ignores the flow control of single streams: Landline's window of 4 MiB exceeds all that this program sends on one.
type connection struct {
	socket net.Conn
	// Wakes the goroutine that writes the output.
	hasOutput chan struct{}

	lock       sync.Mutex
	output     bytes.Buffer
	framer     *http2.Framer
	block      bytes.Buffer
	encoder    *hpack.Encoder
	calls      map[uint32]*call
	nextID     uint32
	window     int
	windowGrew *sync.Cond
}

type call struct {
	id uint32
	// Gets each response, unless it is nil. The bytes are valid until it returns.
	receive func([]byte)
	// The start of a response that spans frames.
	partial []byte
	done    chan error
}

func dial(address string, isSecure bool) *connection {
	c := &connection{hasOutput: make(chan struct{}, 1), calls: map[uint32]*call{}, nextID: 1, window: windowBytes}
	c.framer = http2.NewFramer(&c.output, nil)
	c.encoder = hpack.NewEncoder(&c.block)
	c.windowGrew = sync.NewCond(&c.lock)

	if isSecure {
		c.socket = must(tls.Dial("tcp", address, &tls.Config{NextProtos: []string{http2.NextProtoTLS}}))
	} else {
		c.socket = must(net.Dial("tcp", address))
	}

	c.write(func() {
		c.output.WriteString(http2.ClientPreface)
		check(c.framer.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: math.MaxInt32}))
		check(c.framer.WriteWindowUpdate(0, math.MaxInt32-windowBytes))
	})

	go c.writeOutput()
	go c.readFrames()
	return c
}

// write runs a function that adds frames to the output.
func (c *connection) write(addFrames func()) {
	c.lock.Lock()
	addFrames()
	c.lock.Unlock()

	notify(c.hasOutput)
}

// notify wakes the receiver of a channel with a capacity of one.
func notify(signal chan<- struct{}) {
	select {
	case signal <- struct{}{}:
	default:
	}
}

func (c *connection) writeOutput() {
	var batch []byte
	for range c.hasOutput {
		c.lock.Lock()
		batch = append(batch[:0], c.output.Bytes()...)
		c.output.Reset()
		c.lock.Unlock()

		if len(batch) > 0 {
			must(c.socket.Write(batch))
		}
	}
}

func encode(request proto.Message) []byte {
	size := proto.Size(request)
	prefix := make([]byte, prefixBytes, prefixBytes+size)
	binary.BigEndian.PutUint32(prefix[1:], uint32(size))
	return must(proto.MarshalOptions{UseCachedSize: true}.MarshalAppend(prefix, request))
}

// reserve waits until the connection's flow control allows this many bytes. The caller holds the lock.
func (c *connection) reserve(size int) {
	for c.window < size {
		c.windowGrew.Wait()
	}
	c.window -= size
}

// start sends the first request of a call. A call without receive is unary.
func (c *connection) start(headers []hpack.HeaderField, request proto.Message, receive func([]byte)) *call {
	started := &call{receive: receive, done: make(chan error, 1)}
	body := encode(request)

	c.write(func() {
		c.reserve(len(body))
		started.id = c.nextID
		c.nextID += 2
		c.calls[started.id] = started

		c.block.Reset()
		for _, field := range headers {
			check(c.encoder.WriteField(field))
		}
		check(c.framer.WriteHeaders(http2.HeadersFrameParam{StreamID: started.id, BlockFragment: c.block.Bytes(), EndHeaders: true}))

		for len(body) > frameBytes {
			check(c.framer.WriteData(started.id, false, body[:frameBytes]))
			body = body[frameBytes:]
		}
		check(c.framer.WriteData(started.id, receive == nil, body))
	})
	return started
}

// send adds a request that fits in one frame to a streaming call.
func (c *connection) send(stream *call, request proto.Message) {
	body := encode(request)
	c.write(func() {
		c.reserve(len(body))
		check(c.framer.WriteData(stream.id, false, body))
	})
}

func (c *connection) unary(headers []hpack.HeaderField, request proto.Message) error {
	// grpc-go sends the time that is left. It differs between calls, and so displaces other headers from the compression table.
	left := callTimeout - time.Duration(1000+time.Now().Nanosecond()%100_000)
	timeout := hpack.HeaderField{Name: "grpc-timeout", Value: fmt.Sprint(left.Microseconds(), "u")}

	select {
	case err := <-c.start(append(slices.Clip(headers), timeout), request, nil).done:
		return err
	case <-time.After(callTimeout):
		return errors.New("no response")
	}
}

func (c *connection) readFrames() {
	reader := http2.NewFramer(nil, bufio.NewReaderSize(c.socket, 64<<10))
	reader.ReadMetaHeaders = hpack.NewDecoder(headerTableBytes, nil)
	reader.SetReuseFrames()

	var received uint32
	isPinging := false
	for {
		switch frame := must(reader.ReadFrame()).(type) {
		case *http2.DataFrame:
			received += frame.Length
			// grpc-go estimates the bandwidth with these pings.
			if !isPinging && received > 0 {
				c.write(func() {
					check(c.framer.WriteWindowUpdate(0, received))
					check(c.framer.WritePing(false, bandwidthProbe))
				})
				received = 0
				isPinging = true
			}
			c.deliver(frame)

		case *http2.MetaHeadersFrame:
			if frame.StreamEnded() {
				c.finish(frame.StreamID, statusOf(frame))
			}

		case *http2.RSTStreamFrame:
			c.finish(frame.StreamID, fmt.Errorf("stream reset: %v", frame.ErrCode))

		case *http2.PingFrame:
			if frame.IsAck() {
				isPinging = false
			} else {
				c.write(func() { check(c.framer.WritePing(true, frame.Data)) })
			}

		case *http2.SettingsFrame:
			if !frame.IsAck() {
				c.write(func() { check(c.framer.WriteSettingsAck()) })
			}

		case *http2.WindowUpdateFrame:
			if frame.StreamID == 0 {
				c.lock.Lock()
				c.window += int(frame.Increment)
				c.lock.Unlock()
				c.windowGrew.Broadcast()
			}

		case *http2.GoAwayFrame:
			log.Fatalf("the node closed a connection: %v %s", frame.ErrCode, frame.DebugData())
		}
	}
}

// deliver passes the responses that a frame completes to their call.
func (c *connection) deliver(frame *http2.DataFrame) {
	c.lock.Lock()
	stream := c.calls[frame.StreamID]
	c.lock.Unlock()
	if stream == nil || stream.receive == nil {
		return
	}

	data := append(stream.partial, frame.Data()...)
	for len(data) >= prefixBytes {
		end := prefixBytes + int(binary.BigEndian.Uint32(data[1:]))
		if len(data) < end {
			break
		}
		stream.receive(data[prefixBytes:end])
		data = data[end:]
	}
	stream.partial = append(stream.partial[:0], data...)
}

func (c *connection) finish(id uint32, err error) {
	c.lock.Lock()
	defer c.lock.Unlock()

	if finished := c.calls[id]; finished != nil {
		delete(c.calls, id)
		finished.done <- err
	}
}

func statusOf(trailers *http2.MetaHeadersFrame) error {
	var code, message string
	for _, field := range trailers.Fields {
		switch field.Name {
		case "grpc-status":
			code = field.Value
		case "grpc-message":
			message = field.Value
		}
	}

	if code == "0" {
		return nil
	}
	return fmt.Errorf("gRPC status %s: %s", code, message)
}
