package kvatlas

import (
	"context"
	"flag"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
)

// Half of the calls are refused once, which by default is more than the initial budget for retries.
var calls = flag.Int("calls", 1200, "the number of calls while one scorer refuses")

// The tests share one deployment, which takes longer to start than most of them run.
func TestRealScorers(t *testing.T) {
	d := deploy(t)

	t.Run("NoConcurrentCallIsLostWhileOneScorerRefuses", d.testRefusingScorer)
	t.Run("StreamIsAnswered", d.testStream)
	t.Run("RecordedRouteCountsInScore", d.testRecord)
	t.Run("ReportedRouteBecomesAnEstimateThatACutImageFinds", d.testReport)
	t.Run("PickGivesTicketThatReportEnds", d.testPick)
	t.Run("TokenFileIsFollowedAndMayVanish", d.testTokenFile)
	t.Run("CAFileIsFollowed", d.testCAFile)
	t.Run("CertificateNeedsServerNameOrElseAddress", d.testServerName)
}

func (d deployment) testRefusingScorer(t *testing.T) {
	const callers = 8
	conn := dial(t, d.config, d.scorer, d.refusingScorer)

	var lost atomic.Int32
	var group sync.WaitGroup
	for range callers {
		group.Go(func() {
			for range *calls / callers {
				if err := d.checkScore(conn); err != nil && lost.Add(1) == 1 {
					t.Log(err)
				}
			}
		})
	}
	group.Wait()

	if lost.Load() > 0 {
		t.Errorf("lost %d of %d calls", lost.Load(), *calls)
	}
}

func (d deployment) testStream(t *testing.T) {
	stream, err := NewScorerClient(dial(t, d.config, d.scorer)).ScoreStream(context.Background())
	check(t, err)
	request := textRequest(testPrompt)
	request.RequestId = "first"

	check(t, stream.Send(request))
	response, err := stream.Recv()

	check(t, err)
	if response.RequestId != "first" || len(response.Endpoints) != 1 {
		t.Errorf("got %v", response)
	}
}

func (d deployment) testRecord(t *testing.T) {
	conn := dial(t, d.config, d.scorer)
	request := textRequest("No engine has seen this. " + testPrompt)
	request.IncludeRouteKeys = true
	before, err := NewScorerClient(conn).Score(context.Background(), request)
	check(t, err)

	_, err = NewRoutesClient(conn).Record(context.Background(), &RecordRouteRequest{
		Address: d.engine, Kind: RouteKind_ROUTE_KIND_SPECULATIVE, Keys: before.RouteKeys[0].Keys, LifetimeMs: 60_000,
	})
	check(t, err)

	eventually(t, func() error {
		after, err := NewScorerClient(conn).Score(context.Background(), request)
		if rows := after.GetEndpoints(); len(rows) == 0 || rows[0].SpeculativeTokens == 0 {
			return fmt.Errorf("got %v and %v, want speculative tokens", rows, err)
		}
		return nil
	})
}

func (d deployment) testReport(t *testing.T) {
	conn := dial(t, d.config, d.scorer)
	image := `{"type": "image_url", "image_url": {"url": "data:image/png;base64,` + strings.Repeat("iVBORw0K", 600_000) + `"}}`
	body := []byte(`{"model": "q", "messages": [{"role": "user", "content": [` + image + `]}]}`)
	request := &ScoreRequest{Input: &ScoreRequest_Chat{Chat: body}, Candidates: []string{d.engine}, Estimates: true}
	before, err := NewScorerClient(conn).Score(context.Background(), request)
	check(t, err)

	reporter := NewReporter(NewRoutesClient(conn), ReporterConfig{OnError: func(err error) { t.Error(err) }})
	defer reporter.Close()
	reporter.Report(&RouteReport{Ticket: before.Ticket, Event: RouteReport_EVENT_SENT, Endpoint: d.engine})

	request.Input = &ScoreRequest_Chat{Chat: WithoutLargeMedia(body)}
	eventually(t, func() error {
		after, err := NewScorerClient(conn).Score(context.Background(), request)
		if rows := after.GetEndpoints(); len(rows) == 0 || rows[0].EstimatedTokens < 1024 {
			return fmt.Errorf("got %v and %v, want an estimate that includes the image", rows, err)
		}
		return nil
	})
}

func (d deployment) testPick(t *testing.T) {
	picker := NewPickerClient(dial(t, d.config, d.scorer))
	request := &PickRequest{Model: testModel, Input: &PickRequest_Text{Text: testPrompt}}

	var pick *PickResponse
	eventually(t, func() (err error) {
		pick, err = picker.Pick(context.Background(), request)
		return err
	})
	done := &PickReport{Ticket: pick.Ticket, Event: PickReport_EVENT_DONE}
	report, err := picker.Report(context.Background(), &PickReportRequest{Reports: []*PickReport{done}})

	check(t, err)
	if pick.Endpoints[0].Address != d.engine || len(report.UnknownTickets) > 0 {
		t.Errorf("got %v and %v", pick, report)
	}
}

func (d deployment) testTokenFile(t *testing.T) {
	config := d.config
	config.TokenFile = newFile(t, "expired")
	conn := dial(t, config, d.scorer)
	checkError(t, d.checkScore(conn), "Unauthenticated")

	for _, content := range []string{testToken + "\n", ""} {
		check(t, os.WriteFile(config.TokenFile, []byte(content), 0o600))
		check(t, d.checkScore(conn))
	}

	check(t, os.Remove(config.TokenFile))
	check(t, d.checkScore(conn))
}

func (d deployment) testCAFile(t *testing.T) {
	config := d.config
	config.CAFile, _ = newCertificate(t)
	conn := dial(t, config, d.scorer)
	checkError(t, d.checkScore(conn), "unknown authority")

	check(t, os.Remove(config.CAFile))
	check(t, os.Symlink(d.config.CAFile, config.CAFile))

	eventually(t, func() error { return d.checkScore(conn) })
}

func (d deployment) testServerName(t *testing.T) {
	config := d.config
	config.ServerName = "other.test"
	checkError(t, d.checkScore(dial(t, config, d.scorer)), "not other.test")

	config.ServerName = ""
	conn := dial(t, config, d.scorer, d.refusingScorer)
	eventually(t, func() error { return d.checkScore(conn) })
}
