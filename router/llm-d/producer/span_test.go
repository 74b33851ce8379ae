package producer

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/plugin"
	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"example.com/kvatlas"
)

type headerRecorder struct {
	kvatlas.ScorerClient
	headers metadata.MD
}

func (r *headerRecorder) Score(ctx context.Context, _ *kvatlas.ScoreRequest, _ ...grpc.CallOption) (*kvatlas.ScoreResponse, error) {
	r.headers, _ = metadata.FromOutgoingContext(ctx)
	return responseOf(exact(64), exact(640)), nil
}

func TestCallHasASpanWhoseContextReachesTheScorer(t *testing.T) {
	spans := tracetest.NewSpanRecorder()
	otel.SetTracerProvider(sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans)))
	metrics, err := newMetrics(plugin.TypedName{}, prometheus.NewRegistry(), &kvatlas.OpenPrompts{})
	if err != nil {
		t.Fatal(err)
	}
	scorer := &headerRecorder{}
	ctx, request := otel.Tracer("test").Start(t.Context(), "request")

	(&index{scorer: scorer, timeout: time.Minute, breaker: &breaker{}, metrics: metrics}).score(ctx, &kvatlas.ScoreRequest{})

	call := spans.Ended()[0]
	if !call.Parent().Equal(request.SpanContext()) || !slices.Contains(call.Attributes(), attribute.Int("kvatlas.best_reusable_tokens", 640)) {
		t.Errorf("got the parent %v and %v, want the request's span and 640 tokens", call.Parent(), call.Attributes())
	}
	want := fmt.Sprintf("00-%s-%s-01", request.SpanContext().TraceID(), call.SpanContext().SpanID())
	if got := scorer.headers.Get("traceparent"); !slices.Equal(got, []string{want}) {
		t.Errorf("got the traceparent %v, want %s", got, want)
	}
}
