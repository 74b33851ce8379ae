package kvatlas

import (
	"context"
	"errors"
	"net"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

func TestDialOptionsNameUnusableSetting(t *testing.T) {
	for want, config := range map[string]Config{
		"TokenFile: open":        {TokenFile: filepath.Join(t.TempDir(), "missing")},
		"found no token":         {TokenFile: newFile(t, "\n")},
		"expected one line":      {TokenFile: newFile(t, "two\nlines")},
		"found no certificate":   {CAFile: newFile(t, "text")},
		"together with Insecure": {CAFile: "ca.crt", Insecure: true},
	} {
		_, err := DialOptions(config)
		checkError(t, err, want)
	}
}

func TestAddressListNamesEntryWithoutPort(t *testing.T) {
	checkError(t, callMock(dial(t, Config{}, "127.0.0.1"), ""), `the target lists "127.0.0.1"`)
}

func TestZeroConfigRefusesPlainText(t *testing.T) {
	checkError(t, callMock(dial(t, Config{}, startMock(t).address), ""), "handshake")
}

func TestTimeoutEndsCallToSilentServer(t *testing.T) {
	conn := dial(t, Config{Timeout: time.Millisecond}, listen(t).Addr().String())

	checkError(t, callMock(conn, ""), "DeadlineExceeded")
}

func TestStreamSendsTimeoutUnlessItsContextHasOne(t *testing.T) {
	mock := startMock(t)
	withOwn := metadata.AppendToOutgoingContext(context.Background(), timeoutHeader, "60000")

	for _, each := range []struct {
		ctx     context.Context
		timeout time.Duration
		want    string
	}{
		{context.Background(), 0, ""},
		{context.Background(), time.Microsecond, "1"},
		{context.Background(), time.Second, "1000"},
		{withOwn, time.Second, "60000"},
	} {
		conn := dial(t, Config{Insecure: true, Timeout: time.Minute, StreamQueryTimeout: each.timeout}, mock.address)
		stream, err := NewScorerClient(conn).ScoreStream(each.ctx)
		check(t, err)
		response, err := stream.Recv()
		check(t, err)

		if response.RequestId != each.want {
			t.Errorf("got %q, want %q", response.RequestId, each.want)
		}
	}
}

func TestBalancerAvoidsServerThatIsNotServing(t *testing.T) {
	mock := startMock(t)
	mock.health.Shutdown()

	conn := dial(t, Config{Insecure: true}, mock.address)

	checkError(t, callMock(conn, ""), "NOT_SERVING")
}

// dialMocks returns when each scorer has had a call.
func dialMocks(t *testing.T, count int) ([]*mockScorer, *grpc.ClientConn) {
	var mocks []*mockScorer
	var addresses []string
	for i := range count {
		mocks = append(mocks, startMock(t))
		addresses = append(addresses, mocks[i].address)
	}
	conn := dial(t, Config{Insecure: true, TokenFile: newFile(t, testToken)}, addresses...)
	for _, mock := range mocks {
		eventually(t, func() error {
			if err := callMock(conn, ""); err != nil || mock.calls.Load() > 0 {
				return err
			}
			return errors.New("round robin leaves a scorer out")
		})
	}
	return mocks, conn
}

func TestFailedPreconditionIsTriedOnceAtEachScorer(t *testing.T) {
	for _, count := range []int{1, 2} {
		mocks, conn := dialMocks(t, count)
		for _, mock := range mocks {
			mock.refuse(codes.FailedPrecondition)
			mock.calls.Store(0)
		}

		checkError(t, callMock(conn, "a prompt"), "FailedPrecondition desc = refused")

		for _, mock := range mocks {
			if calls := mock.calls.Load(); calls != 1 {
				t.Errorf("got %d calls at one of %d scorers, want 1", calls, count)
			}
		}
	}
}

func TestRetriesOfLongPromptReachOnlyWillingScorerOfFive(t *testing.T) {
	mocks, conn := dialMocks(t, 5)
	for _, mock := range mocks[1:] {
		mock.refuse(codes.ResourceExhausted)
	}

	for range 10 {
		check(t, callMock(conn, strings.Repeat("x", 300<<10)))
	}
}

func TestRetryWaitsForConnectingScorerUntilItIsReadyOrFails(t *testing.T) {
	for want, endHandshake := range map[codes.Code]func(net.Listener){
		codes.OK:                func(slow net.Listener) { serveMock(t, slow) },
		codes.ResourceExhausted: func(slow net.Listener) { slow.Close() },
	} {
		refusing, slow := startMock(t), listen(t)
		refusing.refuse(codes.ResourceExhausted)
		conn := dial(t, Config{Insecure: true, Timeout: patience}, refusing.address, slow.Addr().String())

		result := make(chan error)
		go func() { result <- callMock(conn, "") }()
		// Longer than the backoffs of all attempts.
		time.Sleep(400 * time.Millisecond)
		endHandshake(slow)

		if err := <-result; status.Code(err) != want {
			t.Errorf("got %v, want %v", err, want)
		}
	}
}

func TestCallReachesRestartedScorerWhenTheOtherStops(t *testing.T) {
	for name, stop := range map[string]func(*mockScorer){
		"Drains":   func(mock *mockScorer) { mock.health.Shutdown() },
		"IsKilled": func(mock *mockScorer) { mock.server.Stop() },
	} {
		t.Run(name, func(t *testing.T) {
			other, address := startMock(t), freeAddresses(t, 1)[0]
			conn := dialWithLongBackoff(t, other.address, address)

			// A retry waits for a scorer that is connecting, so that attempt has failed once this call ends.
			other.refuse(codes.ResourceExhausted)
			checkError(t, callMock(conn, ""), "refused")
			other.refuse(codes.OK)

			listener, err := net.Listen("tcp", address)
			check(t, err)
			restarted := serveMock(t, listener)
			stop(other)

			for restarted.calls.Load() == 0 {
				check(t, callMock(conn, ""))
			}
		})
	}
}

func TestCallFailsWithoutWaitingWhenAllScorersHaveStopped(t *testing.T) {
	first, second := startMock(t), startMock(t)
	conn := dialWithLongBackoff(t, first.address, second.address)
	check(t, callMock(conn, ""))

	first.server.Stop()
	second.server.Stop()

	checkError(t, callMock(conn, ""), "Unavailable")
}

func dialWithLongBackoff(t *testing.T, addresses ...string) *grpc.ClientConn {
	options, err := DialOptions(Config{Insecure: true, Timeout: patience})
	check(t, err)
	hour := backoff.Config{BaseDelay: time.Hour, MaxDelay: time.Hour}
	options = append(options, grpc.WithConnectParams(grpc.ConnectParams{Backoff: hour}))

	conn, err := grpc.NewClient("ipv4:"+strings.Join(addresses, ","), options...)
	check(t, err)
	t.Cleanup(func() { conn.Close() })
	return conn
}

type mockScorer struct {
	UnimplementedScorerServer
	address string
	server  *grpc.Server
	health  *health.Server
	refusal atomic.Uint32
	calls   atomic.Int32
}

func (m *mockScorer) refuse(code codes.Code) { m.refusal.Store(uint32(code)) }

func listen(t *testing.T) net.Listener {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	t.Cleanup(func() { listener.Close() })
	return listener
}

func startMock(t *testing.T) *mockScorer {
	return serveMock(t, listen(t))
}

func serveMock(t *testing.T, listener net.Listener) *mockScorer {
	mock := &mockScorer{address: listener.Addr().String(), server: grpc.NewServer(), health: health.NewServer()}

	RegisterScorerServer(mock.server, mock)
	grpc_health_v1.RegisterHealthServer(mock.server, mock.health)
	go mock.server.Serve(listener)
	t.Cleanup(mock.server.Stop)
	return mock
}

func (m *mockScorer) Score(context.Context, *ScoreRequest) (*ScoreResponse, error) {
	m.calls.Add(1)
	if code := codes.Code(m.refusal.Load()); code != codes.OK {
		return nil, status.Error(code, "refused")
	}
	return &ScoreResponse{}, nil
}

// ScoreStream sends the stream's timeouts back as a request ID.
func (m *mockScorer) ScoreStream(stream Scorer_ScoreStreamServer) error {
	timeouts := metadata.ValueFromIncomingContext(stream.Context(), timeoutHeader)
	return stream.Send(&ScoreResponse{RequestId: strings.Join(timeouts, ",")})
}

func callMock(conn *grpc.ClientConn, prompt string) error {
	_, err := NewScorerClient(conn).Score(context.Background(), textRequest(prompt))
	return err
}
