package kvatlas

import (
	"strings"
	"testing"
)

func TestWithoutLargeMediaCutsOnlyDataAndOnlyInALargeBody(t *testing.T) {
	base64 := strings.Repeat("iVBORw0K", 1000) + "End="
	escaped := strings.Repeat(`iVB\/`, 1000)
	filler := strings.Repeat(" ", wholeBodyBytesMax)

	for name, test := range map[string]struct {
		text  string
		isCut bool
	}{
		"base64":                   {base64, true},
		"a data URL":               {"data:image/png;base64," + base64, true},
		"escaped slashes":          {escaped, true},
		"short base64":             {base64[:mediaTailBytes], false},
		"prose":                    {rules + rules, false},
		"base64 after a quotation": {`He said \"yes\"` + base64, false},
		"a cut within an escape":   {`data:image/svg+xml,\"` + base64[:mediaTailBytes-1], false},
	} {
		bodyWith := func(text string) string { return `{"a": "\\", "b": ["` + text + `", "` + text + `"]}` }
		small := bodyWith(test.text)
		want := small
		if test.isCut {
			want = bodyWith(test.text[len(test.text)-mediaTailBytes:])
		}

		if got := string(WithoutLargeMedia([]byte(small + filler))); got != want+filler {
			t.Errorf("%s: got %d bytes, want %d", name, len(got)-len(filler), len(want))
		}
		if got := string(WithoutLargeMedia([]byte(small))); got != small {
			t.Errorf("%s: a small body was changed", name)
		}
	}
}

func TestWithoutLargeMediaKeepsAStringWithoutAnEnd(t *testing.T) {
	body := `{"a": "` + strings.Repeat("A", wholeBodyBytesMax) + `\"`

	if got := WithoutLargeMedia([]byte(body)); string(got) != body {
		t.Errorf("got %d bytes, want %d", len(got), len(body))
	}
}
