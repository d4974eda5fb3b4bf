package main

import (
	"iter"
	"math"
	"sync"
	"sync/atomic"
	"time"
)

// How far the publishers of a timed run may be ahead of the consumer, as in `landline bench`.
const maxBacklog = 10_000

// A schedule hands out the message numbers of a run.
type schedule struct {
	lock sync.Mutex
	next int
	// Zero if the number of messages is given.
	until time.Time
	// Final before the last message is published, so the consumer never waits for more.
	total    atomic.Int64
	received atomic.Int64
}

var run schedule

func (s *schedule) start() {
	s.total.Store(int64(*messages))
	if *seconds > 0 {
		s.total.Store(math.MaxInt64)
		s.until = time.Now().Add(time.Duration(*seconds) * time.Second)
	}
}

// nextBatch returns a count of 0 at the end of the run.
func (s *schedule) nextBatch() (first, count int) {
	s.lock.Lock()
	defer s.lock.Unlock()
	first = s.next
	count = min(*batch, int(s.total.Load())-first)
	s.next += count
	if s.until.IsZero() {
		return first, count
	}
	for s.next-int(s.received.Load()) > maxBacklog {
		time.Sleep(time.Millisecond)
	}
	if time.Now().After(s.until) {
		s.total.Store(int64(s.next))
	}
	return first, count
}

func (s *schedule) numbers() iter.Seq[int] {
	return func(yield func(int) bool) {
		for first, count := s.nextBatch(); count > 0; first, count = s.nextBatch() {
			for number := first; number < first+count; number++ {
				if !yield(number) {
					return
				}
			}
		}
	}
}
