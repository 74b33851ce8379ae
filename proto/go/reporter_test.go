package kvatlas

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

type mockRoutes struct {
	RoutesClient
	// Nil: the call succeeds.
	answer func(ctx context.Context, trailer *metadata.MD) (*RouteReportResponse, error)

	mutex  sync.Mutex
	calls  []*RouteReportRequest
	errors []error
}

func (m *mockRoutes) Report(ctx context.Context, request *RouteReportRequest, options ...grpc.CallOption) (*RouteReportResponse, error) {
	m.mutex.Lock()
	m.calls = append(m.calls, request)
	m.mutex.Unlock()

	if m.answer == nil {
		return &RouteReportResponse{}, nil
	}
	return m.answer(ctx, options[0].(grpc.TrailerCallOption).TrailerAddr)
}

// withReporter runs the test with a clock of its own.
func (m *mockRoutes) withReporter(t *testing.T, test func(*testing.T, *Reporter)) {
	synctest.Test(t, func(t *testing.T) {
		reporter := NewReporter(m, ReporterConfig{OnError: func(err error) { m.errors = append(m.errors, err) }})
		defer reporter.Close()
		synctest.Wait()
		test(t, reporter)
	})
}

// checkCallsAfter takes the number of reports in each call so far.
func (m *mockRoutes) checkCallsAfter(t *testing.T, wait time.Duration, want ...int) {
	t.Helper()
	time.Sleep(wait)
	synctest.Wait()

	m.mutex.Lock()
	defer m.mutex.Unlock()
	var got []int
	for _, call := range m.calls {
		got = append(got, len(call.Reports))
	}
	if !slices.Equal(got, want) {
		t.Errorf("got calls with %v reports, want %v", got, want)
	}
}

func sent(ticket string) *RouteReport {
	return &RouteReport{Ticket: ticket, Event: RouteReport_EVENT_SENT}
}

func TestReporterSendsChoicesWithin10msAndLetsEndsWaitForCompany(t *testing.T) {
	routes := &mockRoutes{}
	routes.withReporter(t, func(t *testing.T, reporter *Reporter) {
		reporter.Report(&RouteReport{Ticket: "a", Event: RouteReport_EVENT_DONE})
		routes.checkCallsAfter(t, 50*time.Millisecond)

		reporter.Report(sent("b"))
		reporter.Report(sent(""))
		reporter.Report(&RouteReport{Ticket: "b", Event: RouteReport_EVENT_DONE})
		routes.checkCallsAfter(t, 10*time.Millisecond, 3)

		reporter.Report(&RouteReport{Ticket: "c", Event: RouteReport_EVENT_FAILED})
		routes.checkCallsAfter(t, 100*time.Millisecond, 3, 1)
	})
}

func TestReporterKeepsOrderAndTheLimitsOfACallAndFlushesAtClose(t *testing.T) {
	for _, padding := range []string{"", strings.Repeat(" ", 2000)} {
		routes := &mockRoutes{}
		var want, got []*RouteReport
		routes.withReporter(t, func(_ *testing.T, reporter *Reporter) {
			for i := range 3000 {
				want = append(want, sent(fmt.Sprint(i, padding)))
				reporter.Report(want[i])
			}
		})

		for _, call := range routes.calls {
			got = append(got, call.Reports...)
			if len(call.Reports) > 1024 || proto.Size(call) > 1<<20 || call.Scheduler == "" {
				t.Errorf("got %d reports in %d bytes from %q", len(call.Reports), proto.Size(call), call.Scheduler)
			}
		}
		if !slices.Equal(got, want) {
			t.Errorf("got %d reports, want %d in their order", len(got), len(want))
		}
	}
}

func TestReporterNeverWaitsForAFrozenScorerAndBoundsItsQueue(t *testing.T) {
	routes := &mockRoutes{answer: func(ctx context.Context, _ *metadata.MD) (*RouteReportResponse, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	}}
	routes.withReporter(t, func(t *testing.T, reporter *Reporter) {
		reporter.Report(sent("first"))
		routes.checkCallsAfter(t, 10*time.Millisecond, 1)

		began := time.Now()
		for range 100 {
			reporter.Report(sent(strings.Repeat("x", 1_000_000)))
		}
		if waited := time.Since(began); waited > 0 || reporter.Dropped() != 92 {
			t.Errorf("got a wait of %v and %d dropped reports, want none and 92", waited, reporter.Dropped())
		}

		time.Sleep(time.Minute)
		if reporter.Dropped() != 101 {
			t.Errorf("got %d dropped reports, want all 101", reporter.Dropped())
		}
	})
}

func TestReporterPausesForAsLongAsABusyScorerAsks(t *testing.T) {
	routes := &mockRoutes{answer: func(_ context.Context, trailer *metadata.MD) (*RouteReportResponse, error) {
		*trailer = metadata.Pairs(pushbackKey, "300")
		return nil, status.Error(codes.ResourceExhausted, "too many")
	}}
	routes.withReporter(t, func(t *testing.T, reporter *Reporter) {
		reporter.Report(sent("a"))
		routes.checkCallsAfter(t, 10*time.Millisecond, 1)

		reporter.Report(sent("b"))
		routes.checkCallsAfter(t, 250*time.Millisecond, 1)
		routes.checkCallsAfter(t, 50*time.Millisecond, 1, 1)
	})
}

func TestReporterPassesOnWarningsAndErrorsExceptThoseOfOldScorers(t *testing.T) {
	for code, want := range map[codes.Code]int{codes.OK: 2, codes.Unavailable: 1, codes.Unimplemented: 0, codes.PermissionDenied: 0} {
		routes := &mockRoutes{answer: func(context.Context, *metadata.MD) (*RouteReportResponse, error) {
			return &RouteReportResponse{Warnings: []string{"one", "two"}}, status.Error(code, "refused")
		}}

		routes.withReporter(t, func(_ *testing.T, reporter *Reporter) { reporter.Report(sent("a")) })

		if len(routes.errors) != want {
			t.Errorf("%v: got the errors %v, want %d", code, routes.errors, want)
		}
	}
}
