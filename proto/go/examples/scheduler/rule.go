package main

import (
	"math"
	"math/rand/v2"
	"sync"

	"example.com/kvatlas"
)

// rule has the four steps that docs/guides/integrations/index-service.md explains.
type rule struct {
	mutex sync.Mutex
	// Each engine's open requests.
	load         map[string]int
	open         kvatlas.OpenPrompts
	recentTokens map[string]float64
}

type choice struct {
	engine       string
	removePrompt func()
}

// option is what one engine offers a request.
type option struct {
	engine    string
	worth     float64
	newTokens float64
}

func newRule() *rule {
	return &rule{load: map[string]int{}, recentTokens: map[string]float64{}}
}

// choose takes the result of every ready engine. A result may be nil, and so may keys.
func (r *rule) choose(results map[string]*kvatlas.EndpointScore, promptTokens uint32, keys *kvatlas.RouteKeys) choice {
	r.mutex.Lock()
	defer r.mutex.Unlock()

	// 1. Add the prompts that are still open.
	var options []option
	for engine, result := range results {
		options = append(options, r.optionAt(engine, result, promptTokens, keys))
	}

	// 2. Skip busy engines, and 3. take the most worth, less a third of the work.
	chosen := r.best(options)

	// 4. Count the choice.
	for engine := range results {
		r.recentTokens[engine] *= 1 - 1/float64(16*len(results))
	}
	r.recentTokens[chosen.engine] += chosen.newTokens
	r.load[chosen.engine]++
	return choice{engine: chosen.engine, removePrompt: r.open.Add(chosen.engine, results[chosen.engine], keys)}
}

func (r *rule) optionAt(engine string, result *kvatlas.EndpointScore, promptTokens uint32, keys *kvatlas.RouteKeys) option {
	openTokens := float64(r.open.Tokens(engine, result, keys))
	cachedTokens := float64(max(result.GetMatchedTokens(), result.GetEstimatedTokens()))
	return option{
		engine:    engine,
		worth:     float64(result.GetWeightedTokens()) + openTokens,
		newTokens: max(1, float64(promptTokens)-cachedTokens-openTokens),
	}
}

func (r *rule) best(options []option) option {
	fewest, mostWorth := math.MaxInt, 0.0
	for _, each := range options {
		fewest = min(fewest, r.load[each.engine])
		mostWorth = max(mostWorth, each.worth)
	}
	withMostWorth := 0
	for _, each := range options {
		if each.worth == mostWorth {
			withMostWorth++
		}
	}

	rand.Shuffle(len(options), func(i, j int) { options[i], options[j] = options[j], options[i] })
	var best option
	bestValue := math.Inf(-1)
	for _, each := range options {
		margin := 1.0
		if each.worth == mostWorth && withMostWorth == 1 {
			margin = 8
		}
		excess := max(0, float64(r.load[each.engine])-1.25*float64(fewest))
		work := r.recentTokens[each.engine] + each.newTokens*excess

		if value := each.worth - work/3; excess <= margin && value > bestValue {
			best, bestValue = each, value
		}
	}
	return best
}

// finish must be called once for each choice, when its response has ended or failed.
func (r *rule) finish(done choice) {
	r.mutex.Lock()
	defer r.mutex.Unlock()

	r.load[done.engine]--
	done.removePrompt()
}
