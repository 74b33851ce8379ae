package main

import (
	"math"
	"math/rand/v2"
	"slices"
	"sync"

	"example.com/kvatlas"
)

// rule has the four steps that docs/guides/integrations/index-service.md explains.
type rule struct {
	mutex        sync.Mutex
	openRequests map[string]int
	// An engine for each block key of the open requests.
	sentTo map[uint64]string
}

type choice struct {
	engine string
	keys   []uint64
}

func newRule() *rule {
	return &rule{openRequests: map[string]int{}, sentTo: map[uint64]string{}}
}

// worth is step 1: it ignores short matches.
func worth(result *kvatlas.EndpointScore, promptTokens uint32) uint32 {
	if isShort(result.GetMatchedTokens(), promptTokens) {
		return 0
	}
	return result.GetWeightedTokens()
}

func isShort(matchedTokens, promptTokens uint32) bool {
	return float64(matchedTokens) < 0.4*float64(promptTokens)
}

// choose takes the worth of every ready engine, or 0. keys may be nil.
func (r *rule) choose(tokens map[string]uint32, promptTokens uint32, keys *kvatlas.RouteKeys) choice {
	r.mutex.Lock()
	defer r.mutex.Unlock()

	// 2. Add the prompts that are still open.
	for i, key := range keys.GetKeys() {
		engine, matched := r.sentTo[key], uint32(i+1)*keys.BlockSize
		if count, isReady := tokens[engine]; isReady && !isShort(matched, promptTokens) {
			tokens[engine] = max(count, matched)
		}
	}

	// 3. Skip busy engines.
	allowed := r.allowed(tokens)

	// 4. Take the longest match.
	rand.Shuffle(len(allowed), func(i, j int) { allowed[i], allowed[j] = allowed[j], allowed[i] })
	engine := slices.MaxFunc(allowed, func(a, b string) int {
		if tokens[a] != tokens[b] {
			return int(tokens[a]) - int(tokens[b])
		}
		return r.openRequests[b] - r.openRequests[a]
	})

	r.openRequests[engine]++
	for _, key := range keys.GetKeys() {
		r.sentTo[key] = engine
	}
	return choice{engine: engine, keys: keys.GetKeys()}
}

// allowed always includes the engine with the fewest open requests.
func (r *rule) allowed(tokens map[string]uint32) []string {
	fewest, longest := math.MaxInt, uint32(0)
	for engine, count := range tokens {
		fewest = min(fewest, r.openRequests[engine])
		longest = max(longest, count)
	}

	holders := 0
	for _, count := range tokens {
		if count == longest {
			holders++
		}
	}

	var allowed []string
	for engine, count := range tokens {
		margin := 1.0
		if count == longest && holders == 1 {
			margin = 8
		}
		if float64(r.openRequests[engine]) <= 1.25*float64(fewest)+margin {
			allowed = append(allowed, engine)
		}
	}
	return allowed
}

// finish must be called once for each choice, when its response has ended or failed.
func (r *rule) finish(done choice) {
	r.mutex.Lock()
	defer r.mutex.Unlock()

	r.openRequests[done.engine]--
	for _, key := range done.keys {
		delete(r.sentTo, key)
	}
}
