package kvatlas

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/balancer"
	"google.golang.org/grpc/balancer/base"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/resolver"
)

const balancerName = "kvatlas_round_robin"

func init() {
	balancer.Register(balancerBuilder{})
}

type balancerBuilder struct{}

func (balancerBuilder) Name() string { return balancerName }

func (balancerBuilder) Build(conn balancer.ClientConn, options balancer.BuildOptions) balancer.Balancer {
	pool := &serverPool{ClientConn: conn}
	pool.Balancer = base.NewBalancerBuilder(balancerName, pool, base.Config{HealthCheck: true}).Build(pool, options)
	return pool
}

// serverPool stands between gRPC and its base balancer, and follows the state of each server.
// gRPC calls its methods and listeners one at a time.
type serverPool struct {
	balancer.ClientConn
	balancer.Balancer
	resolved balancer.ClientConnState
	ready    int
	// The servers that will soon be ready. One that has failed does not count until it has been ready again.
	connecting atomic.Int32
}

func (p *serverPool) UpdateClientConnState(state balancer.ClientConnState) error {
	p.resolved = state
	return p.Balancer.UpdateClientConnState(state)
}

func (p *serverPool) NewSubConn(
	addresses []resolver.Address, options balancer.NewSubConnOptions,
) (balancer.SubConn, error) {
	var isCounted, hasFailed, isReady bool
	notify := options.StateListener

	options.StateListener = func(update balancer.SubConnState) {
		state := update.ConnectivityState
		switch state {
		case connectivity.Idle, connectivity.Connecting:
			if !isCounted && !hasFailed {
				isCounted = true
				p.connecting.Add(1)
			}
		default:
			hasFailed = state != connectivity.Ready
			if isCounted {
				isCounted = false
				p.connecting.Add(-1)
			}
		}

		if isReady && p.ready == 1 && state == connectivity.TransientFailure {
			p.reconnectAllBut(addresses)
		}
		isReady = state == connectivity.Ready
		notify(update)
	}
	return p.ClientConn.NewSubConn(addresses, options)
}

// In a rolling restart, the last ready server may drain before the next attempt to connect to the
// one that has just returned. A new connection has no backoff, and calls wait for it.
func (p *serverPool) reconnectAllBut(draining []resolver.Address) {
	// These fail only for an empty list, which the resolver has been told about already.
	_ = p.Balancer.UpdateClientConnState(balancer.ClientConnState{ResolverState: resolver.State{Addresses: draining}})
	_ = p.Balancer.UpdateClientConnState(p.resolved)
}

func (p *serverPool) Build(info base.PickerBuildInfo) balancer.Picker {
	p.ready = len(info.ReadySCs)
	if p.ready == 0 {
		return base.NewErrPicker(balancer.ErrNoSubConnAvailable)
	}

	picker := &roundRobin{pool: p}
	for server := range info.ReadySCs {
		picker.ready = append(picker.ready, server)
	}
	picker.calls.Store(rand.Uint64())
	return picker
}

// roundRobin sends a retry to a server that the call has not tried.
//
// gRPC's own round robin gives a retry whichever server is next. Among concurrent calls, all five
// attempts of a call can then reach the one scorer that refuses.
type roundRobin struct {
	pool  *serverPool
	ready []balancer.SubConn
	calls atomic.Uint64
}

func (r *roundRobin) Pick(info balancer.PickInfo) (balancer.PickResult, error) {
	// Streams have no attempts.
	call, ok := info.Ctx.Value(attemptsKey{}).(*attempts)
	if !ok {
		return balancer.PickResult{SubConn: r.choose(nil)}, nil
	}

	call.mu.Lock()
	defer call.mu.Unlock()

	// Servers end each connection after a minute, and five refusals can be faster than a new handshake.
	// This error makes gRPC pick again when a server's state changes.
	if r.pool.connecting.Load() > 0 && !slices.ContainsFunc(r.ready, call.hasNotTried) {
		return balancer.PickResult{}, balancer.ErrNoSubConnAvailable
	}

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
	mu    sync.Mutex
	tried []balancer.SubConn
}

func (a *attempts) hasNotTried(server balancer.SubConn) bool {
	return !slices.Contains(a.tried, server)
}

type attemptsKey struct{}

func withAttempts(ctx context.Context) context.Context {
	return context.WithValue(ctx, attemptsKey{}, &attempts{})
}
