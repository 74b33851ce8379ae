#!/usr/bin/env bash
# Everything on this machine, each role twice or more: three nodes of a store, two
# ingestors, two scorers. Ctrl-C ends them. Data and logs are kept in DIR.
#
#   deploy/local/replicated.sh [DIR] [--endpoint HOST:PORT]... [--model NAME=SOURCE]...
#
# DIR is ./kvatlas-local by default. The script indexes your own engines: name each with
# --endpoint. One on this machine may also just publish its KV events to port 5557 or 5567.
# --model names a tokenizer.
# For simulated engines, run `kvatlas demo --replicated --serve` instead.
#
# Scorers serve gRPC on 50051 and 50052, and HTTP on 8090 and 8091. Store nodes listen on
# 7400, 7410 and 7420, each with HTTP on the next port.
set -euo pipefail
kvatlas="${KVATLAS:-$(command -v target/release/kvatlas || command -v kvatlas || command -v ./kvatlas || echo target/debug/kvatlas)}"
dir=./kvatlas-local

endpoints=()
models=()
while [ $# -gt 0 ]; do
  case "$1" in
    --endpoint) endpoints+=("$1=${2:?--endpoint needs HOST:PORT}"); shift ;;
    --model) models+=("$1=${2:?--model needs NAME=SOURCE}"); shift ;;
    --endpoint=*) endpoints+=("$1") ;;
    --model=*) models+=("$1") ;;
    -*) echo "usage: $0 [DIR] [--endpoint HOST:PORT]... [--model NAME=SOURCE]..." >&2; exit 2 ;;
    *) dir="${1:-$dir}" ;;
  esac
  shift
done

command -v "$kvatlas" >/dev/null || {
  echo "no $kvatlas; set KVATLAS to the program, or build it with: cargo build --release --bin kvatlas" >&2
  exit 1
}
command -v curl >/dev/null || {
  echo "no curl, which checks that the processes are ready; install it" >&2
  exit 1
}
mkdir -p "$dir"

started=()
run() {
  local name="$1"
  shift
  "$kvatlas" "$@" 2>"$dir/$name.log" &
  started+=("$name=$!")
  echo "$name: pid $!, log $dir/$name.log"
}

check_running() {
  local process
  for process in "${started[@]}"; do
    kill -0 "${process#*=}" 2>/dev/null && continue
    echo "${process%=*} has ended: $(tail -n 3 "$dir/${process%=*}.log")" >&2
    exit 1
  done
}

trap 'trap - EXIT; kill $(jobs -p) 2>/dev/null || true; wait' EXIT INT TERM

peers='{1: "127.0.0.1:7400", 2: "127.0.0.1:7410", 3: "127.0.0.1:7420"}'
store=(--store 127.0.0.1:7400 --store 127.0.0.1:7410 --store 127.0.0.1:7420)
export KVATLAS__EPP__SCORERS='[127.0.0.1:50051, 127.0.0.1:50052]'
for id in 1 2 3; do
  port=$((7390 + 10 * id))
  run "store-$id" store --node-id "$id" --listen "127.0.0.1:$port" --http "127.0.0.1:$((port + 1))" \
    --data "$dir/store-$id" --set "store.peers=$peers" --set store.bootstrap=true
done
run ingestor-1 ingestor "${store[@]}" --bind 'tcp://*:5557' --http 127.0.0.1:7501 ${endpoints[@]+"${endpoints[@]}"}
run ingestor-2 ingestor "${store[@]}" --bind 'tcp://*:5567' --http 127.0.0.1:7511 ${endpoints[@]+"${endpoints[@]}"}
run scorer-1 scorer "${store[@]}" --grpc 127.0.0.1:50051 --http 127.0.0.1:8090 ${models[@]+"${models[@]}"}
run scorer-2 scorer "${store[@]}" --grpc 127.0.0.1:50052 --http 127.0.0.1:8091 ${models[@]+"${models[@]}"}

for port in 7401 7411 7421 7501 7511 8090 8091; do
  until curl --silent --fail --max-time 2 --output /dev/null "http://127.0.0.1:$port/readyz"; do
    check_running
    sleep 0.2
  done
done
check_running
"$kvatlas" store status --at 127.0.0.1:7400
echo "all are ready"

if [ ${#endpoints[@]} = 0 ] && [ -z "${KVATLAS__EPP__ENDPOINTS:-}" ]; then
  echo "No engine is named, so Score answers NOT_FOUND until one on this machine publishes its KV events to port 5557."
  echo "Add --endpoint HOST:PORT for each engine, or try simulated ones: $kvatlas demo --replicated --serve"
fi
if [ ${#models[@]} = 0 ] && [ -z "${KVATLAS__MODELS:-}" ]; then
  echo "To score text of a model that is not in the Hugging Face cache, add --model NAME=DIRECTORY."
fi
echo "Ask with: $kvatlas score --model MODEL --prompt TEXT. The dashboard is at http://127.0.0.1:8090."
wait
