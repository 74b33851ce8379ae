package producer

import (
	"encoding/json"
	"fmt"
	"time"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/plugin"

	"example.com/kvatlas"
)

// parameters are the plugin's entry in an EndpointPickerConfig.
type parameters struct {
	Scorers    []string `json:"scorers"`
	ServerName string   `json:"serverName"`
	CAFile     string   `json:"caFile"`
	TokenFile  string   `json:"tokenFile"`
	Insecure   bool     `json:"insecure"`
	Timeout    string   `json:"timeout"`
}

const expectedParameters = "scorers: [HOST:PORT], and optionally caFile, tokenFile, serverName, insecure: true and timeout: 500ms"

type settings struct {
	target     string
	timeout    time.Duration
	connection kvatlas.Config
}

// The decoder is nil if the entry has no parameters.
func readSettings(decoder *json.Decoder) (settings, error) {
	given := parameters{Timeout: "500ms"}
	if decoder != nil {
		if err := decoder.Decode(&given); err != nil {
			return settings{}, fmt.Errorf("%w; expected %s", err, expectedParameters)
		}
	}

	target, err := kvatlas.Target(given.Scorers...)
	if err != nil {
		return settings{}, fmt.Errorf("scorers: %w", err)
	}
	timeout, err := time.ParseDuration(given.Timeout)
	if err != nil || timeout <= 0 {
		return settings{}, fmt.Errorf("timeout is %q; expected a duration above zero, such as 500ms", given.Timeout)
	}

	connection := kvatlas.Config{
		ServerName: given.ServerName,
		CAFile:     given.CAFile,
		TokenFile:  given.TokenFile,
		Insecure:   given.Insecure,
	}
	return settings{target: target, timeout: timeout, connection: connection}, nil
}

// checkOtherPlugins refuses a configuration in which llm-d would silently route without the index.
func (p *producer) checkOtherPlugins() error {
	isRead := false
	for name, other := range p.handle.GetAllPluginsWithNames() {
		if name == p.name.Name {
			continue
		}
		if rival, ok := other.(plugin.ProducerPlugin); ok && p.hasMatchKey(rival.Produces()) {
			return fmt.Errorf("the plugin %q would overwrite the matches of KVAtlas; remove it", name)
		}
		// The producer of the load reads matches optionally, which alone routes no request by them.
		if consumer, ok := other.(plugin.ConsumerPlugin); ok && p.hasMatchKey(consumer.Consumes().Required) {
			isRead = true
		}
	}

	if !isRead {
		return fmt.Errorf("no plugin routes by the matches of KVAtlas; add prefix-cache-affinity-filter or "+
			"prefix-cache-scorer, and remove its prefixMatchInfoProducerName or set that to %q", p.name.Name)
	}
	return nil
}

func (p *producer) hasMatchKey(keys map[plugin.DataKey]any) bool {
	for _, key := range p.matchKeys {
		if _, ok := keys[key]; ok {
			return true
		}
	}
	return false
}
