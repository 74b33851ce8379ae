#!/usr/bin/env bash
# Writes the manifests of this folder anew from deploy/chart, or into another folder:
#
#   render.sh [DIR]
#
# Needs helm.
set -euo pipefail
here="$(dirname "$(realpath "${BASH_SOURCE[0]}")")"
cd "${1:-$here}"
mkdir -p ack

# FILE, then settings of the chart. Versions of Helm differ in their empty lines.
render() {
  local file="$1"
  shift
  {
    echo "# Written by deploy/kubernetes/render.sh. Set the image before you apply it."
    echo "# Only the NetworkPolicy guards the ports that an --allow flag opens to 0.0.0.0/0."
    if [[ "$file" == replicated.yaml ]]; then
      echo "# For drains that reach all pickers, add epp.operator_networks: [POD_CIDR] to config.yaml below."
    fi
    "${HELM:-helm}" template vllm-qwen3-32b "$here/../chart" --namespace default --set image.repository=kvatlas \
      --set access.enabled=false "$@" | grep .
  } >"$file"
}

engines=(--set modelServers.matchLabels.app=vllm-qwen3-32b
  --set 'models[0].name=Qwen/Qwen3-32B' --set 'models[0].source=Qwen/Qwen3-32B')
render small.yaml "${engines[@]}"
render gateway.yaml "${engines[@]}" --set frontEnd=gateway
render replicated.yaml "${engines[@]}" --set size=replicated
# The pool, its policy and the model are in ack/pool.yaml.
render ack/picker.yaml --set provider=ack --set pool.create=false
