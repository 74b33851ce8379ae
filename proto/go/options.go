package kvatlas

import (
	"context"
	_ "embed"
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	_ "google.golang.org/grpc/health" // Enables the health checks of the service configuration.
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
)

//go:embed service-config.json
var sharedServiceConfig string

// The clients of all languages share the file, so it names gRPC's own balancer.
var serviceConfig = strings.Replace(sharedServiceConfig, "round_robin", balancerName, 1)

// gRPC retries only requests that fit its buffer. This is the largest request that a scorer accepts.
const retryBufferBytes = 8 << 20

// This also limits how long a retry waits for a server that has lost its host.
const connectTimeout = 5 * time.Second

// The timeout of each query on a stream, in milliseconds.
const timeoutHeader = "x-kvatlas-timeout-ms"

// Config says how to connect. The zero value uses TLS with the system's CAs, and no token.
type Config struct {
	// ServerName is a name in the servers' certificate, which need not be in DNS. By default it
	// is the target's host, or each address of a list.
	ServerName string

	// CAFile has the trusted CA certificates, in PEM. It is read for each new connection.
	CAFile string

	// TokenFile has the bearer token. It is read for each call, because Kubernetes renews it.
	TokenFile string

	// Insecure turns TLS off. Prompts and the token are then sent in plain text.
	Insecure bool

	// Timeout limits each unary call with its retries. With 0, only the call's context does.
	Timeout time.Duration

	// StreamQueryTimeout is the deadline of each query on a ScoreStream, unless the stream's context
	// has the metadata x-kvatlas-timeout-ms. An overloaded scorer refuses queries that would miss it.
	// With 0, flow control slows the stream instead.
	StreamQueryTimeout time.Duration
}

// DialOptions returns the options for [grpc.NewClient], whose target names all scorers or all pickers:
//
//	hosts:qwen-scorer.default.svc:50051
//	hosts:scorer-1:50051,10.0.0.2:50051
//
// [Target] writes that form. gRPC's schemes "dns" and "ipv4" work too, but "dns" can take two minutes
// to find a server at a new address.
//
// The connection sends each [Conversation] to one healthy scorer, which caches its tokens, and balances
// other calls round-robin. It retries Score and Record at another scorer if one is down, overloaded
// or without its tokenizer. It retries Report and the calls of [PickerClient] if a server is unavailable.
// A server that freezes or loses its host gets no more calls after 15 s. Until then its share of the
// calls times out. Streams are not retried.
//
// DialOptions fails if a file is unusable. If a file becomes so later, as it may while it is
// replaced, its last valid content is used.
//
// To change an option, append your own, such as [grpc.WithTransportCredentials] for a client
// certificate.
func DialOptions(config Config) ([]grpc.DialOption, error) {
	if config.Insecure && config.CAFile != "" {
		return nil, errors.New("kvatlas: CAFile is set together with Insecure; expected one of them")
	}
	transport, err := newTransportCredentials(config)
	if err != nil {
		return nil, fmt.Errorf("kvatlas: CAFile: %w", err)
	}

	// By default gRPC waits up to two minutes to reconnect, and a rolling restart does not wait for that.
	reconnect := backoff.DefaultConfig
	reconnect.BaseDelay = 100 * time.Millisecond
	reconnect.MaxDelay = time.Second

	options := []grpc.DialOption{
		grpc.WithTransportCredentials(transport),
		grpc.WithAuthority(config.ServerName),
		grpc.WithResolvers(addressListResolver{}, hostsBuilder{lookUp: net.DefaultResolver.LookupHost, interval: lookupInterval}),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: connectTimeout}),
		// grpc-go allows no shorter time between pings.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 2 * time.Second}),
		// Otherwise the first call waits for a lookup of TXT records.
		grpc.WithDisableServiceConfig(),
		grpc.WithDefaultServiceConfig(serviceConfig),
		grpc.WithDefaultCallOptions(grpc.MaxRetryRPCBufferSize(retryBufferBytes)),
		grpc.WithChainUnaryInterceptor(config.intercept),
		grpc.WithChainStreamInterceptor(config.interceptStream),
	}

	if config.TokenFile != "" {
		token, err := newReloadingFile(config.TokenFile, parseToken)
		if err != nil {
			return nil, fmt.Errorf("kvatlas: TokenFile: %w", err)
		}
		options = append(options, grpc.WithPerRPCCredentials(tokenCredentials{token: token, needsTLS: !config.Insecure}))
	}
	return options, nil
}

func (c Config) intercept(
	ctx context.Context, method string, request, response any,
	conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	if c.Timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.Timeout)
		defer cancel()
	}

	call := &attempts{}
	call.query, _ = request.(*ScoreRequest)
	if err := invoke(context.WithValue(ctx, attemptsKey{}, call), method, request, response, conn, options...); err != nil {
		return call.explain(err)
	}
	return nil
}

func (c Config) interceptStream(
	ctx context.Context, description *grpc.StreamDesc, conn *grpc.ClientConn,
	method string, open grpc.Streamer, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	given, _ := metadata.FromOutgoingContext(ctx)
	if c.StreamQueryTimeout > 0 && method == Scorer_ScoreStream_FullMethodName && len(given.Get(timeoutHeader)) == 0 {
		millis := max(1, c.StreamQueryTimeout.Milliseconds())
		ctx = metadata.AppendToOutgoingContext(ctx, timeoutHeader, strconv.FormatInt(millis, 10))
	}

	return open(ctx, description, conn, method, options...)
}
