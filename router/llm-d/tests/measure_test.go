package tests

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"
)

var measures = flag.Bool("measure", false, "run the long measurements")

func skipUnlessMeasuring(t *testing.T) {
	if !*measures {
		t.Skip("run test.sh measure")
	}
}

// The pickers take turns, so that a change of the machine's speed affects all alike.
func TestMeasureLatency(t *testing.T) {
	skipUnlessMeasuring(t)
	f := startFleet(t, 1)
	absent := plugin(fmt.Sprintf("scorers: [%q]", loopback(freePorts(t, 1))))
	setups := []struct {
		name   string
		picker *picker
	}{
		{"by load", f.startPicker(t, tokenLoad)},
		{"llm-d's estimates", f.startPicker(t, affinityFilter)},
		{"KVAtlas", f.startPicker(t, f.plugin()+affinityFilter)},
		{"KVAtlas in a trial", f.startPicker(t, f.trialPlugin()+affinityFilter)},
		{"KVAtlas without a scorer", f.startPicker(t, absent+affinityFilter)},
	}

	// The longer chat has about 16,000 tokens.
	for _, words := range []int{500, 10_000} {
		// Every engine holds the conversation, so the engine's time does not depend on the choice.
		history := chat(newText(words))
		for engine := range engineCount {
			f.cache(t, engine, history)
		}

		times, tokens := make([][]time.Duration, len(setups)), 0
		for range 500 {
			for _, i := range rand.Perm(len(setups)) {
				began := time.Now()
				tokens = setups[i].picker.send(t, history).promptTokens
				times[i] = append(times[i], time.Since(began))
			}
		}

		for i, setup := range setups {
			slices.Sort(times[i])
			t.Logf("%d tokens, %s: median %v, P90 %v", tokens, setup.name,
				times[i][250].Round(10*time.Microsecond), times[i][450].Round(10*time.Microsecond))
		}
	}
}

func TestMeasureMemoryOver100000RequestsWithAborts(t *testing.T) {
	skipUnlessMeasuring(t)
	const rounds, clients, requestsOfClient = 10, 50, 200
	// An engine that takes no time would have finished a stream before its client aborts.
	f := startFleet(t, 1, "--speed", "1")
	// The estimator's lists are full after the first round.
	p := f.startPicker(t, plugin(f.parameters()+", timeout: 1m, estimates: {autoTune: false, lruCapacityPerServer: 1000}")+affinityFilter)

	var heaps []int
	for round := range rounds {
		var group sync.WaitGroup
		for range clients {
			group.Go(func() {
				for i := range requestsOfClient {
					if err := sendOrAbort(t.Context(), p, i); err != nil {
						t.Error(err)
						return
					}
				}
			})
		}
		group.Wait()
		p.awaitMetric(t, openBlocks, 0)

		heaps = append(heaps, p.liveHeapBytes(t))
		t.Logf("after %d requests: %.1f MB of live heap, %d goroutines, %d dropped reports", (round+1)*clients*requestsOfClient,
			float64(heaps[round])/1e6, p.metric(t, "go_goroutines"), p.metric(t, droppedReports))
	}

	// That is 25 bytes for each request in between.
	if growth := heaps[rounds-1] - heaps[1]; growth > 2_000_000 {
		t.Errorf("the heap has grown by %d bytes", growth)
	}
}

// sendOrAbort aborts every tenth request, by turns during its stream and at a random moment.
func sendOrAbort(ctx context.Context, p *picker, number int) error {
	if number%10 != 0 {
		_, err := chat(newText(60)).send(ctx, p.address)
		return err
	}

	limit := patience
	if number%20 == 0 {
		limit = rand.N(100 * time.Millisecond)
	}
	ctx, abort := context.WithTimeout(ctx, limit)
	defer abort()
	response, err := chat(newText(60)).with(`"stream": true, "ignore_eos": true, "max_completion_tokens": 200`).open(ctx, p.address)
	if err == nil {
		return response.Body.Close()
	}
	if limit < patience {
		return nil
	}
	return err
}

func (p *picker) liveHeapBytes(t *testing.T) int {
	// The second collection empties the pools of buffers.
	for range 2 {
		_, err := get(p.metrics, "/debug/pprof/heap?gc=1")
		check(t, err)
	}
	return p.metric(t, "go_memstats_heap_alloc_bytes")
}
