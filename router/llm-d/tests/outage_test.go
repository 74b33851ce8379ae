package tests

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"example.com/kvatlas"
)

const recoveryMax = 10 * time.Second

// load sends new chats without a pause, and fails the test if one of them fails.
type load struct {
	answered atomic.Int64
	// stop waits for the open requests. llm-d 1.0.0 routes an aborted request while its own token
	// producer still writes to it, and the race detector would report that.
	stop func()
}

func startLoad(t *testing.T, p *picker) *load {
	var stopped atomic.Bool
	var group sync.WaitGroup
	l := &load{stop: func() { stopped.Store(true); group.Wait() }}
	for range 4 {
		group.Go(func() {
			for !stopped.Load() {
				if _, err := chat(newText(30)).send(t.Context(), p.address); err != nil {
					t.Errorf("a request has failed: %v", err)
					return
				}
				l.answered.Add(1)
			}
		})
	}
	return l
}

// await returns after so many further answers.
func (l *load) await(t *testing.T, count int64) {
	t.Helper()
	want := l.answered.Load() + count
	eventually(t, func() error {
		if l.answered.Load() < want {
			return errors.New("the requests have stopped")
		}
		return nil
	})
}

func TestOutageOfScorersFailsNoRequestAndMatchesReturn(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 2, "--replay-steps=1000000")
	// The default timeout, since a frozen scorer costs that long.
	p := f.startPicker(t, plugin(f.parameters())+affinityFilter)
	l := startLoad(t, p)
	defer l.stop()

	kill, restart := func(s *scorer) { s.kill() }, func(s *scorer) { s.start(t) }
	freeze, thaw := func(s *scorer) { s.freeze() }, func(s *scorer) { s.thaw() }
	for _, outage := range []struct {
		name       string
		scorers    []*scorer
		begin, end func(*scorer)
	}{
		{"one scorer killed", f.scorers[:1], kill, restart},
		{"all scorers killed", f.scorers, kill, restart},
		{"one scorer frozen", f.scorers[:1], freeze, thaw},
		{"all scorers frozen", f.scorers, freeze, thaw},
	} {
		failedBefore, skippedBefore, answeredBefore := p.unansweredCalls(t), p.metric(t, skippedCalls), l.answered.Load()
		for _, s := range outage.scorers {
			outage.begin(s)
		}
		l.await(t, 20)
		if *measures {
			// Long enough for the picker to give up its connections.
			time.Sleep(30 * time.Second)
		}
		skipped := p.metric(t, skippedCalls) - skippedBefore
		failed, answered := p.unansweredCalls(t)-failedBefore, l.answered.Load()-answeredBefore

		survivors := *f
		survivors.scorers = f.scorers[len(outage.scorers):]
		if len(survivors.scorers) > 0 {
			survivors.awaitMatches(t, p)
		} else if skipped == 0 {
			t.Errorf("%s: every request has waited for a call", outage.name)
		}

		for _, s := range outage.scorers {
			outage.end(s)
		}
		took := f.awaitMatches(t, p)
		t.Logf("%s: %d requests answered, %d calls of Score failed, %d skipped; a match %v after the scorers were ready",
			outage.name, answered, failed, skipped, took.Round(time.Millisecond))
		if *measures && took > recoveryMax {
			t.Errorf("%s: want a match within %v", outage.name, recoveryMax)
		}
	}
}

// awaitMatches returns the time from the scorers' readiness until the picker has found a new prompt.
func (f *fleet) awaitMatches(t *testing.T, p *picker) time.Duration {
	for _, s := range f.scorers {
		// A new connection has no backoff to wait for.
		eventually(t, func() error {
			_, err := kvatlas.NewScorerClient(f.connect(t, s.address)).Score(t.Context(), newChat().query())
			return err
		})
	}

	began := time.Now()
	eventually(t, func() error {
		r := chat(newText(1000))
		f.cache(t, 1, r)
		// The load's own prompts match a few blocks at most.
		if got, predicted := p.predict(t, r); got.engine != 1 || predicted < got.cachedTokens {
			return fmt.Errorf("got %+v and a prediction of %d tokens, want a hit at engine 1", got, predicted)
		}
		return nil
	})
	return time.Since(began)
}

func TestPickerStartsWithoutScorersAndFindsThemLater(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 1)
	f.scorers[0].kill()

	p := f.startPicker(t, f.plugin()+affinityFilter)
	checkContains(t, p.log(), "KVAtlas does not answer")

	f.scorers[0].start(t)
	f.awaitMatches(t, p)
}
