// This program is llm-d's endpoint picker with KVAtlas's plugin. It has llm-d's flags and configuration.
package main

import (
	"log"

	"github.com/llm-d/llm-d-router/cmd/epp/runner"
	"sigs.k8s.io/controller-runtime/pkg/manager/signals"

	"example.com/kvatlas/llm-d/producer"
)

func main() {
	producer.Register()
	if err := runner.NewRunner().Run(signals.SetupSignalHandler()); err != nil {
		log.Fatal(err)
	}
}
