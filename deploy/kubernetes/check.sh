#!/usr/bin/env bash
# Checks deploy/chart for every size, front end and gateway: helm's linter, the schemas of
# Kubernetes and of the gateways' releases in crds.txt, kubectl, and the configuration of each
# process. Then compares this folder with what the chart gives.
#
# Needs helm, kubectl, curl, Python with venv, and target/release/kvatlas; HELM, KUBECTL and
# KVATLAS name others. Schemas and Python packages are kept in target/chart-check.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
export HELM="${HELM:-helm}"
kubectl="${KUBECTL:-kubectl}"
kvatlas="${KVATLAS:-../../target/release/kvatlas}"
kept=../../target/chart-check
export KUBECONFIG="$PWD/$kept/kubeconfig"

mkdir -p "$kept/crds"
while read -r url; do
  file="$kept/crds/$(basename "$url")"
  [ -s "$file" ] || curl --silent --show-error --fail --location --output "$file" "$url"
done <crds.txt
if [ ! -x "$kept/python/bin/python" ]; then
  python3 -m venv "$kept/python"
  "$kept/python/bin/pip" install --quiet kubernetes-validate==1.37.0
fi
rm -f "$KUBECONFIG"
"$kept/python/bin/python" apiserver.py "$kept/crds" "$KUBECONFIG" &
trap 'kill %1' EXIT
until [ -s "$KUBECONFIG" ]; do kill -0 $!; sleep 0.1; done

required=(--set image.repository=kvatlas --set modelServers.matchLabels.app=engine)
"$HELM" lint --quiet ../chart "${required[@]}"
./values.sh
for size in small replicated; do
  for front_end in picker gateway; do
    for provider in none envoy-gateway istio gke agentgateway ack; do
      settings=("${required[@]}" --set "size=$size,frontEnd=$front_end,provider=$provider"
        --set monitoring.enabled=true,small.persistence.enabled=true)
      [ "$front_end" = gateway ] || settings+=(--set httpRoute.create=true)
      rendered="$("$HELM" template check ../chart --namespace check "${settings[@]}")"
      "$kubectl" apply --dry-run=server --validate=false --filename - <<<"$rendered" >/dev/null ||
        { echo "refused: $size, $front_end, $provider" >&2; exit 1; }
      "$kept/python/bin/python" mounted.py "$kept" <<<"$rendered"
      case "$size $front_end" in
        "small picker") roles=(standalone) ;;
        "small gateway") roles=(gateway) ;;
        "replicated picker") roles=(epp ingestor scorer store) ;;
        *) roles=(gateway ingestor scorer store) ;;
      esac
      # What the pods' arguments and variables add.
      own=(--set store.node_id=1)
      [ "$front_end" = gateway ] || own+=(--set epp.kubernetes=true --set epp.pool.name=check)
      for role in "${roles[@]}"; do
        "$kvatlas" config check --no-files --config "$kept/config.yaml" --role "$role" "${own[@]}" >/dev/null ||
          { echo "refused: $size, $front_end, $provider, $role" >&2; exit 1; }
      done
    done
  done
done

./render.sh
git diff --exit-code -- . || { echo "the manifests differ from the chart; commit what render.sh wrote" >&2; exit 1; }
echo "all are right"
