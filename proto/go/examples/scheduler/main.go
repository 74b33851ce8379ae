// This scheduler is a reverse proxy for chat completions. It chooses engines by the rule in rule.go.
//
//	go run ./examples/scheduler -scorers localhost:50051 -insecure http://10.0.0.1:8000 http://10.0.0.2:8000
//
// Name each data-parallel rank of an engine by itself, as in http://10.0.0.1:8000#1.
package main

import (
	"bytes"
	"context"
	"flag"
	"io"
	"log"
	"net/http"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync"
	"time"

	"example.com/kvatlas"
	"google.golang.org/grpc"
)

const maxBodyBytes = 64 << 20

type scheduler struct {
	scorer   kvatlas.ScorerClient
	reporter *kvatlas.Reporter
	rule     *rule
	// Base URLs. A result repeats such a candidate, however the index names that engine.
	engines []string
	proxies map[string]http.Handler

	mutex       sync.Mutex
	lastEngines lastEngines
}

func main() {
	var config kvatlas.Config
	listen := flag.String("listen", "127.0.0.1:8080", "the address for clients")
	scorers := flag.String("scorers", "localhost:50051", "the gRPC target of the scorers")
	flag.StringVar(&config.ServerName, "server-name", "", "a name in the scorers' certificate")
	flag.StringVar(&config.CAFile, "ca", "", "the file of their certificate authority")
	flag.StringVar(&config.TokenFile, "token-file", "", "the file of the bearer token")
	flag.BoolVar(&config.Insecure, "insecure", false, "call the scorers without TLS")
	flag.DurationVar(&config.Timeout, "timeout", 500*time.Millisecond, "the longest wait for a score")
	flag.Parse()
	if flag.NArg() == 0 {
		log.Fatal("found no engine; expected their URLs after the flags")
	}

	options, err := kvatlas.DialOptions(config)
	if err != nil {
		log.Fatal(err)
	}
	conn, err := grpc.NewClient(*scorers, options...)
	if err != nil {
		log.Fatal(err)
	}

	s := newScheduler(conn)
	for _, engine := range flag.Args() {
		if err := s.add(engine); err != nil {
			log.Fatal(err)
		}
	}
	http.Handle("POST /v1/chat/completions", s)
	log.Fatal(http.ListenAndServe(*listen, nil))
}

func newScheduler(conn grpc.ClientConnInterface) *scheduler {
	logged := kvatlas.ReporterConfig{OnError: func(err error) { log.Print("reporting routes: ", err) }}
	return &scheduler{
		scorer:   kvatlas.NewScorerClient(conn),
		reporter: kvatlas.NewReporter(kvatlas.NewRoutesClient(conn), logged),
		rule:     newRule(),
		proxies:  map[string]http.Handler{},
	}
}

func (s *scheduler) add(engine string) error {
	if !strings.Contains(engine, "://") {
		engine = "http://" + engine
	}
	address, err := url.Parse(engine)
	if err != nil {
		return err
	}

	s.engines = append(s.engines, engine)
	s.proxies[engine] = &httputil.ReverseProxy{Rewrite: func(request *httputil.ProxyRequest) {
		request.SetURL(&url.URL{Scheme: address.Scheme, Host: address.Host})
		if rank := address.Fragment; rank != "" {
			request.Out.Header.Set("x-data-parallel-rank", rank)
		}
	}}
	return nil
}

func (s *scheduler) ServeHTTP(response http.ResponseWriter, request *http.Request) {
	body, err := io.ReadAll(http.MaxBytesReader(response, request.Body, maxBodyBytes))
	if err != nil {
		http.Error(response, err.Error(), http.StatusBadRequest)
		return
	}
	request.Body = io.NopCloser(bytes.NewReader(body))

	choice, ticket := s.pick(request.Context(), kvatlas.WithoutLargeMedia(body))
	s.reporter.Report(&kvatlas.RouteReport{Ticket: ticket, Endpoint: choice.engine, Event: kvatlas.RouteReport_EVENT_SENT})

	// The proxy panics if a response breaks off.
	outcome := &outcome{ResponseWriter: response}
	defer func() {
		s.rule.finish(choice)
		s.reporter.Report(outcome.report(ticket, choice.engine))
	}()
	s.proxies[choice.engine].ServeHTTP(outcome, request)
	outcome.isComplete = outcome.status < http.StatusBadRequest || request.Context().Err() == nil
}

func (s *scheduler) pick(ctx context.Context, body []byte) (chosen choice, ticket string) {
	query := &kvatlas.ScoreRequest{
		Input:            &kvatlas.ScoreRequest_Chat{Chat: body},
		Candidates:       s.engines,
		Estimates:        true,
		IncludeRouteKeys: true,
	}
	response, err := s.scorer.Score(ctx, query)
	if err != nil {
		log.Print("choosing by load and each chat's last engine: ", err)
	}

	results := s.resultsOf(response)
	promptTokens := max(response.GetPromptTokens(), response.GetEstimatedPromptTokens())
	next := turn{conversation: kvatlas.Conversation(query), bodyBytes: len(body)}
	// There are no keys before the model's first KV event.
	var keys *kvatlas.RouteKeys
	if lists := response.GetRouteKeys(); len(lists) > 0 {
		keys = lists[0]
	}

	s.mutex.Lock()
	defer s.mutex.Unlock()

	// An estimate lacks the routes that are still on their way, such as those of a burst.
	if response.GetState() != kvatlas.ReplicaState_REPLICA_STATE_LIVE || response.EstimatedPromptTokens > 0 {
		s.lastEngines.addMatch(results, next, promptTokens)
	}
	chosen = s.rule.choose(results, promptTokens, keys)
	next.engine = chosen.engine
	s.lastEngines.remember(next)
	return chosen, response.GetTicket()
}

// resultsOf returns every engine's best result, or nil.
func (s *scheduler) resultsOf(response *kvatlas.ScoreResponse) map[string]*kvatlas.EndpointScore {
	results := map[string]*kvatlas.EndpointScore{}
	for _, engine := range s.engines {
		results[engine] = nil
	}
	for _, result := range response.GetEndpoints() {
		if best, isEngine := results[result.Candidate]; isEngine && result.GetWeightedTokens() >= best.GetWeightedTokens() {
			results[result.Candidate] = result
		}
	}
	return results
}
