package producer

import (
	"testing"

	"example.com/kvatlas"
)

func TestTrialCountsOnlyTokensThatTheEstimatesHaveMissed(t *testing.T) {
	for name, test := range map[string]struct {
		response               *kvatlas.ScoreResponse
		candidates             []candidate
		cached, missed, shared int
	}{
		"estimates were right":      {responseOf(exact(3200), exact(640)), estimated(3200, 640), 3200, 0, 0},
		"another router's chat":     {responseOf(exact(640), exact(3200)), estimated(640, 640), 640, 2560, 0},
		"evicted, and cached apart": {responseOf(exact(0), exact(640)), estimated(3200, 0), 0, 640, 0},
		"left for its load":         {responseOf(exact(640), exact(3200)), estimated(640, 3200), 640, 0, 0},
		"blocks are in doubt":       {responseOf(exact(640), unheard(3200)), estimated(640, 640), 640, 0, 0},
		"chosen one has no events":  {responseOf(nil, exact(640)), estimated(3200, 640), 3200, 0, 0},
		"known from reports":        {responseOf(shared(640), shared(3200)), estimated(640, 640), 640, 0, 2560},
	} {
		got := divideTokens(newLookup(test.response, promptTokens), test.candidates, "0")

		if want := (trialTokens{test.cached, test.missed, test.shared, promptTokens - test.cached - test.missed - test.shared}); got != want {
			t.Errorf("%s: got %+v, want %+v", name, got, want)
		}
	}
}
