package producer

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"example.com/kvatlas"
)

type freezingScorer struct {
	kvatlas.ScorerClient
	isFrozen atomic.Bool
}

func (s *freezingScorer) Score(ctx context.Context, _ *kvatlas.ScoreRequest, _ ...grpc.CallOption) (*kvatlas.ScoreResponse, error) {
	if s.isFrozen.Load() {
		<-ctx.Done()
		return nil, status.FromContextError(ctx.Err()).Err()
	}
	return nil, status.Error(codes.InvalidArgument, "the query is empty")
}

func TestBreakerOpensAfterThreeUnansweredCallsInARowAndClosesWithinASecondOfAnAnswer(t *testing.T) {
	const timedOut, unavailable = codes.DeadlineExceeded, codes.Unavailable
	for name, test := range map[string]struct {
		calls []codes.Code
		opens bool
	}{
		"Frozen":           {[]codes.Code{timedOut, timedOut, timedOut}, true},
		"Killed":           {[]codes.Code{unavailable, unavailable, codes.Canceled, unavailable}, true},
		"OneOfTwoFrozen":   {[]codes.Code{timedOut, codes.OK, timedOut, codes.OK, timedOut}, false},
		"ClientsMistakes":  {[]codes.Code{codes.InvalidArgument, codes.NotFound, codes.ResourceExhausted}, false},
		"ClientsThatLeave": {[]codes.Code{codes.Canceled, codes.Canceled, codes.Canceled}, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				scorer := &freezingScorer{}
				scorer.isFrozen.Store(true)
				b := &breaker{scorer: scorer, probeTimeout: 500 * time.Millisecond}

				for _, code := range test.calls {
					b.record(code)
				}
				time.Sleep(time.Hour)
				if b.isOpen.Load() != test.opens {
					t.Errorf("got isOpen %v, want %v", b.isOpen.Load(), test.opens)
				}

				scorer.isFrozen.Store(false)
				time.Sleep(time.Second)
				if b.isOpen.Load() {
					t.Error("the breaker is open although the scorer answers")
				}
			})
		})
	}
}
