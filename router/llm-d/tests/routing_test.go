package tests

import (
	"fmt"
	"strings"
	"testing"
)

// The keys are not in alphabetical order, and the chat template keeps theirs.
const (
	toolSchema = `{"type": "object", "properties": {"zip": {"type": "string"}, "city": {"type": "string"}}}`
	toolFields = `"name": "weather", "description": "Looks up the weather", "parameters": ` + toolSchema
	chatTools  = `"tools": [{"type": "function", "function": {` + toolFields + `}}]`
)

func responsesWithTools() request {
	return request{path: responsesPath, body: fmt.Sprintf(
		`{"model": %q, "max_output_tokens": 1, "tools": [{"type": "function", %s}], "input": %q}`, model, toolFields, newText(300))}
}

func completion(prompt string) request {
	return request{path: completionPath, body: fmt.Sprintf(`{"model": %q, "max_tokens": 1, "prompt": %s}`, model, prompt)}
}

func TestAffinityFilterFindsTheEngineThatHoldsThePrompt(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 1)
	p := f.startPicker(t, f.plugin()+affinityFilterAlone)

	for name, newRequest := range map[string]func(round int) request{
		"Chat":               func(int) request { return newChat() },
		"ChatWithTools":      func(int) request { return newChat().with(chatTools) },
		"ResponsesWithTools": func(int) request { return responsesWithTools() },
		"Completion":         func(int) request { return completion(fmt.Sprintf("%q", newText(300))) },
		"TokenIDs": func(round int) request {
			return completion("[" + strings.Repeat(fmt.Sprint(100+round, ","), 200) + "7]")
		},
		"MessagesWithTools": func(int) request {
			r := newChat().with(`"tools": [{"name": "weather", "input_schema": ` + toolSchema + `}]`)
			r.path = messagesPath
			return r
		},
	} {
		t.Run(name, func(t *testing.T) {
			for round, engine := range enginesOutOfTurn {
				r := newRequest(round)
				f.cache(t, engine, r)
				p.checkHit(t, r, engine)
			}
		})
	}

	t.Run("LogShowsTheFirstMatch", func(t *testing.T) {
		r := newChat()
		f.cache(t, 0, r)
		p.send(t, r)

		checkContains(t, p.log(), "KVAtlas has found its first cached prefix")
	})

	t.Run("SaltsAndAdaptersHaveCachesOfTheirOwn", func(t *testing.T) {
		plain := newChat()
		variants := []request{plain, plain.with(`"cache_salt": "tenant-a"`), plain.forModel(adapter)}
		for engine, r := range variants {
			f.cache(t, engine, r)
		}

		for _, engine := range enginesOutOfTurn {
			p.checkHit(t, variants[engine], engine)
		}
		if got, predicted := p.predict(t, plain.with(`"cache_salt": "tenant-b"`)); got.cachedTokens+predicted != 0 {
			t.Errorf("another salt: got %+v and a prediction of %d tokens, want no hit", got, predicted)
		}
	})

	t.Run("RewrittenModelIsScoredUnderItsNewName", func(t *testing.T) {
		r := newChat().with(chatTools)
		f.cache(t, 0, r)
		f.cache(t, 1, r.forModel(adapter))

		p.checkHit(t, r.withHeader("x-llm-d-model-name-rewrite", adapter), 1)
	})

	t.Run("RequestsWithoutAMatchablePromptReachAnEngine", func(t *testing.T) {
		for name, r := range map[string]request{
			"an embedding":     {path: "/v1/embeddings", body: fmt.Sprintf(`{"model": %q, "input": "text"}`, model)},
			"an unknown path":  {path: "/other", body: "no JSON"},
			"an unknown model": newChat().forModel("unknown"),
			"a short prompt":   completion(`"a"`),
		} {
			response, err := r.open(t.Context(), p.address)
			check(t, err)
			response.Body.Close()
			if response.Header.Get("x-engine") == "" {
				t.Errorf("%s: got %s, and not from an engine", name, response.Status)
			}
		}
	})
}

func TestPrefixScorerPrefersTheLongestMatch(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 2)
	// llm-d creates plugins in the order of their names. So this parser exists before ours, unlike the default one.
	p := f.startPicker(t, "\n- {type: openai-parser, name: early}"+f.plugin()+prefixScorer+
		"\nrequestHandler: {parsers: [{pluginRef: early}]}")

	for _, longest := range enginesOutOfTurn {
		beginning, middle := newText(100), newText(100)
		for engine := range engineCount {
			f.cache(t, engine, chat(beginning))
		}
		f.cache(t, longest, chat(beginning+" "+middle))

		p.checkHit(t, chat(beginning+" "+middle+" "+newText(400)), longest)
	}

	withTools := responsesWithTools()
	f.cache(t, 1, withTools)
	p.checkHit(t, withTools, 1)
}

func TestTokenLoadScorerFindsAPromptWhoseBodyThePickerEditsAfterTheLookup(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 1)
	p := f.startPicker(t, f.plugin()+tokenLoad+"\nrequestHandler: {propagatePriority: true}")

	for _, engine := range enginesOutOfTurn {
		for _, r := range []request{newChat().with(chatTools), responsesWithTools()} {
			f.cache(t, engine, r)
			p.checkHit(t, r, engine)
		}
	}
}

func TestRanksBehindOnePortCountAsTheBestOfThem(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 1, "--ranks=2")
	p := f.startPicker(t, f.plugin()+affinityFilter)

	for best := range 2 {
		beginning := newText(50)
		whole := chat(beginning+" "+newText(300)).withHeader(rankHeader, fmt.Sprint(best))
		f.cache(t, 1, chat(beginning).withHeader(rankHeader, fmt.Sprint(1-best)))
		f.cache(t, 1, whole)

		p.checkHit(t, whole, 1)
	}
}

func TestPrefillIsDisaggregatedUnlessADecodeEngineHoldsThePrompt(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 1)
	p := f.startPicker(t, f.plugin()+disaggregation)
	checkPrefill := func(t *testing.T, p *picker, r request, want string) {
		t.Helper()
		if got := p.send(t, r); got.prefill != want || got.engine == prefillEngine {
			t.Errorf("got %+v, want a decode engine and the prefill %q", got, want)
		}
	}
	remote := f.engines[prefillEngine]

	t.Run("NewPrompt", func(t *testing.T) { checkPrefill(t, p, newChat(), remote) })

	// llm-d counts a quarter of the bytes: far more than the first text has tokens, and far fewer than the second.
	for name, text := range map[string]string{
		"Overestimated":  strings.Repeat(" function", 1000),
		"Underestimated": strings.Repeat("1 2 3 4 ", 400),
	} {
		t.Run(name, func(t *testing.T) {
			f.cache(t, 0, chat(text))

			checkPrefill(t, p, chat(text+" Why?"), "")
			checkPrefill(t, p, chat(text+" "+newText(400)), remote)
		})
	}

	// The default timeout exceeds the time that llm-d gives a producer by default.
	t.Run("WhileTheScorerIsFrozen", func(t *testing.T) {
		withDefaults := f.startPicker(t, plugin(f.parameters())+disaggregation)
		f.scorers[0].freeze()

		checkPrefill(t, withDefaults, newChat(), remote)
	})

	t.Run("WithoutTheIndex", func(t *testing.T) {
		f.scorers[0].kill()

		checkPrefill(t, p, newChat(), remote)
		checkPrefill(t, p, chat("Hello"), "")
	})
}
