// Package tests runs the whole picker behind Envoy, with real scorers and simulated engines.
// Unit tests would miss llm-d's silent changes, such as an attribute that it drops.
package tests

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
)

const patience = time.Minute

// process is a program that the test's end kills.
type process struct {
	command *exec.Cmd
	logFile string
	ended   chan struct{}
}

// start runs the program that the variable names.
func start(t *testing.T, variable string, arguments ...string) *process {
	program := os.Getenv(variable)
	if program == "" {
		t.Fatalf("%s is not set; run router/llm-d/test.sh", variable)
	}

	folder := t.TempDir()
	p := &process{command: exec.Command(program, arguments...), logFile: filepath.Join(folder, "log"), ended: make(chan struct{})}
	output, err := os.Create(p.logFile)
	check(t, err)
	defer output.Close()
	p.command.Stdout, p.command.Stderr = output, output
	p.command.Env = append(os.Environ(), "HF_HUB_OFFLINE=1", "TMPDIR="+folder)

	check(t, p.command.Start())
	go func() {
		_ = p.command.Wait()
		close(p.ended)
	}()
	t.Cleanup(func() {
		p.kill()
		log := p.log()
		if _, race, found := strings.Cut(log, "WARNING: DATA RACE"); found {
			t.Errorf("the picker has a data race:%.8000s", race)
		}
		if t.Failed() {
			t.Logf("%s\n%s", p.command, log[max(0, len(log)-4000):])
		}
	})
	return p
}

func (p *process) log() string {
	text, _ := os.ReadFile(p.logFile)
	return string(text)
}

func (p *process) kill() {
	_ = p.command.Process.Kill()
	<-p.ended
}

func (p *process) freeze() { _ = p.command.Process.Signal(syscall.SIGSTOP) }

func (p *process) thaw() { _ = p.command.Process.Signal(syscall.SIGCONT) }

var portsTaken atomic.Int32

// freePorts returns the first of so many consecutive ports. They are below those that the kernel
// assigns, so no outgoing connection takes one while its process is down.
func freePorts(t *testing.T, count int) int {
	for range 100 {
		first := 10_000 + (os.Getpid()*797+int(portsTaken.Add(int32(count)))-count)%9_900
		isFree := true
		for port := first; port < first+count && isFree; port++ {
			listener, err := net.Listen("tcp", loopback(port))
			isFree = err == nil && listener.Close() == nil
		}
		if isFree {
			return first
		}
	}
	t.Fatal("found no free ports")
	return 0
}

func loopback(port int) string { return fmt.Sprint("127.0.0.1:", port) }

func newFile(t *testing.T, name, content string) string {
	path := filepath.Join(t.TempDir(), name)
	check(t, os.WriteFile(path, []byte(content), 0o600))
	return path
}

func eventually(t *testing.T, attempt func() error) {
	t.Helper()
	deadline := time.Now().Add(patience)
	for {
		err := attempt()
		if err == nil || time.Now().After(deadline) {
			check(t, err)
			return
		}
		time.Sleep(50 * time.Millisecond)
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
