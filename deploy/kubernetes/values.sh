#!/usr/bin/env bash
# Checks what deploy/chart makes of single values, and of mistakes in them. Needs helm.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

# VALUES, then texts that Helm prints for them: in objects, notes or its refusal.
gives() {
  local printed text
  printed="$("${HELM:-helm}" install q ../chart --dry-run=client --set access.enabled=false \
    --set image.repository=kvatlas,modelServers.matchLabels.app=engine --set "$1" 2>&1)" || true
  for text in "${@:2}"; do
    [[ "$printed" == *"$text"* ]] || { printf '%s\n--set %s: expected %s\n' "$printed" "$1" "$text" >&2; exit 1; }
  done
}

gives modelServers.eventPort=5557,modelServers.replayPort=5600 \
  'replay: tcp://q-engines:5600' '"replay_endpoint": "tcp://*:5600"'
gives size=replicated http://q-scorer:50051 http://q-ingestor:7501
gives 'modelServers.matchLabels.llm-d\.ai/inferenceServing=true' '"llm-d.ai/inferenceServing":"true"'
gives provider=gke,httpRoute.requestTimeout=1h30m 'timeoutSec: 5400'
gives frontEnd=gateway,discovery=kubernetes 'kind: InferencePool'
gives pool.create=false,modelServers.eventPort=5557,modelServers.matchLabels=null 'set modelServers.matchLabels'
gives frontend=gateway,httpRoute.inferenceGatewayName=mine Error frontEnd inferenceGatewayName gatewayNamespace
gives image.repository=registry:5000/kvatlas 'image: registry:5000/kvatlas:'
gives image.repository=registry/kvatlas:1 'set image.tag'
gives frontEnd=gateway,httpRoute.create=true 'needs frontEnd=picker'
gives monitoring.enabled=true 'service=~\"q-(' 'release: "q"'
