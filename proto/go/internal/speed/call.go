package main

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"io"
	"syscall"
	"time"

	"example.com/kvatlas"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

type timedCall struct {
	Seconds    float64 `json:"seconds"`
	CPUSeconds float64 `json:"cpu_seconds"`
	// An encoded ScoreResponse.
	Response []byte `json:"response"`
	Error    string `json:"error"`
}

// timeCalls writes a line of JSON for each request.
func timeCalls(target string, requests io.Reader, results io.Writer) error {
	options, err := kvatlas.DialOptions(kvatlas.Config{Insecure: true})
	if err != nil {
		return err
	}
	conn, err := grpc.NewClient(target, options...)
	if err != nil {
		return err
	}
	defer conn.Close()
	client := kvatlas.NewScorerClient(conn)

	for {
		request, err := readRequest(requests)
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		if err := json.NewEncoder(results).Encode(timeCall(client, request)); err != nil {
			return err
		}
	}
}

// readRequest reads a little-endian length of 32 bits, and an encoded request of that length.
func readRequest(requests io.Reader) (*kvatlas.ScoreRequest, error) {
	var length uint32
	if err := binary.Read(requests, binary.LittleEndian, &length); err != nil {
		return nil, err
	}
	encoded := make([]byte, length)
	if _, err := io.ReadFull(requests, encoded); err != nil {
		return nil, err
	}

	request := &kvatlas.ScoreRequest{}
	return request, proto.Unmarshal(encoded, request)
}

func timeCall(client kvatlas.ScorerClient, request *kvatlas.ScoreRequest) timedCall {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	cpuBefore, began := cpuTime(), time.Now()
	response, err := client.Score(ctx, request)
	call := timedCall{Seconds: time.Since(began).Seconds(), CPUSeconds: (cpuTime() - cpuBefore).Seconds()}

	if err == nil {
		call.Response, err = proto.Marshal(response)
	}
	if err != nil {
		call.Error = err.Error()
	}
	return call
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	// This fails only for invalid arguments.
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage)
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
