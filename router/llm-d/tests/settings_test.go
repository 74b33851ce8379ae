package tests

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"
)

func TestWrongSettingEndsTheStartWithItsCause(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 1)
	good := f.parameters()
	replaced := func(old, new string) string { return plugin(strings.Replace(good, old, new, 1)) + affinityFilter }
	otherAuthority, _ := newCertificate(t)
	plainServer := httptest.NewServer(http.NotFoundHandler())
	defer plainServer.Close()
	withScorers := func(list string) string { return plugin("scorers: "+list) + affinityFilter }

	for name, test := range map[string]struct{ plugins, want string }{
		"NoParameters":      {"\n- type: kvatlas-prefix-cache-producer" + affinityFilter, "scorers: kvatlas: found no address"},
		"MisspelledKey":     {replaced("tokenFile", "token"), `unknown field "token"; expected scorers: [HOST:PORT]`},
		"URL":               {withScorers(`["http://localhost:50051"]`), `"http://localhost:50051"; expected HOST:PORT`},
		"TimeoutWithNoUnit": {plugin(good+`, timeout: "500"`) + affinityFilter, `timeout is "500"; expected a duration`},
		"WrongEstimates":    {plugin(good+", estimates: {blocks: 1}") + affinityFilter, `unknown field "blocks"; expected the parameters of llm-d's`},
		"MissingFile":       {replaced(f.access.TokenFile, "/missing/token"), "open /missing/token"},
		"WrongToken":        {replaced(f.access.TokenFile, newFile(t, "token", "wrong")), "a scorer refuses the picker"},
		"OtherAuthority":    {replaced(f.access.CAFile, otherAuthority), "set caFile to"},
		"WrongServerName":   {replaced("scorer.test", "other.test"), "set serverName to"},
		"ServerWithoutTLS":  {withScorers(`["` + plainServer.Listener.Addr().String() + `"]`), "set insecure: true"},
		"SecondProducer": {
			f.plugin() + "\n- type: approx-prefix-cache-producer" + affinityFilter,
			`"approx-prefix-cache-producer" produces prefix cache matches`,
		},
		"SecondProducerUnderAnotherName": {
			f.plugin() + "\n- {type: approx-prefix-cache-producer, name: old}" + disaggregation,
			`"old" produces prefix cache matches`,
		},
		"LeftoverProducerName": {
			f.plugin() + strings.Replace(affinityFilter, "type: inflight-load-producer",
				"{type: inflight-load-producer, parameters: {prefixMatchInfoProducerName: old}}", 1),
			`"inflight-load-producer" reads other matches`,
		},
		"NoConsumer": {
			f.plugin() + "\n- type: queue-scorer\nschedulingProfiles: [{name: default, plugins: [{pluginRef: queue-scorer}]}]",
			"no plugin reads the matches of KVAtlas",
		},
	} {
		t.Run(name, func(t *testing.T) {
			p := launchPicker(t, f.engines, test.plugins)

			select {
			case <-p.ended:
			case <-time.After(patience):
				t.Fatal("the picker still runs")
			}

			if p.command.ProcessState.ExitCode() != 1 {
				t.Errorf("got %v, want the exit code 1", p.command.ProcessState)
			}
			checkContains(t, p.log(), test.want)
		})
	}
}

func checkContains(t *testing.T, log, want string) {
	t.Helper()
	if !strings.Contains(log, want) {
		t.Errorf("the log lacks %q", want)
	}
}
