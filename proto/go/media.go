package kvatlas

import (
	"bytes"
	"encoding/json/jsontext"
	"strings"
)

const (
	// A scorer takes 8 MiB.
	wholeBodyBytesMax = 4 << 20
	// Estimates compare only so many bytes at the end of an item's data.
	mediaTailBytes = 4096
	// A string whose beginning of this length is base64 counts as data.
	mediaHeadBytes = 1024
)

// WithoutLargeMedia returns a request's JSON body as Score should get it. In a body of over 4 MiB, it cuts the data
// of images, audio and video down to the part that estimates compare. A smaller body stays whole, because
// a scorer with `scorer.engines.media` needs the data. The argument is not changed.
func WithoutLargeMedia(body []byte) []byte {
	if len(body) <= wholeBodyBytesMax {
		return body
	}

	var short []byte
	for {
		start, end := nextString(body)
		if end < 0 {
			return append(short, body...)
		}

		short = append(short, body[:start]...)
		short = append(short, tailOfMedia(body[start:end])...)
		short = append(short, '"')
		body = body[end+1:]
	}
}

// nextString returns the range between the next two quotes. The end is negative if there is no string.
func nextString(json []byte) (start, end int) {
	start = bytes.IndexByte(json, '"') + 1
	for end = start; start > 0; end++ {
		length := bytes.IndexByte(json[end:], '"')
		if length < 0 {
			break
		}
		end += length

		text := json[start:end]
		if backslashes := len(text) - len(bytes.TrimRight(text, `\`)); backslashes%2 == 0 {
			return start, end
		}
	}
	return 0, -1
}

// tailOfMedia returns any other string whole.
func tailOfMedia(text []byte) []byte {
	if !isMedia(text) {
		return text
	}

	// In a data URL that is no base64, the cut may split an escape or a character.
	tail := text[len(text)-mediaTailBytes:]
	if !jsontext.Value(`"` + string(tail) + `"`).IsValid() {
		return text
	}
	return tail
}

// The rule is the scorer's `is_multimodal_data`.
func isMedia(text []byte) bool {
	if len(text) <= mediaTailBytes {
		return false
	}
	if bytes.HasPrefix(text, []byte("data:")) {
		return true
	}

	const base64 = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/=-_"
	for i, char := range text[:mediaHeadBytes] {
		// Some encoders write `/` as `\/`.
		isEscapedSlash := char == '\\' && text[i+1] == '/'
		if !isEscapedSlash && strings.IndexByte(base64, char) < 0 {
			return false
		}
	}
	return true
}
