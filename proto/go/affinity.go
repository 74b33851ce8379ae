package kvatlas

import (
	"hash/crc32"
	"math"
	"sync"
	"time"
)

// A scorer is passed over with this multiple of the mean of recent calls, plus the slack.
const (
	loadFactor = 1.25
	loadSlack  = 32
)

// affinity chooses the scorer of a conversation, by rendezvous hashing with bounded loads. Otherwise
// every scorer would tokenize every conversation. Processes with the same scorers choose alike.
type affinity struct {
	addressHashes []uint32

	mutex sync.Mutex
	// Each scorer's calls of about the last second.
	recentCalls []float64
	fadedAt     time.Time
}

func newAffinity(addresses []string) *affinity {
	a := &affinity{recentCalls: make([]float64, len(addresses)), fadedAt: time.Now()}
	for _, address := range addresses {
		a.addressHashes = append(a.addressHashes, crc32.ChecksumIEEE([]byte(address)))
	}
	return a
}

// choose returns the position of an address, and counts a call there.
func (a *affinity) choose(conversation uint32) (chosen int) {
	a.mutex.Lock()
	defer a.mutex.Unlock()

	now := time.Now()
	kept, sum := math.Exp(a.fadedAt.Sub(now).Seconds()), 0.0
	a.fadedAt = now
	for i := range a.recentCalls {
		a.recentCalls[i] *= kept
		sum += a.recentCalls[i]
	}

	bound := loadFactor*sum/float64(len(a.recentCalls)) + loadSlack
	var bestRank uint64
	for i, address := range a.addressHashes {
		if rank := mix(uint64(address)<<32 | uint64(conversation)); a.recentCalls[i] <= bound && rank >= bestRank {
			chosen, bestRank = i, rank
		}
	}
	a.recentCalls[chosen]++
	return chosen
}

// mix is the finalizer of SplitMix64.
func mix(x uint64) uint64 {
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}
