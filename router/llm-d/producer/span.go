package producer

import (
	"context"

	"github.com/llm-d/llm-d-router/pkg/common/observability/tracing"
	"go.opentelemetry.io/otel/attribute"
	spancodes "go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"example.com/kvatlas"
)

// startSpan returns a context whose gRPC calls continue the trace at the scorer. A client's baggage stays here.
func startSpan(ctx context.Context) (context.Context, trace.Span) {
	ctx, span := tracing.Tracer(Type).Start(ctx, "kvatlas_score", trace.WithSpanKind(trace.SpanKindClient))

	headers := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(ctx, headers)
	return metadata.NewOutgoingContext(ctx, metadata.New(headers)), span
}

// A span gets no error message, which could quote the prompt. The response may be nil.
func describeCall(span trace.Span, code string, response *kvatlas.ScoreResponse) {
	span.SetAttributes(attribute.String("kvatlas.code", code))
	if code != codes.OK.String() {
		span.SetStatus(spancodes.Error, code)
		return
	}

	var bestTokens uint32
	for _, result := range response.GetEndpoints() {
		bestTokens = max(bestTokens, result.GetReusableTokens())
	}
	span.SetAttributes(
		attribute.Int("kvatlas.prompt_tokens", int(response.GetPromptTokens())),
		attribute.Int("kvatlas.best_reusable_tokens", int(bestTokens)),
	)
}
