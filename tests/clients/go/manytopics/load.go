package main

import (
	"crypto/rand"
	"encoding/binary"
	"maps"
	random "math/rand/v2"
	"slices"
	"sync"
	"time"
)

const messageBytes = 1000

// Google's client sends acks every 100 ms. A round lasts this much longer, so that their cost is part of it.
const ackTime = 250 * time.Millisecond

type result struct {
	Published int `json:"published"`
	Delivered int `json:"delivered"`
	// Deliveries that did not happen, including those of failed publishes.
	Missing int            `json:"missing"`
	Errors  map[string]int `json:"errors"`
	// From the start of the Publish call to the subscriber's callback.
	P50 float64 `json:"p50_ms"`
	P99 float64 `json:"p99_ms"`
	// How far this program fell behind its schedule.
	LateP99 float64 `json:"late_p99_ms"`
}

type delivery struct {
	message      uint64
	subscription int
}

type load struct {
	system system
	// Messages are numbered across rounds, so that a late one is not counted in the next round.
	next      uint64
	lock      sync.Mutex
	awaited   map[delivery]time.Time
	latencies []time.Duration
	errors    map[string]int
}

func randomTopic(int) int { return random.IntN(*topics) }

func (l *load) receive(subscription int, data []byte) {
	now, key := time.Now(), delivery{binary.LittleEndian.Uint64(data), subscription}
	l.lock.Lock()
	defer l.lock.Unlock()
	if sent, found := l.awaited[key]; found {
		delete(l.awaited, key)
		l.latencies = append(l.latencies, now.Sub(sent))
	}
}

// fail counts a call that failed.
func (l *load) fail(err error) {
	l.lock.Lock()
	defer l.lock.Unlock()
	l.errors[err.Error()]++
}

func (l *load) outstanding() int {
	l.lock.Lock()
	defer l.lock.Unlock()
	return len(l.awaited)
}

// run publishes at a steady rate without waiting for responses, and then waits up to timeout for the deliveries.
func (l *load) run(count int, duration, timeout time.Duration, topicOf func(n int) int) result {
	l.lock.Lock()
	l.awaited, l.latencies = map[delivery]time.Time{}, nil
	l.errors = map[string]int{}
	l.lock.Unlock()
	var delays []time.Duration
	var calls sync.WaitGroup
	start := time.Now()
	for n := range count {
		due := start.Add(duration * time.Duration(n) / time.Duration(count))
		time.Sleep(time.Until(due))
		l.next++
		data := make([]byte, messageBytes)
		must(rand.Read(data))
		binary.LittleEndian.PutUint64(data, l.next)
		sent := time.Now()
		delays = append(delays, sent.Sub(due))
		l.lock.Lock()
		for subscription := range *fanout {
			l.awaited[delivery{l.next, subscription}] = sent
		}
		l.lock.Unlock()
		calls.Go(func() {
			if err := l.system.publish(topicOf(n), data); err != nil {
				l.fail(err)
			}
		})
	}
	time.Sleep(time.Until(start.Add(duration)))
	for end := time.Now().Add(timeout); l.outstanding() > 0 && time.Now().Before(end); {
		time.Sleep(10 * time.Millisecond)
	}
	calls.Wait()
	time.Sleep(ackTime)
	l.lock.Lock()
	defer l.lock.Unlock()
	return result{count, len(l.latencies), len(l.awaited), maps.Clone(l.errors), percentile(l.latencies, 50), percentile(l.latencies, 99), percentile(delays, 99)}
}

// percentile returns milliseconds, and 0 if there are no values.
func percentile(values []time.Duration, percent int) float64 {
	if len(values) == 0 {
		return 0
	}
	slices.Sort(values)
	return values[len(values)*percent/100].Seconds() * 1000
}
