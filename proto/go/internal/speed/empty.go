package main

import (
	"io"
	"net"
	"net/http"
	"runtime/debug"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/proto"
)

const (
	// The least that the Python client accepts.
	emptyScores = `{"model":"","endpoints":[],"revision":0,"age_ms":0,"state":"live"}`
	// A scorer's limit on a request. A flow control window of this size never makes a caller wait.
	requestBytes = 8 << 20
)

func serveEmpty(httpAddress, grpcAddress string) error {
	// By default, a heap this small is collected after every few large requests.
	debug.SetGCPercent(1000)

	listener, err := net.Listen("tcp", grpcAddress)
	if err != nil {
		return err
	}
	server := grpc.NewServer(
		grpc.ForceServerCodec(emptyCodec{}),
		grpc.UnknownServiceHandler(answerEachMessage),
		grpc.MaxRecvMsgSize(requestBytes),
		grpc.InitialWindowSize(requestBytes),
		grpc.InitialConnWindowSize(requestBytes),
	)
	// The Go client calls only healthy servers.
	grpc_health_v1.RegisterHealthServer(server, health.NewServer())

	failures := make(chan error)
	go func() { failures <- server.Serve(listener) }()
	go func() { failures <- http.ListenAndServe(httpAddress, answerWith("application/json", emptyScores)) }()
	return <-failures
}

// answerEachMessage serves unary calls and streams alike.
func answerEachMessage(_ any, stream grpc.ServerStream) error {
	for {
		if err := stream.RecvMsg(nil); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		if err := stream.SendMsg(nil); err != nil {
			return err
		}
	}
}

// emptyCodec decodes nothing into nil. It encodes nil as no bytes, which are a valid message of every type.
type emptyCodec struct{}

func (emptyCodec) Name() string { return "proto" }

func (emptyCodec) Marshal(message any) ([]byte, error) {
	if message == nil {
		return nil, nil
	}
	return proto.Marshal(message.(proto.Message))
}

func (emptyCodec) Unmarshal(data []byte, message any) error {
	if message == nil {
		return nil
	}
	return proto.Unmarshal(data, message.(proto.Message))
}
