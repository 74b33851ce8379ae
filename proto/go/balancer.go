package kvatlas

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/balancer"
	"google.golang.org/grpc/balancer/base"
)

// This balancer is round robin that sends a retry to a server that the call has not tried.
//
// gRPC's own gives a retry whichever server is next. Among concurrent calls, all five attempts
// of a call can then reach the one scorer that refuses.
const balancerName = "kvatlas_round_robin"

func init() {
	balancer.Register(base.NewBalancerBuilder(balancerName, roundRobinBuilder{}, base.Config{HealthCheck: true}))
}

type roundRobinBuilder struct{}

func (roundRobinBuilder) Build(info base.PickerBuildInfo) balancer.Picker {
	if len(info.ReadySCs) == 0 {
		return base.NewErrPicker(balancer.ErrNoSubConnAvailable)
	}

	picker := &roundRobin{}
	for server := range info.ReadySCs {
		picker.ready = append(picker.ready, server)
	}
	picker.calls.Store(rand.Uint64())
	return picker
}

type roundRobin struct {
	ready []balancer.SubConn
	calls atomic.Uint64
}

func (r *roundRobin) Pick(info balancer.PickInfo) (balancer.PickResult, error) {
	call, isUnary := info.Ctx.Value(attemptsKey{}).(*attempts)
	if !isUnary {
		return balancer.PickResult{SubConn: r.choose(nil)}, nil
	}

	call.mutex.Lock()
	defer call.mutex.Unlock()
	server := r.choose(call.tried)
	call.tried = append(call.tried, server)
	return balancer.PickResult{SubConn: server}, nil
}

// Retries do not advance the rotation, or every new call could begin at the server that refuses.
func (r *roundRobin) choose(tried []balancer.SubConn) balancer.SubConn {
	if len(tried) == 0 {
		return r.ready[r.calls.Add(1)%uint64(len(r.ready))]
	}

	// Once a call has tried all servers, it returns to the one that it tried longest ago.
	avoided := tried[max(0, len(tried)-len(r.ready)+1):]
	others := slices.DeleteFunc(slices.Clone(r.ready), func(server balancer.SubConn) bool {
		return slices.Contains(avoided, server)
	})
	return others[rand.IntN(len(others))]
}

// attempts lists the servers that one call has tried, oldest first.
type attempts struct {
	mutex sync.Mutex
	tried []balancer.SubConn
}

type attemptsKey struct{}

func withAttempts(ctx context.Context) context.Context {
	return context.WithValue(ctx, attemptsKey{}, &attempts{})
}
