#!/usr/bin/env bash
# Checks deploy/chart without a cluster: its version, Helm's linter for every size, front end and
# gateway, and single values. Then compares this folder with what the chart gives.
#
# Needs helm; HELM names another. loadtest/suites/kubernetes tries the chart on a cluster.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

# ./test.sh installs helm there.
PATH="$PATH:$PWD/../../target/tools/bin"
command -v "${HELM:-helm}" >/dev/null || { echo "${HELM:-helm} is missing; ./test.sh --prepare installs helm" >&2; exit 1; }

../release/version.sh

for size in small replicated; do
  for front_end in picker gateway none; do
    for provider in none envoy-gateway istio gke agentgateway ack; do
      # Only pickers have objects for a provider.
      [ "$front_end" != none ] || [ "$provider" = none ] || continue
      settings=(--set image.repository=kvatlas --set modelServers.matchLabels.app=engine
        --set "size=$size,frontEnd=$front_end,provider=$provider"
        --set "monitoring.enabled=true,small.persistence.enabled=true")
      [ "$front_end" != picker ] || settings+=(--set httpRoute.create=true)
      # Generating the certificates takes most of a run's time, and does not depend on the provider.
      [ "$provider" = none ] || settings+=(--set access.secret=own)
      "${HELM:-helm}" lint --quiet ../chart "${settings[@]}"
    done
  done
done
./values.sh

rendered="$(mktemp -d)"
trap 'rm -rf "$rendered"' EXIT
./render.sh "$rendered"
for file in "$rendered"/*.yaml "$rendered"/*/*.yaml; do
  diff -u "${file#"$rendered/"}" "$file" ||
    { echo "the manifests differ from the chart; run deploy/kubernetes/render.sh" >&2; exit 1; }
done
echo "all are right"
