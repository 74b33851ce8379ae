package tests

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"example.com/kvatlas"
)

// The phases take turns, so that a change of the machine's speed affects both alike.
const phaseRounds = 5

func TestMeasureScorerCPUWithReports(t *testing.T) {
	skipUnlessMeasuring(t)
	fleets := map[string]func(*testing.T) *fleet{
		"with events":    func(t *testing.T) *fleet { return startFleet(t, 1) },
		"without events": startFleetWithoutEvents,
	}

	for name, startOne := range fleets {
		t.Run(name, func(t *testing.T) {
			f := startOne(t)
			reporter := kvatlas.NewReporter(kvatlas.NewRoutesClient(f.connect(t, f.scorers[0].address)), kvatlas.ReporterConfig{})
			defer reporter.Close()

			var without, with time.Duration
			for range phaseRounds {
				without += f.cpuTimeOfChats(t, nil)
				with += f.cpuTimeOfChats(t, reporter)
			}

			t.Logf("%v of CPU time without reports and %v with them, %.2f times as much. %d reports were dropped",
				without.Round(time.Millisecond), with.Round(time.Millisecond), float64(with)/float64(without), reporter.Dropped())
		})
	}
}

// cpuTimeOfChats scores six turns of 100 chats, at 200 calls a second. Without a reporter, it asks for no estimates.
func (f *fleet) cpuTimeOfChats(t *testing.T, reporter *kvatlas.Reporter) time.Duration {
	s := f.scorers[0]
	histories := make([][]string, 100)
	for i := range histories {
		histories[i] = []string{userMessage(1_500)}
	}
	ticks := time.Tick(5 * time.Millisecond)
	before := s.cpuTime(t)

	for range 6 {
		for i, history := range histories {
			<-ticks
			body := fmt.Sprintf(`{"model": %q, "messages": [%s]}`, model, strings.Join(history, ", "))
			query := request{path: chatPath, body: body}.query()
			query.Candidates, query.Estimates = f.engines, reporter != nil
			response, err := s.client.Score(t.Context(), query)
			check(t, err)

			if reporter != nil {
				engine := f.engines[i%engineCount]
				reporter.Report(&kvatlas.RouteReport{Ticket: response.Ticket, Event: kvatlas.RouteReport_EVENT_SENT, Endpoint: engine})
				reporter.Report(&kvatlas.RouteReport{
					Ticket: response.Ticket, Event: kvatlas.RouteReport_EVENT_DONE, Endpoint: engine, PromptTokens: &response.PromptTokens,
				})
			}
			reply := fmt.Sprintf(`{"role": "assistant", "content": %q}`, newText(150))
			histories[i] = append(history, reply, userMessage(100))
		}
	}

	// The last reports are still on their way.
	time.Sleep(200 * time.Millisecond)
	return s.cpuTime(t) - before
}

func userMessage(words int) string {
	return fmt.Sprintf(`{"role": "user", "content": %q}`, newText(words))
}

func (p *process) cpuTime(t *testing.T) time.Duration {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", p.command.Process.Pid))
	check(t, err)

	// The 14th and 15th fields count hundredths of a second.
	fields := strings.Fields(string(text))
	var user, system time.Duration
	_, err = fmt.Sscan(fields[13]+" "+fields[14], &user, &system)
	check(t, err)
	return (user + system) * 10 * time.Millisecond
}

func TestMeasureScoreAndEventsBesideAFloodOfReports(t *testing.T) {
	skipUnlessMeasuring(t)
	f := startFleet(t, 1)

	var quiet, flooded delays
	answers := map[codes.Code]int{}
	for range phaseRounds {
		quiet.measure(t, f)

		stop := f.flood(t, answers)
		flooded.measure(t, f)
		stop()
	}

	t.Logf("Score: %s without a flood, and %s beside it", percentiles(quiet.scores), percentiles(flooded.scores))
	t.Logf("a request until its blocks are listed: %s without a flood, and %s beside it", percentiles(quiet.events), percentiles(flooded.events))
	t.Logf("the flood's calls: %v", answers)
}

type delays struct{ scores, events []time.Duration }

func (d *delays) measure(t *testing.T, f *fleet) {
	s := f.scorers[0]
	for range 200 {
		time.Sleep(5 * time.Millisecond)
		r := newChat()

		began := time.Now()
		_, err := s.client.Score(t.Context(), r.query())
		check(t, err)
		d.scores = append(d.scores, time.Since(began))

		began = time.Now()
		answer, err := r.send(t.Context(), f.engines[0])
		check(t, err)
		for s.lists(t.Context(), f.engines[0], r, answer.promptTokens-blockSize) != nil {
			if time.Since(began) > patience {
				t.Fatal("the scorer does not list the prompt")
			}
		}
		d.events = append(d.events, time.Since(began))
	}
}

// flood sends 50,000 reports a second, five times a caller's budget, and counts the answers' codes.
func (f *fleet) flood(t *testing.T, answers map[codes.Code]int) (stop func()) {
	query := newChat().query()
	query.Estimates = true
	request := &kvatlas.RouteReportRequest{}
	for range 500 {
		response, err := f.scorers[0].client.Score(t.Context(), query)
		check(t, err)
		request.Reports = append(request.Reports,
			&kvatlas.RouteReport{Ticket: response.Ticket, Event: kvatlas.RouteReport_EVENT_DONE, Endpoint: f.engines[1]})
	}

	routes := kvatlas.NewRoutesClient(f.connect(t, f.scorers[0].address))
	ctx, cancel := context.WithCancel(t.Context())
	var group sync.WaitGroup
	group.Go(func() {
		for ticks := time.Tick(10 * time.Millisecond); ctx.Err() == nil; <-ticks {
			_, err := routes.Report(ctx, request)
			answers[status.Code(err)]++
		}
	})
	return func() {
		cancel()
		group.Wait()
	}
}

func percentiles(times []time.Duration) string {
	slices.Sort(times)
	at := func(percent int) time.Duration { return times[len(times)*percent/100].Round(10 * time.Microsecond) }
	return fmt.Sprintf("median %v, P99 %v", at(50), at(99))
}
