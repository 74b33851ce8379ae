// Package kvatlas is the gRPC client of KVAtlas, an index of the KV caches of LLM engines.
//
// Create one connection with [DialOptions], and share it among all goroutines. Then use the
// generated clients:
//
//   - [ScorerClient] says how much of a prompt each engine has cached. [WeightedMatches] ranks
//     its answer, [OpenPrompts] adds the requests that the index does not know yet, and the program
//     in examples/scheduler chooses an engine by both.
//   - [RoutesClient] records where a request was sent. A [Reporter] does that in the background,
//     for the calls of Score that ask for Estimates.
//   - [PickerClient] lets KVAtlas choose the engine. Connect it to the pickers.
//
// A failed call returns a gRPC status, whose message says what to do. A scheduler should then
// choose by load and by its own memory of each [Conversation], so that it does not
// depend on the index.
//
// Do not link code that you have generated from KVAtlas's .proto files into the same program.
// The protobuf runtime refuses to register a message twice.
package kvatlas

//go:generate bash tools.sh generate
