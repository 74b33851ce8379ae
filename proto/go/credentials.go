package kvatlas

import (
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// Editors on Windows may put this at the start of a file.
const byteOrderMark = "\ufeff"

func newTransportCredentials(config Config) (credentials.TransportCredentials, error) {
	switch {
	case config.Insecure:
		return insecure.NewCredentials(), nil
	case config.CAFile == "":
		return credentials.NewTLS(nil), nil
	}

	roots, err := newReloadingFile(config.CAFile, parseCertificates)
	if err != nil {
		return nil, err
	}
	return reloadingTLS{TransportCredentials: credentials.NewTLS(nil), roots: roots}, nil
}

// reloadingTLS trusts the current content of a file, so that a new CA needs no restart.
type reloadingTLS struct {
	credentials.TransportCredentials
	roots *reloadingFile[*x509.CertPool]
}

func (r reloadingTLS) ClientHandshake(
	ctx context.Context, authority string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return credentials.NewClientTLSFromCert(r.roots.current(), "").ClientHandshake(ctx, authority, conn)
}

func (r reloadingTLS) Clone() credentials.TransportCredentials {
	return reloadingTLS{TransportCredentials: r.TransportCredentials.Clone(), roots: r.roots}
}

func parseCertificates(content []byte) (*x509.CertPool, error) {
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(bytes.TrimPrefix(content, []byte(byteOrderMark))) {
		return nil, errors.New("found no certificate; expected PEM with BEGIN CERTIFICATE")
	}
	return roots, nil
}

type tokenCredentials struct {
	token    *reloadingFile[string]
	needsTLS bool
}

func (t tokenCredentials) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + t.token.current()}, nil
}

func (t tokenCredentials) RequireTransportSecurity() bool { return t.needsTLS }

func parseToken(content []byte) (string, error) {
	token := strings.TrimSpace(strings.TrimPrefix(string(content), byteOrderMark))
	if token == "" || strings.ContainsFunc(token, func(r rune) bool { return r <= ' ' || r > '~' }) {
		return "", errors.New("found no token; expected one line of ASCII without spaces, and without \"Bearer\"")
	}
	return token, nil
}

// reloadingFile is read at each use, and keeps its last valid content.
type reloadingFile[T any] struct {
	path      string
	parse     func([]byte) (T, error)
	lastValid atomic.Pointer[T]
}

func newReloadingFile[T any](path string, parse func([]byte) (T, error)) (*reloadingFile[T], error) {
	file := &reloadingFile[T]{path: path, parse: parse}
	if err := file.reload(); err != nil {
		return nil, err
	}
	return file, nil
}

func (f *reloadingFile[T]) current() T {
	// The file may be missing or empty while it is replaced.
	_ = f.reload()
	return *f.lastValid.Load()
}

func (f *reloadingFile[T]) reload() error {
	content, err := os.ReadFile(f.path)
	if err != nil {
		return err
	}

	value, err := f.parse(content)
	if err != nil {
		return fmt.Errorf("%s: %w", f.path, err)
	}
	f.lastValid.Store(&value)
	return nil
}
