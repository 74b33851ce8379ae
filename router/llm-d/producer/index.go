package producer

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"sigs.k8s.io/controller-runtime/pkg/log"

	"example.com/kvatlas"
)

const (
	firstCallTimeout = 3 * time.Second
	logInterval      = 10 * time.Second
	// Engines may lack KV events on purpose.
	noEventsLogInterval = 10 * time.Minute
)

// index is the connection to the scorers.
type index struct {
	scorer   kvatlas.ScorerClient
	reporter *kvatlas.Reporter
	timeout  time.Duration
	breaker  *breaker
	metrics  *metrics
	// These limit the log to one line of each kind in its interval.
	failures, staleAnswers, unknownEndpoints rate.Sometimes
	// llm-d's metrics need a token by default, so the log shows the first success.
	firstMatch sync.Once
}

// connect fails if a scorer shows that a setting is wrong. It succeeds if no scorer answers, so that
// the picker can start during an outage of the index.
func connect(ctx context.Context, settings settings, metrics *metrics) (*index, error) {
	options, err := kvatlas.DialOptions(settings.connection)
	if err != nil {
		return nil, err
	}
	// The connection lasts as long as the process, because llm-d still schedules after ctx has ended.
	conn, err := grpc.NewClient(settings.target, append(options, grpc.WithIdleTimeout(0))...)
	if err != nil {
		return nil, fmt.Errorf("scorers: %w", err)
	}

	scorer := kvatlas.NewScorerClient(conn)
	if err := checkAccess(ctx, scorer); err != nil {
		_ = conn.Close()
		return nil, err
	}
	return &index{
		scorer:           scorer,
		reporter:         newReporter(ctx, conn),
		timeout:          settings.timeout,
		breaker:          &breaker{scorer: scorer, probeTimeout: settings.timeout},
		metrics:          metrics,
		failures:         rate.Sometimes{Interval: logInterval},
		staleAnswers:     rate.Sometimes{Interval: logInterval},
		unknownEndpoints: rate.Sometimes{Interval: noEventsLogInterval},
	}, nil
}

func newReporter(ctx context.Context, conn *grpc.ClientConn) *kvatlas.Reporter {
	logs := &rate.Sometimes{Interval: logInterval}
	return kvatlas.NewReporter(kvatlas.NewRoutesClient(conn), kvatlas.ReporterConfig{
		Scheduler: pickerName(),
		OnError: func(err error) {
			logs.Do(func() { log.FromContext(ctx).Info("KVAtlas has not recorded some routes", "error", err.Error()) })
		},
	})
}

// pickerName is for `kvatlas why`. Pickers on one host differ in their ports.
func pickerName() string {
	name, _ := os.Hostname()
	if port := pflag.Lookup("grpc-port"); port != nil && port.Value.String() != port.DefValue {
		return name + ":" + port.Value.String()
	}
	return name
}

// gRPC reports a failed handshake as UNAVAILABLE, like an outage, so only its words tell them apart.
// An expired certificate is an outage.
var handshakeRemedies = []struct{ symptom, remedy string }{
	{"certificate signed by unknown authority", "set caFile to the certificate authority of the scorers"},
	{"certificate is valid for", "set serverName to a name in the scorers' certificate"},
	{"certificate is not valid for any names", "set serverName to a name in the scorers' certificate"},
	{"doesn't contain any IP SANs", "set serverName to a name in the scorers' certificate"},
	{"does not look like a TLS handshake", "turn on TLS at the scorers, or set insecure: true without caFile"},
}

func checkAccess(ctx context.Context, scorer kvatlas.ScorerClient) error {
	ctx, cancel := context.WithTimeout(ctx, firstCallTimeout)
	defer cancel()
	_, err := scorer.Score(ctx, &kvatlas.ScoreRequest{})

	switch status.Code(err) {
	// A scorer reads the request, and finds it empty, only after it has admitted the caller.
	case codes.OK, codes.InvalidArgument:
		log.FromContext(ctx).Info("Connected to KVAtlas")
		return nil
	case codes.Unauthenticated, codes.PermissionDenied:
		return fmt.Errorf("a scorer refuses the picker: %w; set tokenFile to a token with the permission `ask`. "+
			"For a service account's token, add NAMESPACE/NAME of that account to access.serviceAccounts in KVAtlas's chart", err)
	case codes.Unimplemented:
		return fmt.Errorf("the server is no scorer: %w; set scorers to their gRPC port, by default 50051", err)
	}
	for _, known := range handshakeRemedies {
		if strings.Contains(err.Error(), known.symptom) {
			return fmt.Errorf("%w; %s", err, known.remedy)
		}
	}

	log.FromContext(ctx).Error(err, "KVAtlas does not answer, so requests are routed by estimates until it does. "+
		"If its scorers are ready, check that scorers names their gRPC port, and that insecure fits their TLS")
	return nil
}

// score returns nil if the call fails or is skipped.
func (i *index) score(ctx context.Context, query *kvatlas.ScoreRequest) *kvatlas.ScoreResponse {
	ctx, span := startSpan(ctx)
	defer span.End()

	if i.breaker.isOpen.Load() {
		describeCall(span, skippedCode, nil)
		i.metrics.recordSkippedCall()
		i.failures.Do(func() { log.FromContext(ctx).Info("KVAtlas does not answer, so the request is routed by estimates") })
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, i.timeout)
	defer cancel()

	began := time.Now()
	response, err := i.scorer.Score(ctx, query)
	i.breaker.record(status.Code(err))
	describeCall(span, status.Code(err).String(), response)
	i.metrics.recordCall(status.Code(err), time.Since(began), len(response.GetUnknownCandidates()))

	// A call is canceled when its client has left.
	if err != nil && status.Code(err) != codes.Canceled {
		i.failures.Do(func() {
			log.FromContext(ctx).Info("A call of KVAtlas failed, so the request is routed by estimates", "error", err.Error())
		})
	}
	if response.GetState() == kvatlas.ReplicaState_REPLICA_STATE_STALE {
		i.staleAnswers.Do(func() {
			log.FromContext(ctx).Info("KVAtlas's scorer is behind its store, so estimates fill in. If that lasts, run `kvatlas doctor`")
		})
	}
	if unknown := response.GetUnknownCandidates(); len(unknown) > 0 {
		i.unknownEndpoints.Do(func() {
			log.FromContext(ctx).Info("KVAtlas has no KV events of some endpoints for this model, so estimates fill in. If they publish events, run `kvatlas doctor`",
				"endpoints", len(unknown), "first", unknown[0])
		})
	}
	// The best result comes first.
	if results := response.GetEndpoints(); len(results) > 0 && max(results[0].ReusableTokens, results[0].EstimatedTokens) > 0 {
		i.firstMatch.Do(func() { log.FromContext(ctx).Info("KVAtlas has found its first cached prefix") })
	}
	return response
}
