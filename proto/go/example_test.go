package kvatlas_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"example.com/kvatlas"
	"google.golang.org/grpc"
)

// This program calls the index that `kvatlas demo --replicated --serve` starts.
func Example() {
	options, err := kvatlas.DialOptions(kvatlas.Config{Insecure: true, Timeout: time.Second})
	if err != nil {
		log.Fatal(err)
	}
	conn, err := grpc.NewClient("ipv4:127.0.0.1:50051", options...)
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()

	prompt := "You are a helpful assistant. Answer briefly. Why does a prefix cache lower the time to first token?"
	request := &kvatlas.ScoreRequest{Model: "demo", Input: &kvatlas.ScoreRequest_Text{Text: prompt}}
	response, err := kvatlas.NewScorerClient(conn).Score(context.Background(), request)
	if err != nil {
		log.Print("choosing by load alone: ", err)
	}

	for _, match := range kvatlas.WeightedMatches(response, nil) {
		fmt.Println(match)
	}
}

func ExampleMatches() {
	response := &kvatlas.ScoreResponse{Endpoints: []*kvatlas.EndpointScore{
		{Address: "10.0.0.1:8000", ReusableTokens: 2048, Trust: kvatlas.Trust_TRUST_EXACT},
		{Address: "10.0.0.2:8000", ReusableTokens: 1024, Trust: kvatlas.Trust_TRUST_SUSPECT},
		{Address: "10.0.0.3:8000", ReusableTokens: 768, Trust: kvatlas.Trust_TRUST_EXACT},
	}}
	isReady := func(row *kvatlas.EndpointScore) bool { return row.Address != "10.0.0.1:8000" }

	for _, match := range kvatlas.Matches(response, isReady) {
		fmt.Println(match)
	}
	// Output:
	// 10.0.0.3:8000 rank 0: 768 tokens
	// 10.0.0.2:8000 rank 0: 512 tokens
}
