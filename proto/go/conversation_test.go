package kvatlas

import (
	"fmt"
	"strings"
	"testing"
)

var rules = strings.Repeat("Never delete a file. ", 100)

// The last message has a mark for the cache, as Anthropic's clients set it.
func chatOf(texts ...string) *ScoreRequest {
	messages := fmt.Sprintf(`{"role": "system", "content": %q}`, rules)
	for i, text := range texts {
		content := fmt.Sprintf("%q", text)
		if i == len(texts)-1 {
			content = `[{"type": "text", "text": ` + content + `, "cache_control": {"type": "ephemeral", "ttl": "1h"}}]`
		}
		messages += fmt.Sprintf(`, {"content": %s, "role": %q}`, content, []string{"user", "assistant"}[i%2])
	}
	return bodyOf(`{"tools": [{"messages": []}], "messages": [` + messages + `]}`)
}

func bodyOf(json string) *ScoreRequest {
	return &ScoreRequest{Input: &ScoreRequest_Chat{Chat: []byte(json)}}
}

func TestConversationIsTheSameForAllTurnsAndDiffersAfterASharedBeginning(t *testing.T) {
	for name, turnOf := range map[string]func(number int, more ...string) *ScoreRequest{
		"a question": func(number int, more ...string) *ScoreRequest {
			return chatOf(append([]string{fmt.Sprint(number, "?")}, more...)...)
		},
		"a greeting": func(number int, more ...string) *ScoreRequest {
			return chatOf(append([]string{"Hi", "Hello!", fmt.Sprint(rules, number)}, more...)...)
		},
		"a picture": func(number int, more ...string) *ScoreRequest {
			return bodyOf(fmt.Sprintf(`{"messages": [{"role": "user", "content": [{"image_url": {"url": "data:%d"}}]}%s]}`,
				number, strings.Repeat(`, {"role": "assistant", "content": null}`, len(more))))
		},
		"a text": func(number int, more ...string) *ScoreRequest {
			return textRequest(fmt.Sprint(number, rules, len(more)))
		},
		"a completion": func(number int, more ...string) *ScoreRequest {
			return &ScoreRequest{Input: &ScoreRequest_Completion{Completion: fmt.Appendf(nil, `{"prompt": "%d%s%d"}`, number, rules, len(more))}}
		},
	} {
		first, later, other := Conversation(turnOf(1)), Conversation(turnOf(1, "Yes.", "And?", rules, rules)), Conversation(turnOf(2))

		if first == 0 || later != first || other == first {
			t.Errorf("%s: got %x, later %x, and %x for another conversation", name, first, later, other)
		}
	}
}

func FuzzConversationEndsAndLeavesTheBodyAsItIs(f *testing.F) {
	whole := string(chatOf("Hi", "Hello!", "Why?").GetChat())
	for _, body := range []string{whole, whole[:len(whole)-20], "", "[", `{"messages": [{"content": [1, tru]}]}`, `{"messages": [{"role": {}}, 7]}`} {
		f.Add(body)
	}

	f.Fuzz(func(t *testing.T, body string) {
		request := bodyOf(body)
		Conversation(request)

		if string(request.GetChat()) != body {
			t.Errorf("got %q", request.GetChat())
		}
	})
}
