package kvatlas

import (
	"fmt"
	"net/netip"
	"strings"

	"google.golang.org/grpc/resolver"
)

// addressListResolver resolves the scheme "ipv4", which gRPC specifies and grpc-go lacks.
type addressListResolver struct{}

func (addressListResolver) Scheme() string { return "ipv4" }

func (r addressListResolver) Build(
	target resolver.Target, conn resolver.ClientConn, _ resolver.BuildOptions,
) (resolver.Resolver, error) {
	var state resolver.State
	for address := range strings.SplitSeq(target.Endpoint(), ",") {
		address = strings.TrimSpace(address)
		if _, err := netip.ParseAddrPort(address); err != nil {
			return nil, fmt.Errorf("kvatlas: the target lists %q; expected ipv4:IP:PORT,IP:PORT or dns:///NAME:PORT", address)
		}
		// Without a server name, the whole list would be sent as the authority.
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address, ServerName: address})
	}
	return r, conn.UpdateState(state)
}

func (addressListResolver) ResolveNow(resolver.ResolveNowOptions) {}

func (addressListResolver) Close() {}
