package tests

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"strings"

	"example.com/kvatlas"
)

const (
	chatPath       = "/v1/chat/completions"
	completionPath = "/v1/completions"
	responsesPath  = "/v1/responses"
	messagesPath   = "/v1/messages"
	rankHeader     = "x-data-parallel-rank"
)

var client = &http.Client{Timeout: patience, Transport: &http.Transport{MaxIdleConnsPerHost: 64}}

// request has its body as text, because the order of its keys matters.
type request struct {
	path, body string
	headers    map[string]string
}

type answer struct {
	// Its number in the fleet.
	engine int
	// The address that the picker has named for a remote prefill, if any.
	prefill                    string
	promptTokens, cachedTokens int
}

// newText returns so many words, in an order that no other text has.
func newText(words int) string {
	vocabulary := strings.Fields("the sky is blue and grass green sun yellow here we go there back again with")
	text := make([]string, words)
	for i := range text {
		text[i] = vocabulary[rand.IntN(len(vocabulary))]
	}
	return strings.Join(text, " ")
}

func newChat() request { return chat(newText(300)) }

func chat(text string) request {
	return request{path: chatPath, body: fmt.Sprintf(
		`{"model": %q, "max_tokens": 1, "messages": [{"role": "user", "content": %q}]}`, model, text)}
}

// with adds fields, which are JSON without the braces.
func (r request) with(fields string) request {
	r.body = "{" + fields + ", " + r.body[1:]
	return r
}

func (r request) forModel(name string) request {
	r.body = strings.Replace(r.body, fmt.Sprintf(`"model": %q`, model), fmt.Sprintf(`"model": %q`, name), 1)
	return r
}

func (r request) withHeader(name, value string) request {
	r.headers = map[string]string{name: value}
	return r
}

func (r request) query() *kvatlas.ScoreRequest {
	body := kvatlas.WithoutLargeMedia([]byte(r.body))
	return map[string]*kvatlas.ScoreRequest{
		chatPath:       {Input: &kvatlas.ScoreRequest_Chat{Chat: body}},
		completionPath: {Input: &kvatlas.ScoreRequest_Completion{Completion: body}},
		responsesPath:  {Input: &kvatlas.ScoreRequest_Responses{Responses: body}},
		messagesPath:   {Input: &kvatlas.ScoreRequest_Messages{Messages: body}},
	}[r.path]
}

// open returns when the response's headers have arrived.
func (r request) open(ctx context.Context, address string) (*http.Response, error) {
	outgoing, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+address+r.path, strings.NewReader(r.body))
	if err != nil {
		return nil, err
	}
	outgoing.Header.Set("content-type", "application/json")
	for name, value := range r.headers {
		outgoing.Header.Set(name, value)
	}
	return client.Do(outgoing)
}

func (r request) send(ctx context.Context, address string) (answer, error) {
	response, err := r.open(ctx, address)
	if err != nil {
		return answer{}, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode != http.StatusOK {
		return answer{}, fmt.Errorf("got %s, %q and the error %v", response.Status, body, err)
	}

	got := answer{prefill: response.Header.Get("x-prefill")}
	if _, err := fmt.Sscanf(response.Header.Get("x-engine"), "engine-%d", &got.engine); err != nil {
		return answer{}, fmt.Errorf("no engine has answered: %w", err)
	}
	got.promptTokens, got.cachedTokens, err = readUsage(body)
	return got, err
}

// Each API has its own names for the two numbers, and lacks those of the others.
func readUsage(body []byte) (promptTokens, cachedTokens int, err error) {
	type details struct {
		Cached int `json:"cached_tokens"`
	}
	var parsed struct {
		Usage struct {
			Prompt        int     `json:"prompt_tokens"`
			PromptDetails details `json:"prompt_tokens_details"`
			Input         int     `json:"input_tokens"`
			InputDetails  details `json:"input_tokens_details"`
			CacheRead     int     `json:"cache_read_input_tokens"`
		}
	}
	err = json.Unmarshal(body, &parsed)

	usage := parsed.Usage
	return usage.Prompt + usage.Input + usage.CacheRead, usage.PromptDetails.Cached + usage.InputDetails.Cached + usage.CacheRead, err
}
