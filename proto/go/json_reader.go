package kvatlas

import (
	"bytes"
	"encoding/json/jsontext"
)

// jsonReader has nothing left to read after its first error.
type jsonReader struct {
	decoder *jsontext.Decoder
	body    []byte
	err     error
}

func newJSONReader(body []byte) *jsonReader {
	// The decoder does not copy a bytes.Buffer.
	return &jsonReader{decoder: jsontext.NewDecoder(bytes.NewBuffer(body), jsontext.AllowDuplicateNames(true)), body: body}
}

// peek returns 0 if no token follows.
func (r *jsonReader) peek() jsontext.Kind {
	if r.err != nil {
		return 0
	}
	return r.decoder.PeekKind()
}

// take reads the next token if it is that bracket.
func (r *jsonReader) take(bracket jsontext.Kind) bool {
	if r.peek() != bracket {
		return false
	}
	_, r.err = r.decoder.ReadToken()
	return r.err == nil
}

// string reads the next token if it is a string, and returns it as it stands between its quotes.
func (r *jsonReader) string() (text []byte, ok bool) {
	if r.peek() != '"' {
		return nil, false
	}
	var quoted jsontext.Value
	if quoted, r.err = r.decoder.ReadValue(); r.err != nil {
		return nil, false
	}
	end := int(r.decoder.InputOffset())
	return r.body[end-len(quoted)+1 : end-1], true
}

func (r *jsonReader) skip() {
	if r.err == nil {
		r.err = r.decoder.SkipValue()
	}
}
