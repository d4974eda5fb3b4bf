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
	Missing int `json:"missing"`
	// Of those, the deliveries of confirmed publishes.
	Lost   int            `json:"lost"`
	Errors map[string]int `json:"errors"`
	// From the start of the Publish call, or with a limit from its scheduled time, to the subscriber's callback.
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
	// The round's limit for p99, if not 0, and the number of deliveries that reached it.
	limit time.Duration
	slow  int
	// Deliveries that are no longer awaited, because their publish failed.
	abandoned int
}

func randomTopic(int) int { return random.IntN(*topics) }

func (l *load) receive(subscription int, data []byte) {
	now, key := time.Now(), delivery{binary.LittleEndian.Uint64(data), subscription}
	l.lock.Lock()
	defer l.lock.Unlock()
	if sent, found := l.awaited[key]; found {
		delete(l.awaited, key)
		l.latencies = append(l.latencies, now.Sub(sent))
		if l.limit > 0 && now.Sub(sent) >= l.limit {
			l.slow++
		}
	}
}

// fail counts a call that failed.
func (l *load) fail(err error) {
	l.lock.Lock()
	defer l.lock.Unlock()
	l.errors[err.Error()]++
}

func (l *load) abandon(message uint64) {
	l.lock.Lock()
	defer l.lock.Unlock()

	for subscription := range *fanout {
		key := delivery{message, subscription}
		if _, found := l.awaited[key]; found {
			delete(l.awaited, key)
			l.abandoned++
		}
	}
}

// exceedsLimit reports whether a round of count publishes can no longer keep its p99 under the limit.
func (l *load) exceedsLimit(count int) bool {
	l.lock.Lock()
	defer l.lock.Unlock()

	deliveries := count * *fanout
	return l.slow > deliveries/100
}

func (l *load) outstanding() int {
	l.lock.Lock()
	defer l.lock.Unlock()
	return len(l.awaited)
}

// run publishes at a steady rate without waiting for responses, and then waits up to timeout for the deliveries.
// It stops publishing once p99 must exceed a limit other than 0, which keeps the backlog of an overloaded system small.
func (l *load) run(count int, duration, timeout, limit time.Duration, topicOf func(n int) int) result {
	l.lock.Lock()
	l.awaited, l.latencies = map[delivery]time.Time{}, nil
	l.errors = map[string]int{}
	l.limit = limit
	l.slow = 0
	l.abandoned = 0
	l.lock.Unlock()
	var delays []time.Duration
	var calls sync.WaitGroup
	start := time.Now()
	end := start.Add(duration)
	for n := range count {
		if l.exceedsLimit(count) {
			end = time.Now()
			break
		}

		due := start.Add(duration * time.Duration(n) / time.Duration(count))
		time.Sleep(time.Until(due))
		l.next++
		message := l.next
		data := make([]byte, messageBytes)
		must(rand.Read(data))
		binary.LittleEndian.PutUint64(data, message)
		sent := time.Now()
		delays = append(delays, sent.Sub(due))
		if limit > 0 {
			sent = due
		}

		l.lock.Lock()
		for subscription := range *fanout {
			l.awaited[delivery{message, subscription}] = sent
		}
		l.lock.Unlock()
		calls.Go(func() {
			if err := l.system.publish(topicOf(n), data); err != nil {
				l.fail(err)
				l.abandon(message)
			}
		})
	}
	time.Sleep(time.Until(end))
	for end := time.Now().Add(timeout); l.outstanding() > 0 && time.Now().Before(end); {
		time.Sleep(10 * time.Millisecond)
	}
	calls.Wait()
	time.Sleep(ackTime)
	l.lock.Lock()
	defer l.lock.Unlock()
	return result{
		Published: len(delays),
		Delivered: len(l.latencies),
		Missing:   len(l.awaited) + l.abandoned,
		Lost:      len(l.awaited),
		Errors:    maps.Clone(l.errors),
		P50:       percentile(l.latencies, 50),
		P99:       percentile(l.latencies, 99),
		LateP99:   percentile(delays, 99),
	}
}

// percentile returns milliseconds, and 0 if there are no values.
func percentile(values []time.Duration, percent int) float64 {
	if len(values) == 0 {
		return 0
	}
	slices.Sort(values)
	return values[len(values)*percent/100].Seconds() * 1000
}
