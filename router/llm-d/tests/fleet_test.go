package tests

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"example.com/kvatlas"
)

const (
	model       = "base"
	adapter     = "tuned"
	token       = "0123456789abcdef0123456789abcdef01234567"
	engineCount = 3
	blockSize   = 16
)

// fleet is three simulated engines, and scorers that require TLS and a token.
type fleet struct {
	simulator *process
	engines   []string
	scorers   []*scorer
	access    kvatlas.Config
}

// scorer is a `kvatlas standalone`, with an index of its own.
type scorer struct {
	*process
	address   string
	http      string
	arguments []string
	client    kvatlas.ScorerClient
}

// The flags go to the simulator. Unless they give a speed, its engines take no time.
func startFleet(t *testing.T, scorerCount int, flags ...string) *fleet {
	const ranksMax = 2
	f := launchFleet(t, scorerCount, append(flags,
		"--events", "bind="+loopback(freePorts(t, engineCount*ranksMax)),
		"--replay", loopback(freePorts(t, engineCount*ranksMax)))...)

	// Afterwards the scorers have subscribed to every engine, and know its block size.
	for engine := range engineCount {
		f.cache(t, engine, newChat())
	}
	return f
}

func startFleetWithoutEvents(t *testing.T) *fleet {
	f := launchFleet(t, 1)
	eventually(t, func() error {
		_, err := f.scorers[0].client.Score(t.Context(), newChat().query())
		return err
	})
	return f
}

func launchFleet(t *testing.T, scorerCount int, flags ...string) *fleet {
	if !slices.Contains(flags, "--speed") {
		flags = append(flags, "--speed", "0")
	}
	first := freePorts(t, engineCount)
	modelFolder := newModel(t)
	f := &fleet{}
	f.simulator = start(t, "KVATLAS_ENGINE_SIM", append(flags,
		"--engines", fmt.Sprint(engineCount), "--listen", loopback(first), "--like=v0.32",
		"--model", model, "--lora", adapter+"=/adapters/tuned", "--tokenizer", modelFolder+"/tokenizer.json",
		"--block-size", fmt.Sprint(blockSize))...)

	certificate, key := newCertificate(t)
	f.access = kvatlas.Config{ServerName: "scorer.test", CAFile: certificate, TokenFile: newFile(t, "token", token+"\n")}
	arguments := []string{
		"standalone", "--bind=tcp://127.0.0.1:0", "--ext-proc=127.0.0.1:0",
		"--health=127.0.0.1:0", "--model", model + "=" + modelFolder,
		"--set=access.certificate=" + certificate, "--set=access.key=" + key,
		"--set=access.clients=" + newFile(t, "clients", "ask token llm-d "+token),
	}
	for i := range engineCount {
		f.engines = append(f.engines, loopback(first+i))
		arguments = append(arguments, "--endpoint", f.engines[i])
	}

	eventually(t, func() error {
		_, err := newChat().send(t.Context(), f.engines[engineCount-1])
		return err
	})
	for range scorerCount {
		s := &scorer{address: loopback(freePorts(t, 1)), http: loopback(freePorts(t, 1))}
		s.arguments = append(arguments[:len(arguments):len(arguments)], "--grpc", s.address, "--http", s.http)
		s.client = kvatlas.NewScorerClient(f.connect(t, s.address))
		s.start(t)
		f.scorers = append(f.scorers, s)
	}
	return f
}

func (s *scorer) start(t *testing.T) {
	s.process = start(t, "KVATLAS_BINARY", s.arguments...)
}

func (f *fleet) connect(t *testing.T, address string) *grpc.ClientConn {
	options, err := kvatlas.DialOptions(f.access)
	check(t, err)
	conn, err := grpc.NewClient("hosts:"+address, options...)
	check(t, err)
	t.Cleanup(func() { conn.Close() })
	return conn
}

// cache sends the request past the picker, which can therefore learn of it only from the index.
// It returns when all scorers list the prompt.
func (f *fleet) cache(t *testing.T, engine int, r request) {
	t.Helper()
	answer, err := r.send(t.Context(), f.engines[engine])
	check(t, err)

	for _, s := range f.scorers {
		eventually(t, func() error { return s.lists(t.Context(), f.engines[engine], r, answer.promptTokens-blockSize) })
	}
}

func (s *scorer) lists(ctx context.Context, engine string, r request, tokens int) error {
	query := r.query()
	query.Candidates = []string{engine}
	if rank := r.headers[rankHeader]; rank != "" {
		query.Candidates[0] += "#" + rank
	}

	response, err := s.client.Score(ctx, query)
	if err != nil {
		return err
	}
	if results := response.Endpoints; len(results) == 0 || int(results[0].GetWeightedTokens()) < tokens {
		return fmt.Errorf("got %v, want a match of %d tokens", results, tokens)
	}
	return nil
}

// parameters are the plugin's, in YAML's flow style without the braces.
func (f *fleet) parameters() string {
	var addresses []string
	for _, s := range f.scorers {
		// A name, as in a cluster.
		addresses = append(addresses, fmt.Sprintf("%q", strings.Replace(s.address, "127.0.0.1", "localhost", 1)))
	}
	return fmt.Sprintf("scorers: [%s], serverName: %s, caFile: %q, tokenFile: %q",
		strings.Join(addresses, ", "), f.access.ServerName, f.access.CAFile, f.access.TokenFile)
}

// newModel returns a folder with the shared test model, and a chat template that shows the tools.
func newModel(t *testing.T) string {
	template := newFile(t, "chat_template.jinja", `{% for tool in tools or [] %}{{ tool | tojson }}{% endfor %}`+
		`{% for message in messages %}<|im_start|>{{ message.role }} {{ message.content }}<|im_end|>{% endfor %}`)

	folder := filepath.Dir(template)
	check(t, os.CopyFS(folder, os.DirFS("../../../testdata/vllm/model")))
	return folder
}

func newCertificate(t *testing.T) (certificateFile, keyFile string) {
	certificateFile, keyFile = newFile(t, "tls.crt", ""), newFile(t, "tls.key", "")
	command := exec.Command("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-out", certificateFile,
		"-keyout", keyFile, "-subj", "/CN=scorer.test", "-addext", "subjectAltName=DNS:scorer.test,IP:127.0.0.1",
		"-addext", "basicConstraints=CA:FALSE")
	if output, err := command.CombinedOutput(); err != nil {
		t.Fatalf("openssl: %v\n%s", err, output)
	}
	return certificateFile, keyFile
}
