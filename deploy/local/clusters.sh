#!/usr/bin/env bash
# Three clusters on this machine, each a gateway with its own index before two simulated
# engines. All list each other as peers. Ctrl-C ends them. Logs are kept in DIR.
#
#   deploy/local/clusters.sh [DIR]        default: ./kvatlas-local
#
#   cluster    region   clients   operators
#   paris      eu       8080      8090
#   frankfurt  eu       8180      8190
#   ohio       us       8280      8290
#
# FIRST_PORT moves all ports, which lie within 300 of it.
set -euo pipefail
# shellcheck source=deploy/local/simulated.sh
source "$(dirname "$0")/simulated.sh"

regions=(eu eu us)
peers=()
for at in 0 1 2; do
  peers+=(--peer "${names[at]}=http://127.0.0.1:$((first + 100 * at + 80)),region=${regions[at]}")
done
for at in 0 1 2; do
  name="${names[at]}"
  port=$((first + 100 * at))
  events="tcp://127.0.0.1:$((port + 57))"
  run "$name" "$kvatlas" gateway --set "cluster=$name" --region "${regions[at]}" "${peers[@]}" \
    --listen "127.0.0.1:$((port + 80))" --http "127.0.0.1:$((port + 90))" --grpc "127.0.0.1:$((port + 51))" \
    --bind "$events" --model "Qwen3-32B=$model" --endpoint "127.0.0.1:$port" "127.0.0.1:$((port + 1))"
  run "$name-engines" "$engines" --engines 2 --listen "127.0.0.1:$port" --name "$name" --like v0.32 \
    --block-size 16 --tokenizer "$model/tokenizer.json" --events "connect=$events"
done

has_both_peers() {
  [ "$(curl --silent "http://127.0.0.1:$1/metrics" | grep -c '^kvatlas_epp_peer_ranks.* 2')" = 2 ]
}
for at in 0 1 2; do
  wait_until has_both_peers $((first + 100 * at + 90))
done
"$kvatlas" pool --http "http://127.0.0.1:$((first + 90))"
echo "all are ready"
wait
