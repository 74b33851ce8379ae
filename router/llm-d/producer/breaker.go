package producer

import (
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"example.com/kvatlas"
)

const (
	unansweredCallsMax = 3
	probePause         = 100 * time.Millisecond
)

// breaker is a circuit breaker. It is open while no scorer answers, and requests then skip their call.
// Otherwise each would wait for the timeout of a frozen scorer, or for the retries at a dead one.
type breaker struct {
	scorer       kvatlas.ScorerClient
	probeTimeout time.Duration
	// In a row.
	unansweredCalls atomic.Int32
	isOpen          atomic.Bool
}

func (b *breaker) record(code codes.Code) {
	switch {
	case code == codes.Canceled:
		// The client has left, which says nothing of the scorers.
	case isAnswer(code):
		b.unansweredCalls.Store(0)
	case b.unansweredCalls.Add(1) >= unansweredCallsMax && b.isOpen.CompareAndSwap(false, true):
		go b.closeAtFirstAnswer()
	}
}

// The first probe is sent at once, because the failures may be those of one scorer, or of a few huge prompts.
func (b *breaker) closeAtFirstAnswer() {
	for !isAnswer(b.probe()) {
		time.Sleep(probePause)
	}
	b.unansweredCalls.Store(0)
	b.isOpen.Store(false)
}

func (b *breaker) probe() codes.Code {
	ctx, cancel := context.WithTimeout(context.Background(), b.probeTimeout)
	defer cancel()

	// Without the wait, the probes would use up the connection's budget of retries.
	_, err := b.scorer.Score(ctx, &kvatlas.ScoreRequest{}, grpc.WaitForReady(true))
	return status.Code(err)
}

// A refusal is an answer too.
func isAnswer(code codes.Code) bool {
	return code != codes.Unavailable && code != codes.DeadlineExceeded
}
