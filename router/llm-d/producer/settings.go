package producer

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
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
	Trial      bool     `json:"trial"`
	// The parameters of llm-d's approx-prefix-cache-producer.
	Estimates json.RawMessage `json:"estimates"`
}

const expectedParameters = "scorers: [HOST:PORT], and optionally caFile, tokenFile, serverName, insecure: true, " +
	"timeout: 500ms, trial: true and estimates"

type settings struct {
	target     string
	timeout    time.Duration
	connection kvatlas.Config
	isTrial    bool
	estimates  json.RawMessage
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
	return settings{target: target, timeout: timeout, connection: connection, isTrial: given.Trial, estimates: given.Estimates}, nil
}

// checkOtherPlugins refuses a configuration in which a plugin would silently work without the index.
func (p *producer) checkOtherPlugins() error {
	isRead := false
	for name, other := range p.handle.GetAllPluginsWithNames() {
		if name == p.name.Name {
			continue
		}
		if rival, ok := other.(plugin.ProducerPlugin); ok && len(p.keysOfMatches(rival.Produces())) > 0 {
			return fmt.Errorf("the plugin %q produces prefix cache matches, as KVAtlas does; remove it. "+
				"KVAtlas's plugin contains approx-prefix-cache-producer, and takes its parameters as `estimates`", name)
		}

		consumer, ok := other.(plugin.ConsumerPlugin)
		if !ok {
			continue
		}
		for _, key := range p.keysOfMatches(consumer.Consumes().Required, consumer.Consumes().Optional) {
			if !slices.Contains(p.matchKeys[:], key) {
				return fmt.Errorf("the plugin %q reads other matches than those of KVAtlas; "+
					"remove every prefixMatchInfoProducerName, or set it to %q", name, p.name.Name)
			}
			isRead = true
		}
	}

	if !isRead {
		return errors.New("no plugin reads the matches of KVAtlas; add prefix-cache-affinity-filter or prefix-cache-scorer")
	}
	return nil
}

// keysOfMatches returns the keys of prefix cache matches, whichever producer they name.
func (p *producer) keysOfMatches(declarations ...map[plugin.DataKey]any) []plugin.DataKey {
	var keys []plugin.DataKey
	for _, declared := range declarations {
		for key := range declared {
			if key.WithNonEmptyProducerName(p.name.Name) == p.matchKeys[1] {
				keys = append(keys, key)
			}
		}
	}
	return keys
}
