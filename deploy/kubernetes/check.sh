#!/usr/bin/env bash
# Checks deploy/chart without a cluster: Helm's linter for every size, front end and gateway, and
# single values. Then compares this folder with what the chart gives.
#
# Needs helm; HELM names another. loadtest/cluster tries the chart on a cluster.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

for size in small replicated; do
  for front_end in picker gateway; do
    for provider in none envoy-gateway istio gke agentgateway ack; do
      settings=(--set image.repository=kvatlas --set modelServers.matchLabels.app=engine
        --set "size=$size,frontEnd=$front_end,provider=$provider"
        --set "monitoring.enabled=true,small.persistence.enabled=true")
      [ "$front_end" = gateway ] || settings+=(--set httpRoute.create=true)
      "${HELM:-helm}" lint --quiet ../chart "${settings[@]}"
    done
  done
done
./values.sh

./render.sh
git diff --exit-code -- . || { echo "the manifests differ from the chart; commit what render.sh wrote" >&2; exit 1; }
echo "all are right"
