package kvatlas

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/resolver"
)

const (
	lookupInterval = 2 * time.Second
	lookupTimeout  = 5 * time.Second
)

// hostsBuilder resolves the scheme "hosts", a list of names or addresses with their ports.
//
// gRPC's scheme "dns" looks its one name up only after a connection has ended, and at most every
// 30 s. While the name has no address, that grows to two minutes. A headless Service of Kubernetes
// has none while no pod is ready, and each new pod has a new address.
type hostsBuilder struct {
	lookUp   func(ctx context.Context, host string) ([]string, error)
	interval time.Duration
}

func (hostsBuilder) Scheme() string { return "hosts" }

func (b hostsBuilder) Build(
	target resolver.Target, conn resolver.ClientConn, _ resolver.BuildOptions,
) (resolver.Resolver, error) {
	var hosts []*listedHost
	for entry := range strings.SplitSeq(target.Endpoint(), ",") {
		host, err := parseHost(entry)
		if err != nil {
			return nil, err
		}
		hosts = append(hosts, host)
	}

	ctx, stop := context.WithCancel(context.Background())
	go b.watch(ctx, hosts, conn)
	return hostsResolver{stop}, nil
}

func (b hostsBuilder) watch(ctx context.Context, hosts []*listedHost, conn resolver.ClientConn) {
	var reported []resolver.Address
	for ctx.Err() == nil {
		addresses, err := b.resolve(ctx, hosts)
		switch {
		case len(addresses) == 0:
			conn.ReportError(err)
		case !slices.EqualFunc(addresses, reported, resolver.Address.Equal):
			// The balancer rejects only an empty list.
			_ = conn.UpdateState(resolver.State{Addresses: addresses})
			reported = addresses
		}

		select {
		case <-ctx.Done():
		case <-time.After(b.interval):
		}
	}
}

// A host keeps its addresses while its lookup fails, so that an outage of DNS ends no connection.
func (b hostsBuilder) resolve(ctx context.Context, hosts []*listedHost) (all []resolver.Address, lastError error) {
	for _, host := range hosts {
		limited, cancel := context.WithTimeout(ctx, lookupTimeout)
		found, err := b.lookUp(limited, host.name)
		cancel()
		if err != nil {
			lastError = err
		} else {
			slices.Sort(found)
			host.addresses = found
		}

		for _, address := range host.addresses {
			all = append(all, resolver.Address{
				Addr:       net.JoinHostPort(address, host.port),
				ServerName: net.JoinHostPort(host.name, host.port),
			})
		}
	}
	return all, lastError
}

type hostsResolver struct{ stop context.CancelFunc }

func (hostsResolver) ResolveNow(resolver.ResolveNowOptions) {}

func (r hostsResolver) Close() { r.stop() }

type listedHost struct {
	name, port string
	addresses  []string
}

func parseHost(entry string) (*listedHost, error) {
	name, port, err := net.SplitHostPort(strings.TrimSpace(entry))
	if err == nil && name != "" && !strings.ContainsAny(name, "/, ") {
		if number, err := strconv.ParseUint(port, 10, 16); err == nil && number > 0 {
			return &listedHost{name: name, port: port}, nil
		}
	}
	return nil, fmt.Errorf("kvatlas: found the address %q; expected HOST:PORT, such as kvatlas-scorer.default.svc:50051", entry)
}

// Target returns the target for [grpc.NewClient] that names these servers, each as HOST:PORT or
// dns:///HOST:PORT. A name stands for all its addresses, and is looked up every two seconds. The
// connection needs [DialOptions].
func Target(servers ...string) (string, error) {
	if len(servers) == 0 {
		return "", errors.New("kvatlas: found no address; expected at least one HOST:PORT")
	}

	var entries []string
	for _, server := range servers {
		host, err := parseHost(strings.TrimPrefix(strings.TrimSpace(server), "dns:///"))
		if err != nil {
			return "", err
		}
		entries = append(entries, net.JoinHostPort(host.name, host.port))
	}
	return "hosts:" + strings.Join(entries, ","), nil
}
