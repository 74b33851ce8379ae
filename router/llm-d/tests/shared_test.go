package tests

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
)

const sharedEstimates = `source="shared_estimates"`

// chatWithPictures has pictures that no other chat has, each of so many bytes.
func chatWithPictures(count, bytes int) request {
	parts := ""
	for range count {
		parts += fmt.Sprintf(`{"type": "image_url", "image_url": {"url": "data:image/png;base64,%s%016x"}}, `,
			strings.Repeat("A", bytes), rand.Uint64())
	}

	r := chat("PARTS")
	r.body = strings.Replace(r.body, `"PARTS"`, fmt.Sprintf(`[%s{"type": "text", "text": %q}]`, parts, newText(1500)), 1)
	return r
}

// nextTurn adds an answer and a short question to a chat.
func (r request) nextTurn() request {
	r.body = strings.TrimSuffix(r.body, "]}") +
		fmt.Sprintf(`, {"role": "assistant", "content": "Yes."}, {"role": "user", "content": %q}]}`, newText(20))
	return r
}

// checkChatsReturn begins chats at one picker, and continues them at the other, in an order that ties in turn do not give.
func (f *fleet) checkChatsReturn(t *testing.T, first, second *picker, gap string, newChat func() request) {
	t.Helper()
	var chats []request
	var engines []int
	for i := range engineCount {
		chats = append(chats, newChat())
		engines = append(engines, first.send(t, chats[i]).engine)
		f.awaitEstimate(t, engines[i], chats[i])
	}

	sources := fmt.Sprintf(`%s{gap=%q,plugin_name="kvatlas",%s}`, requests, gap, sharedEstimates)
	counted := second.metric(t, sources)
	for _, i := range []int{1, 0, 2} {
		if got := second.send(t, chats[i].nextTurn()); got.engine != engines[i] {
			t.Errorf("got %+v, want engine %d", got, engines[i])
		}
	}
	if counted = second.metric(t, sources) - counted; counted != engineCount {
		t.Errorf("got %d requests in %s, want %d", counted, sources, engineCount)
	}
}

func (f *fleet) awaitEstimate(t *testing.T, engine int, r request) {
	t.Helper()
	query := r.query()
	query.Estimates, query.Candidates = true, []string{f.engines[engine]}

	eventually(t, func() error {
		response, err := f.scorers[0].client.Score(t.Context(), query)
		if results := response.GetEndpoints(); len(results) == 0 || results[0].EstimatedTokens < response.EstimatedPromptTokens*9/10 {
			return fmt.Errorf("got %v and the error %v, want an estimate", results, err)
		}
		return nil
	})
}

func TestSharedEstimatesKeepChatsWithPicturesAcrossPickers(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 1)
	first, second := f.startPicker(t, f.plugin()+affinityFilter), f.startPicker(t, f.plugin()+affinityFilterAlone)

	t.Run("OnePicture", func(t *testing.T) {
		f.checkChatsReturn(t, first, second, "partial_prompt", func() request { return chatWithPictures(1, 10_000) })
	})
	t.Run("TenPicturesOf1MB", func(t *testing.T) {
		f.checkChatsReturn(t, first, second, "partial_prompt", func() request { return chatWithPictures(10, 1_400_000) })
	})
}

func TestSharedEstimatesKeepChatsAcrossPickersWithoutKVEvents(t *testing.T) {
	t.Parallel()
	f := startFleetWithoutEvents(t)
	second := f.startPicker(t, f.plugin()+affinityFilterAlone)

	for name, plugin := range map[string]string{"Routing": f.plugin(), "Trial": f.trialPlugin()} {
		t.Run("FromAPickerIn"+name, func(t *testing.T) {
			f.checkChatsReturn(t, f.startPicker(t, plugin+affinityFilter), second, "no_events", newChat)
		})
	}
}

func TestWhyShowsTheChoiceOfLlmdWithPredictedAndReportedTokens(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 1)

	t.Run("Hit", func(t *testing.T) {
		r := newChat().withHeader("x-request-id", "hit")
		f.cache(t, 1, r)

		p := f.startPicker(t, f.plugin()+affinityFilter)
		got := p.send(t, r)

		f.awaitExplanation(t, "hit", fmt.Sprintf(":%d,", p.grpcPort), "sent to "+f.engines[1],
			fmt.Sprintf("%[1]d predicted, %[1]d reported", got.cachedTokens))
	})

	t.Run("DisaggregatedPrefill", func(t *testing.T) {
		got := f.startPicker(t, f.plugin()+disaggregation).send(t, newChat().withHeader("x-request-id", "split"))

		f.awaitExplanation(t, "split", "sent to "+f.engines[got.engine], got.prefill, "status 200")
	})

	t.Run("RefusalInATrial", func(t *testing.T) {
		r := newChat().with(`"max_completion_tokens": -1`).withHeader("x-request-id", "refused")

		response, err := r.open(t.Context(), f.startPicker(t, f.trialPlugin()+affinityFilter).address)
		check(t, err)
		response.Body.Close()

		f.awaitExplanation(t, "refused", "status 400")
	})
}

func (f *fleet) awaitExplanation(t *testing.T, requestID string, texts ...string) {
	t.Helper()
	eventually(t, func() error {
		why := exec.Command(os.Getenv("KVATLAS_BINARY"), "why", requestID)
		why.Env = append(os.Environ(), "KVATLAS_HTTP=https://"+f.scorers[0].http,
			"KVATLAS_CA="+f.access.CAFile, "KVATLAS_TOKEN_FILE="+f.access.TokenFile)
		output, err := why.CombinedOutput()

		for _, text := range texts {
			if !strings.Contains(string(output), text) {
				return fmt.Errorf("got the error %v and this output, want %q:\n%s", err, text, output)
			}
		}
		return nil
	})
}

func TestAlertsAndPanelsAskForMetricsThatThePluginHas(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 1)
	page, err := get(f.startPicker(t, f.plugin()+affinityFilter).metrics, "/metrics")
	check(t, err)

	for _, file := range []string{"alerts.yaml", "panels.yaml"} {
		queries, err := os.ReadFile("../../../deploy/chart/files/" + file)
		check(t, err)
		names := regexp.MustCompile(`llm_d_epp_\w+\{`).FindAllString(string(queries), -1)

		if len(names) == 0 {
			t.Errorf("%s has no metric of the plugin", file)
		}
		for _, name := range names {
			if !strings.Contains(page, "\n"+name) {
				t.Errorf("%s asks for %s}, which the picker lacks", file, name)
			}
		}
	}
}
