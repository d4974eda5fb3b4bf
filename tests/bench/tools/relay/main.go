// A TCP relay on loopback that delays what the server sends, like a network between two zones.
//
// It prints its port, and runs until standard input is closed.
package main

import (
	"bytes"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"runtime"
	"syscall"
	"time"
)

var (
	serverPort = flag.Int("server-port", 0, "port to forward to")
	delay      = flag.Duration("delay", 0, "time added to each round trip")
)

type chunk struct {
	data     []byte
	received time.Time
}

// A delayLine is a writer that records when each chunk arrived.
type delayLine chan chunk

func (line delayLine) Write(data []byte) (int, error) {
	line <- chunk{bytes.Clone(data), time.Now()}
	return len(data), nil
}

// sleepUntil blocks the thread, because time.Sleep can be a millisecond late.
func sleepUntil(due time.Time) {
	for left := time.Until(due); left > 0; left = time.Until(due) {
		timeout := syscall.NsecToTimeval(left.Nanoseconds())
		syscall.Select(0, nil, nil, nil, &timeout)
	}
}

func serve(client net.Conn) {
	defer client.Close()
	server, err := net.Dial("tcp", fmt.Sprint("127.0.0.1:", *serverPort))
	if err != nil {
		return
	}
	line := make(delayLine, 4096)
	go func() {
		defer server.Close()
		io.Copy(server, client)
	}()
	go func() {
		defer close(line)
		io.Copy(line, server)
	}()
	for next := range line {
		sleepUntil(next.received.Add(*delay))
		// If the client has closed the connection, the copy from it ends too, and closes the server's.
		client.Write(next.data)
	}
}

func main() {
	flag.Parse()
	// Sleeping threads must not keep other connections waiting.
	runtime.GOMAXPROCS(64)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(listener.Addr().(*net.TCPAddr).Port)
	go func() {
		io.Copy(io.Discard, os.Stdin)
		os.Exit(0)
	}()
	for {
		client, err := listener.Accept()
		if err != nil {
			log.Fatal(err)
		}
		go serve(client)
	}
}
