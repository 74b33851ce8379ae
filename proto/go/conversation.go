package kvatlas

import (
	"hash/crc32"
	"math/bits"
)

// Many conversations begin with the same greeting of up to so many bytes.
const greetingBytes = 256

// Conversation returns a hash that the turns of a conversation share, or 0 if the request has no text.
//
// It covers a chat's messages before the first answer, and a long question that follows a greeting. A plain
// text does not show where its shared part ends, so its hash changes whenever its length doubles.
func Conversation(request *ScoreRequest) uint32 {
	switch input := request.GetInput().(type) {
	case *ScoreRequest_Text:
		return hashOfText([]byte(input.Text))
	case *ScoreRequest_Chat:
		return hashOfBody(input.Chat, "messages")
	case *ScoreRequest_Messages:
		return hashOfBody(input.Messages, "messages")
	case *ScoreRequest_Responses:
		return hashOfBody(input.Responses, "input")
	case *ScoreRequest_Completion:
		return hashOfBody(input.Completion, "prompt")
	}
	return 0
}

func hashOfText(text []byte) uint32 {
	return crc32.ChecksumIEEE(text[:(1<<bits.Len(uint(len(text))))/2])
}

// This reads no further than the conversation's opening, and leaves malformed JSON to the scorer.
func hashOfBody(body []byte, promptMember string) uint32 {
	reader := newJSONReader(body)
	if !reader.take('{') {
		return 0
	}

	for name, ok := reader.string(); ok; name, ok = reader.string() {
		if string(name) != promptMember {
			reader.skip()
		} else if reader.take('[') {
			return hashOfOpening(reader)
		} else {
			text, _ := reader.string()
			return hashOfText(text)
		}
	}
	return 0
}

func hashOfOpening(reader *jsonReader) (hash uint32) {
	bytesSinceQuestion, isAnswered := 0, false
	for reader.take('{') {
		isQuestion, texts := readMessage(reader)
		isAnswered = isAnswered || (bytesSinceQuestion > 0 && !isQuestion)
		if isAnswered && bytesSinceQuestion > greetingBytes {
			break
		}

		extended, size := hash, 0
		for _, text := range texts {
			extended, size = crc32.Update(extended, crc32.IEEETable, text), size+len(text)
		}
		if !isAnswered || (isQuestion && size >= greetingBytes) {
			hash = extended
		}
		if isQuestion || bytesSinceQuestion > 0 {
			bytesSinceQuestion += max(size, 32)
		}
	}
	return hash
}

// readMessage begins after the opening brace.
func readMessage(reader *jsonReader) (isQuestion bool, texts [][]byte) {
	for name, ok := reader.string(); ok; name, ok = reader.string() {
		switch {
		case string(name) == "content":
			texts = appendStrings(texts, reader)
		case string(name) == "role" && reader.peek() == '"':
			role, _ := reader.string()
			isQuestion = string(role) == "user"
		default:
			reader.skip()
		}
	}
	reader.take('}')
	return isQuestion, texts
}

// appendStrings reads one value. The mark `cache_control` moves from turn to turn, and turns a string into a typed part.
func appendStrings(texts [][]byte, reader *jsonReader) [][]byte {
	if text, ok := reader.string(); ok {
		return append(texts, text)
	}

	switch {
	case reader.take('['):
		for reader.peek() != 0 && !reader.take(']') {
			texts = appendStrings(texts, reader)
		}
	case reader.take('{'):
		for name, ok := reader.string(); ok; name, ok = reader.string() {
			if string(name) == "type" || string(name) == "cache_control" {
				reader.skip()
			} else {
				texts = appendStrings(texts, reader)
			}
		}
		reader.take('}')
	default:
		reader.skip()
	}
	return texts
}
