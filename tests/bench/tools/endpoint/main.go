// A push endpoint on loopback that accepts every request.
//
//	POST /push              Responds with 204 after the delay. It waits until the endpoint is open.
//	GET  /open              Opens the endpoint.
//	GET  /run?requests=N    Opens it, and returns the result as JSON after N responses.
//	GET  /responses         The number of responses so far.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

var (
	port  = flag.Int("port", 0, "port to listen on")
	delay = flag.Duration("delay", 0, "time that each request takes")

	opened      = make(chan struct{})
	open        = sync.OnceFunc(func() { close(opened) })
	connections atomic.Int64
	responses   atomic.Int64
)

type result struct {
	// Without the first and the last tenth of the responses, in which a sender speeds up and runs out of work.
	Rate         float64 `json:"messages_per_second"`
	LongestPause float64 `json:"longest_pause"`
	Connections  int64   `json:"connections"`
}

func push(response http.ResponseWriter, request *http.Request) {
	if _, err := io.Copy(io.Discard, request.Body); err != nil {
		return
	}
	<-opened
	time.Sleep(*delay)
	responses.Add(1)
	response.WriteHeader(http.StatusNoContent)
}

func run(response http.ResponseWriter, request *http.Request) {
	total, err := strconv.ParseInt(request.FormValue("requests"), 10, 64)
	if err != nil {
		http.Error(response, err.Error(), http.StatusBadRequest)
		return
	}
	open()
	var longestPause time.Duration
	// Returns when the count reached the goal, and the count then.
	await := func(goal int64) (time.Time, int64) {
		changed, count := time.Now(), responses.Load()
		for count < goal && request.Context().Err() == nil {
			time.Sleep(2 * time.Millisecond)
			if latest := responses.Load(); latest > count {
				longestPause = max(longestPause, time.Since(changed))
				changed, count = time.Now(), latest
			}
		}
		return changed, count
	}
	start, first := await(total / 10)
	end, last := await(max(first+1, total*9/10))
	await(total)
	rate := float64(last-first) / end.Sub(start).Seconds()
	json.NewEncoder(response).Encode(result{rate, longestPause.Seconds(), connections.Load()})
}

func main() {
	flag.Parse()
	http.HandleFunc("POST /push", push)
	http.HandleFunc("GET /open", func(response http.ResponseWriter, _ *http.Request) { open(); fmt.Fprint(response, true) })
	http.HandleFunc("GET /run", run)
	http.HandleFunc("GET /responses", func(response http.ResponseWriter, _ *http.Request) { fmt.Fprint(response, responses.Load()) })
	server := http.Server{Addr: fmt.Sprint("127.0.0.1:", *port), ConnState: func(_ net.Conn, state http.ConnState) {
		if state == http.StateNew {
			connections.Add(1)
		}
	}}
	log.Fatal(server.ListenAndServe())
}
