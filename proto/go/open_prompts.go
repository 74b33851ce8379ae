package kvatlas

import "sync"

// OpenPrompts remembers which blocks each engine is about to cache. The index learns of a prompt
// only when its engine has begun it, which is too late for a burst of requests with one prefix.
//
// The zero value is empty. It is safe for concurrent use.
//
// The methods take an engine by any name, its result in a [ScoreResponse], and one list of that
// response's RouteKeys. The result and the keys may be nil.
type OpenPrompts struct {
	mutex sync.RWMutex
	// The number of open requests that have the block.
	blocks map[openBlock]int
}

type openBlock struct {
	engine string
	key    uint64
}

// Tokens returns by how many tokens the engine's open requests continue its match, or its estimate if that is longer.
func (o *OpenPrompts) Tokens(engine string, result *EndpointScore, keys *RouteKeys) uint32 {
	o.mutex.RLock()
	defer o.mutex.RUnlock()

	var tokens uint32
	for _, key := range keysAfter(max(result.GetMatchedTokens(), result.GetEstimatedTokens()), keys) {
		if o.blocks[openBlock{engine, key}] == 0 {
			break
		}
		tokens += keys.BlockSize
	}
	return tokens
}

// Add notes that the prompt goes to the engine. Call remove when the response has ended or failed.
// Further calls of remove do nothing.
func (o *OpenPrompts) Add(engine string, result *EndpointScore, keys *RouteKeys) (remove func()) {
	added := keysAfter(result.GetMatchedTokens(), keys)
	o.count(engine, added, 1)
	return sync.OnceFunc(func() { o.count(engine, added, -1) })
}

// Blocks returns the number of remembered blocks, of all engines.
func (o *OpenPrompts) Blocks() int {
	o.mutex.RLock()
	defer o.mutex.RUnlock()
	return len(o.blocks)
}

func (o *OpenPrompts) count(engine string, keys []uint64, change int) {
	o.mutex.Lock()
	defer o.mutex.Unlock()

	if o.blocks == nil {
		o.blocks = map[openBlock]int{}
	}
	for _, key := range keys {
		block := openBlock{engine, key}
		if o.blocks[block] += change; o.blocks[block] == 0 {
			delete(o.blocks, block)
		}
	}
}

func keysAfter(tokens uint32, keys *RouteKeys) []uint64 {
	blocks := int(tokens / max(1, keys.GetBlockSize()))
	return keys.GetKeys()[min(blocks, len(keys.GetKeys())):]
}
