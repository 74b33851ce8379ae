package kvatlas

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
)

func TestTargetNamesUnusableAddress(t *testing.T) {
	for _, address := range []string{"scorer", ":50051", "scorer:grpc", "scorer:0", "http://scorer:50051", "a:1,b:1"} {
		_, err := Target("scorer:50051", address)
		checkError(t, err, `"`+address+`"; expected HOST:PORT`)
	}
}

func TestTargetTakesTheAddressThatTheChartPrints(t *testing.T) {
	target, err := Target("dns:///kvatlas-scorer.default.svc:50051")
	check(t, err)

	if target != "hosts:kvatlas-scorer.default.svc:50051" {
		t.Errorf("the target is %q", target)
	}
}

func TestTargetReachesEveryListedServer(t *testing.T) {
	first, second := startMock(t), startMock(t)
	_, port, _ := net.SplitHostPort(second.address)
	target, err := Target(first.address, " localhost:"+port, "[::1]:"+port)
	check(t, err)

	conn := dialTarget(t, target)

	eventually(t, func() error {
		if err := callMock(conn, ""); err != nil || first.calls.Load() == 0 || second.calls.Load() == 0 {
			return errors.Join(errors.New("a server was not called"), err)
		}
		return nil
	})
}

func TestNameIsFoundOnceItExistsAndSurvivesAnOutageOfDNS(t *testing.T) {
	host, port, _ := net.SplitHostPort(startMock(t).address)
	var exists atomic.Bool
	var failedLookups atomic.Int32
	lookUp := func(context.Context, string) ([]string, error) {
		if exists.Load() {
			return []string{host}, nil
		}
		failedLookups.Add(1)
		return nil, errors.New("no such host")
	}
	conn := dialTarget(t, "hosts:scorer.test:"+port, grpc.WithResolvers(hostsBuilder{lookUp, time.Millisecond}))
	checkError(t, callMock(conn, ""), "no such host")

	exists.Store(true)
	eventually(t, func() error { return callMock(conn, "") })

	failedLookups.Store(0)
	exists.Store(false)
	for failedLookups.Load() < 3 {
		check(t, callMock(conn, ""))
	}
}

// Of two resolvers for one scheme, the first counts.
func dialTarget(t *testing.T, target string, first ...grpc.DialOption) *grpc.ClientConn {
	options, err := DialOptions(Config{Insecure: true, Timeout: patience})
	check(t, err)
	conn, err := grpc.NewClient(target, append(first, options...)...)
	check(t, err)
	t.Cleanup(func() { conn.Close() })
	return conn
}
