"""Makes as many Score calls as each line of input says, and prints how many have failed. refused.mjs is its twin."""

import sys

import grpc

from loadtest.suites.clients.client import DEADLINE_SECONDS, OPTIONS

score = grpc.insecure_channel(sys.argv[1], OPTIONS).unary_unary("/kvatlas.v1.Scorer/Score")
for line in sys.stdin:
    failures = 0
    for _ in range(int(line)):
        try:
            score(b"", timeout=DEADLINE_SECONDS)
        except grpc.RpcError:
            failures += 1
    print(failures, flush=True)
