package kvatlas

import (
	"context"
	"errors"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

const (
	// A report waits so long for others to share its call. The end of a request changes no route.
	sentDelay = 5 * time.Millisecond
	endDelay  = 100 * time.Millisecond

	// A scorer takes 1 MiB.
	batchBytesMax   = 512 << 10
	batchReportsMax = 1024
	queueBytesMax   = 8 << 20

	// A frozen scorer holds all further reports up for so long.
	reportTimeout = time.Second
	pushbackMax   = time.Second
	pushbackKey   = "grpc-retry-pushback-ms"
)

// ReporterConfig has only optional fields.
type ReporterConfig struct {
	// Scheduler is the caller's name in `kvatlas why`. By default it is the host name.
	Scheduler string

	// OnError gets the error of each failed call, and each warning of a scorer. It must not block.
	OnError func(error)
}

// Reporter calls Routes.Report in the background, in batches. It is safe for concurrent use.
type Reporter struct {
	routes  RoutesClient
	config  ReporterConfig
	dropped atomic.Uint64

	// This starts the next calls.
	timer  *time.Timer
	closed chan struct{}
	ended  chan struct{}

	mutex      sync.Mutex
	queue      []*RouteReport
	queueBytes int
	// When the timer fires. Zero while the queue is empty.
	due      time.Time
	isClosed bool
}

// NewReporter starts a goroutine, which [Reporter.Close] ends.
func NewReporter(routes RoutesClient, config ReporterConfig) *Reporter {
	if config.Scheduler == "" {
		// Without a name, the scorer takes the IP address.
		config.Scheduler, _ = os.Hostname()
	}
	if config.OnError == nil {
		config.OnError = func(error) {}
	}

	r := &Reporter{routes: routes, config: config, timer: time.NewTimer(0), closed: make(chan struct{}), ended: make(chan struct{})}
	go r.run()
	return r
}

// Report queues the report and returns at once. Do not change the report afterwards.
//
// A report without a ticket is ignored, so a caller need not check for a failed Score, or for a scorer
// of version 0.6.0. While 8 MiB are queued, further reports are dropped.
func (r *Reporter) Report(report *RouteReport) {
	if report.GetTicket() == "" {
		return
	}
	size, delay := proto.Size(report), endDelay
	if report.Event == RouteReport_EVENT_SENT {
		delay = sentDelay
	}

	r.mutex.Lock()
	defer r.mutex.Unlock()

	if r.isClosed || r.queueBytes+size > queueBytesMax {
		r.dropped.Add(1)
		return
	}
	r.queue = append(r.queue, report)
	r.queueBytes += size

	if due := time.Now().Add(delay); r.due.IsZero() || due.Before(r.due) {
		r.due = due
		r.timer.Reset(delay)
	}
}

// Dropped counts the reports that have found the queue full, or whose call has failed.
func (r *Reporter) Dropped() uint64 {
	return r.dropped.Load()
}

// Close sends the queued reports, which takes at most about two seconds. Call it before you close the connection.
func (r *Reporter) Close() {
	r.mutex.Lock()
	if !r.isClosed {
		r.isClosed = true
		close(r.closed)
	}
	r.mutex.Unlock()

	<-r.ended
}

// One call at a time keeps the reports in order.
func (r *Reporter) run() {
	defer close(r.ended)
	for {
		select {
		case <-r.closed:
			r.flush()
			return
		case <-r.timer.C:
		}

		pushback := r.flush()
		select {
		case <-r.closed:
		case <-time.After(pushback):
		}
	}
}

// flush drops all that it has taken from the queue once a call fails, because old routes are worth little.
// It returns the pause that the scorer has asked for.
func (r *Reporter) flush() (pushback time.Duration) {
	r.mutex.Lock()
	reports := r.queue
	r.queue, r.queueBytes, r.due = nil, 0, time.Time{}
	r.mutex.Unlock()

	ctx, cancel := context.WithTimeout(context.Background(), reportTimeout)
	defer cancel()

	for len(reports) > 0 {
		count := batchLength(reports)
		var trailer metadata.MD
		request := &RouteReportRequest{Scheduler: r.config.Scheduler, Reports: reports[:count]}
		response, err := r.routes.Report(ctx, request, grpc.Trailer(&trailer))
		if err != nil {
			r.dropped.Add(uint64(len(reports)))
			// A scorer of version 0.6.0 gives either code to a call that it does not know.
			if code := status.Code(err); code != codes.Unimplemented && code != codes.PermissionDenied {
				r.config.OnError(err)
			}
			return pushbackOf(trailer)
		}

		for _, warning := range response.Warnings {
			r.config.OnError(errors.New(warning))
		}
		reports = reports[count:]
	}
	return 0
}

func batchLength(reports []*RouteReport) int {
	bytes := 0
	for i, report := range reports {
		if bytes += proto.Size(report); i == batchReportsMax || (i > 0 && bytes > batchBytesMax) {
			return i
		}
	}
	return len(reports)
}

func pushbackOf(trailer metadata.MD) time.Duration {
	for _, value := range trailer.Get(pushbackKey) {
		if millis, err := strconv.ParseUint(value, 10, 32); err == nil {
			return min(pushbackMax, time.Duration(millis)*time.Millisecond)
		}
	}
	return 0
}
