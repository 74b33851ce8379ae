package kvatlas

import (
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/balancer"
	"google.golang.org/grpc/balancer/base"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/status"
)

const balancerName = "kvatlas_round_robin"

func init() {
	balancer.Register(balancerBuilder{})
}

type balancerBuilder struct{}

func (balancerBuilder) Name() string { return balancerName }

func (balancerBuilder) Build(conn balancer.ClientConn, options balancer.BuildOptions) balancer.Balancer {
	pool := &serverPool{ClientConn: conn}
	builder := base.NewBalancerBuilder(balancerName, pickerBuilder{pool}, base.Config{HealthCheck: true})
	pool.Balancer = builder.Build(pool, options)
	return pool
}

// serverPool stands between gRPC and its base balancer, and follows the state of each server.
// gRPC calls its methods and listeners one at a time.
type serverPool struct {
	balancer.ClientConn
	balancer.Balancer
	resolved balancer.ClientConnState
	// The number of servers in each state. One that has failed stays so until it is ready again.
	counts [connectivity.Shutdown + 1]atomic.Int32
}

func (p *serverPool) UpdateClientConnState(state balancer.ClientConnState) error {
	p.resolved = state
	return p.Balancer.UpdateClientConnState(state)
}

func (p *serverPool) NewSubConn(
	addresses []resolver.Address, options balancer.NewSubConnOptions,
) (balancer.SubConn, error) {
	state, wasReady := connectivity.Idle, false
	p.counts[state].Add(1)
	notifyBase := options.StateListener

	options.StateListener = func(update balancer.SubConnState) {
		previous := state
		state = update.ConnectivityState
		if state == connectivity.Idle || state == connectivity.Connecting {
			state = connectivity.Connecting
			if previous == connectivity.TransientFailure {
				state = previous
			}
		}
		p.counts[state].Add(1)
		p.counts[previous].Add(-1)

		// This comes first, because the base balancer fails all calls once it sees only failed servers.
		isLost := wasReady && state == connectivity.TransientFailure
		if isLost && !p.has(connectivity.Ready) {
			p.reconnectAllBut(addresses)
		}
		wasReady = (wasReady && !isLost) || state == connectivity.Ready
		notifyBase(update)
	}
	return p.ClientConn.NewSubConn(addresses, options)
}

func (p *serverPool) has(state connectivity.State) bool {
	return p.counts[state].Load() > 0
}

// reconnectAllBut removes the other servers and adds them again, which ends their backoff.
//
// In a rolling restart, the last ready server may stop before the next attempt to connect to the one
// that has just returned. Calls wait for the new connections, up to connectTimeout for a lost host.
func (p *serverPool) reconnectAllBut(lost []resolver.Address) {
	// The base balancer rejects only an empty list, and the resolver has already heard that of its own.
	_ = p.Balancer.UpdateClientConnState(balancer.ClientConnState{ResolverState: resolver.State{Addresses: lost}})
	_ = p.Balancer.UpdateClientConnState(p.resolved)
}

type pickerBuilder struct {
	pool *serverPool
}

func (b pickerBuilder) Build(info base.PickerBuildInfo) balancer.Picker {
	if len(info.ReadySCs) == 0 {
		return base.NewErrPicker(balancer.ErrNoSubConnAvailable)
	}

	picker := &roundRobin{pool: b.pool}
	var addresses []string
	for server, about := range info.ReadySCs {
		picker.ready = append(picker.ready, server)
		addresses = append(addresses, about.Address.Addr)
	}
	picker.affinity = newAffinity(addresses)
	picker.calls.Store(rand.Uint64())
	return picker
}

// roundRobin keeps a conversation at one scorer, and sends a retry to a server that the call has not tried.
//
// gRPC's own round robin gives a retry whichever server is next. Among concurrent calls, all five
// attempts of a call can then reach the one scorer that refuses.
type roundRobin struct {
	pool  *serverPool
	ready []balancer.SubConn
	calls atomic.Uint64
	// It has the servers in the order of `ready`.
	affinity *affinity
}

func (r *roundRobin) Pick(info balancer.PickInfo) (balancer.PickResult, error) {
	// Streams have no attempts.
	call, ok := info.Ctx.Value(attemptsKey{}).(*attempts)
	if !ok {
		return balancer.PickResult{SubConn: r.choose(nil)}, nil
	}

	call.mu.Lock()
	defer call.mu.Unlock()

	if !slices.ContainsFunc(r.ready, call.hasNotTried) {
		// Servers end each connection after a minute, and five refusals can be faster than a new handshake.
		// This error makes gRPC pick again when a server's state changes.
		if r.pool.has(connectivity.Connecting) {
			return balancer.PickResult{}, balancer.ErrNoSubConnAvailable
		}
		if call.refusal != nil {
			return balancer.PickResult{}, errAllRefuse
		}
	}

	var server balancer.SubConn
	if conversation := r.conversationOf(call); conversation != 0 {
		server = r.ready[r.affinity.choose(conversation)]
	} else {
		server = r.choose(call.tried)
	}
	call.tried = append(call.tried, server)
	return balancer.PickResult{SubConn: server, Done: call.noteResult}, nil
}

// Only a first attempt among several scorers reads the body.
func (r *roundRobin) conversationOf(call *attempts) uint32 {
	if len(call.tried) > 0 || len(r.ready) == 1 {
		return 0
	}
	return Conversation(call.query)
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

// A status from the balancer ends the retries. The caller gets the last refusal in its place.
var errAllRefuse = status.Error(codes.Unavailable, "all scorers have refused the call")

// attempts is the state of one call.
type attempts struct {
	// Nil for other calls than Score.
	query *ScoreRequest

	mu sync.Mutex
	// Oldest first.
	tried []balancer.SubConn
	// The last attempt's error, if the same scorer would repeat it.
	refusal error
}

func (a *attempts) hasNotTried(server balancer.SubConn) bool {
	return !slices.Contains(a.tried, server)
}

// Another scorer may have the tokenizer that this one lacks. But asking the same one again would only make
// an engine whose tokens came too late tokenize again. A scorer that is still loading names a time to wait.
func (a *attempts) noteResult(result balancer.DoneInfo) {
	a.mu.Lock()
	defer a.mu.Unlock()

	a.refusal = nil
	if status.Code(result.Err) == codes.FailedPrecondition && pushbackOf(result.Trailer) == 0 {
		a.refusal = result.Err
	}
}

// explain returns the error for the caller.
func (a *attempts) explain(err error) error {
	a.mu.Lock()
	defer a.mu.Unlock()

	if errors.Is(err, errAllRefuse) {
		return a.refusal
	}
	return err
}

type attemptsKey struct{}
