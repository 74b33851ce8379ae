package kvatlas

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	testModel  = "q"
	testPrompt = "The sky is blue. The grass is green. The sun is yellow. Here we go. There and back again."
	testToken  = "0123456789abcdef0123456789abcdef01234567"
	patience   = time.Minute
)

// deployment is a simulated engine that has cached testPrompt, and two real scorers with TLS.
type deployment struct {
	config Config
	engine string
	// As the engine reports them.
	cachedTokens uint32
	// Also a picker.
	scorer string
	// Has no tokenizer, and so refuses every text.
	refusingScorer string
}

func deploy(t *testing.T) deployment {
	program, simulator := os.Getenv("KVATLAS_BINARY"), os.Getenv("KVATLAS_ENGINE_SIM")
	if program == "" || simulator == "" {
		t.Skip("needs KVATLAS_BINARY and KVATLAS_ENGINE_SIM; run tools.sh test in a checkout")
	}

	certificate, key := newCertificate(t)
	addresses := freeAddresses(t, 5)
	events, replay := addresses[3], addresses[4]
	d := deployment{engine: addresses[0], scorer: addresses[1], refusingScorer: addresses[2]}
	d.config = Config{ServerName: "scorer.test", CAFile: certificate, TokenFile: newFile(t, testToken), Timeout: patience}

	const tokenizer = "../../testdata/vllm/model"
	start(t, simulator, "--listen", d.engine, "--model", testModel, "--speed", "0", "--like", "v0.32",
		"--block-size", "16", "--tokenizer", tokenizer+"/tokenizer.json", "--events", "bind="+events, "--replay", replay)

	shared := []string{
		"standalone", "--http=127.0.0.1:0", "--bind=tcp://127.0.0.1:0",
		fmt.Sprintf("--connect=tcp://%s,endpoint=%s,model=%s,replay=tcp://%s", events, d.engine, testModel, replay),
		"--set=access.certificate=" + certificate, "--set=access.key=" + key,
		"--set=access.clients=" + newFile(t, "write token scheduler "+testToken),
	}
	start(t, program, append(shared, "--grpc", d.refusingScorer)...)
	start(t, program, append(shared, "--grpc", d.scorer, "--model", testModel+"="+tokenizer,
		"--endpoint", d.engine, "--ext-proc=127.0.0.1:0", "--health=127.0.0.1:0")...)

	d.cachePrompt(t)
	return d
}

// cachePrompt returns once both scorers know the engine.
func (d *deployment) cachePrompt(t *testing.T) {
	scorer, refusing := dial(t, d.config, d.scorer), dial(t, d.config, d.refusingScorer)
	eventually(t, func() (err error) {
		if d.cachedTokens, err = d.complete(testPrompt); d.cachedTokens == 0 {
			return errors.Join(errors.New("the prompt is not cached"), err)
		}
		// An ingestor that has subscribed late asks for a replay at the engine's next event.
		if _, err := d.complete(time.Now().String() + testPrompt); err != nil {
			return err
		}
		if err := d.checkScore(refusing); status.Code(err) != codes.FailedPrecondition {
			return fmt.Errorf("got %v, want a refusal", err)
		}
		return d.checkScore(scorer)
	})
}

func (d deployment) complete(prompt string) (cachedTokens uint32, err error) {
	body := fmt.Sprintf(`{"model": %q, "prompt": %q, "max_tokens": 1}`, testModel, prompt)
	response, err := http.Post("http://"+d.engine+"/v1/completions", "application/json", strings.NewReader(body))
	if err != nil {
		return 0, err
	}
	defer response.Body.Close()

	var answer struct {
		Usage struct {
			Details struct {
				CachedTokens uint32 `json:"cached_tokens"`
			} `json:"prompt_tokens_details"`
		}
	}
	err = json.NewDecoder(response.Body).Decode(&answer)
	return answer.Usage.Details.CachedTokens, err
}

// checkScore fails unless Score agrees with the engine.
func (d deployment) checkScore(conn *grpc.ClientConn) error {
	response, err := NewScorerClient(conn).Score(context.Background(), textRequest(testPrompt))
	if err != nil {
		return err
	}

	for _, matches := range [][]Match{Matches(response, nil), WeightedMatches(response, nil)} {
		if len(matches) != 1 || matches[0].Tokens != d.cachedTokens {
			return fmt.Errorf("got %v, want %d tokens", matches, d.cachedTokens)
		}
	}
	return nil
}

func textRequest(prompt string) *ScoreRequest {
	return &ScoreRequest{Model: testModel, Input: &ScoreRequest_Text{Text: prompt}}
}

func dial(t *testing.T, config Config, addresses ...string) *grpc.ClientConn {
	options, err := DialOptions(config)
	check(t, err)
	conn, err := grpc.NewClient("ipv4:"+strings.Join(addresses, ","), options...)
	check(t, err)
	t.Cleanup(func() { conn.Close() })
	return conn
}

func start(t *testing.T, program string, arguments ...string) {
	var output bytes.Buffer
	process := exec.Command(program, arguments...)
	process.Env = append(os.Environ(), "HF_HUB_OFFLINE=1", "TMPDIR="+t.TempDir())
	process.Stdout, process.Stderr = &output, &output
	check(t, process.Start())

	t.Cleanup(func() {
		_ = process.Process.Kill()
		_ = process.Wait()
		if t.Failed() {
			t.Logf("%s\n%s", process, &output)
		}
	})
}

// The ports are below those that the kernel assigns, so no other socket takes one before its process starts.
func freeAddresses(t *testing.T, count int) []string {
	var addresses []string
	for port := 20_000 + os.Getpid()%1000*10; port < 32_000; port++ {
		if listener, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port)); err == nil {
			addresses = append(addresses, listener.Addr().String())
			listener.Close()
		}
		if len(addresses) == count {
			return addresses
		}
	}
	t.Fatal("found no free ports")
	return nil
}

func newCertificate(t *testing.T) (certificateFile, keyFile string) {
	certificateFile, keyFile = newFile(t, ""), newFile(t, "")
	output, err := exec.Command("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256",
		"-nodes", "-subj", "/CN=kvatlas", "-addext", "subjectAltName=DNS:scorer.test,IP:127.0.0.1",
		"-out", certificateFile, "-keyout", keyFile).CombinedOutput()
	if err != nil {
		t.Fatalf("openssl: %v\n%s", err, output)
	}
	return certificateFile, keyFile
}

func newFile(t *testing.T, content string) string {
	path := filepath.Join(t.TempDir(), "file")
	check(t, os.WriteFile(path, []byte(content), 0o600))
	return path
}

func eventually(t *testing.T, attempt func() error) {
	t.Helper()
	err := attempt()
	for deadline := time.Now().Add(patience); err != nil && time.Now().Before(deadline); err = attempt() {
		time.Sleep(50 * time.Millisecond)
	}
	check(t, err)
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func checkError(t *testing.T, err error, want string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), want) {
		t.Fatalf("got %v, want an error with %q", err, want)
	}
}
