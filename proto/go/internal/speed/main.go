// Speed has the Go parts of the benchmark `python3 -m loadtest.benchmarks.interfaces`.
//
//	speed engines MODEL ADDRESS...   idle engines, which answer every request at once
//	speed empty HTTP GRPC            a server that reads requests and does no work
//	speed call TARGET                the Go client, which times the calls that it reads from standard input
package main

import (
	"errors"
	"log"
	"os"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}

func run(arguments []string) error {
	switch {
	case len(arguments) >= 3 && arguments[0] == "engines":
		return serveEngines(arguments[1], arguments[2:])
	case len(arguments) == 3 && arguments[0] == "empty":
		return serveEmpty(arguments[1], arguments[2])
	case len(arguments) == 2 && arguments[0] == "call":
		return timeCalls(arguments[1], os.Stdin, os.Stdout)
	}
	return errors.New("expected `engines MODEL ADDRESS...`, `empty HTTP GRPC` or `call TARGET`")
}
