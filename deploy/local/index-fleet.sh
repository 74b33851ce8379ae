#!/usr/bin/env bash
# Three index services on this machine, each with its own certificate authority, its own tokens and
# two simulated engines. All list each other as peers (docs/guides/integrations/global-scheduler.md).
# Ctrl-C ends them. Logs, configurations and credentials are kept in DIR.
#
#   deploy/local/index-fleet.sh [DIR]        default: ./kvatlas-local
#
#   cluster    engines      gRPC   HTTPS
#   paris      8000, 8001   8051   8090
#   frankfurt  8100, 8101   8151   8190
#   ohio       8200, 8201   8251   8290
#
# FIRST_PORT moves all ports, which lie within 300 of it. With PEER_HOST, the clusters call each
# other at that host, where a proxy can delay or cut their links. BLOCK_SIZE is the engines', 64 by
# default. With SYSTEM_PROMPT, they start with caches full of chats whose KV events are lost.
set -euo pipefail
# shellcheck source=deploy/local/simulated.sh
source "$(dirname "$0")/simulated.sh"

command -v openssl >/dev/null || {
  echo "no openssl, which makes the certificates; install it" >&2
  exit 1
}
umask 077
dir="$(cd "$dir" && pwd)"
model="$(cd "$model" && pwd)"

# NAME. The folders `peers` and `scheduler` get the files that the guide takes from a Helm release.
make_credentials() {
  local own="$dir/$1" request=(req -x509 -newkey rsa:2048 -nodes -days 365) folder
  mkdir -p "$own" "$dir/peers" "$dir/scheduler"
  {
    openssl "${request[@]}" -subj "/CN=$1" -addext keyUsage=critical,keyCertSign -keyout "$own/ca.key" -out "$own/ca.crt" &&
      openssl "${request[@]}" -subj /CN=qwen.kvatlas -CA "$own/ca.crt" -CAkey "$own/ca.key" -keyout "$own/tls.key" -out "$own/tls.crt" \
        -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:qwen.kvatlas,DNS:localhost,IP:127.0.0.1
  } 2>"$own/openssl.log" || {
    echo "openssl has failed, see $own/openssl.log; version 3 is needed" >&2
    exit 1
  }

  for folder in peers scheduler; do
    cp "$own/ca.crt" "$dir/$folder/$1.crt"
    openssl rand -hex 20 >"$dir/$folder/$1.token"
  done
  cat >"$own/clients" <<END
sample token peers $(<"$dir/peers/$1.token")
ask token schedulers $(<"$dir/scheduler/$1.token")
END
}

peers=""
for at in 0 1 2; do
  name="${names[at]}"
  make_credentials "$name"
  peers+="
  - name: $name
    urls: ['https://${PEER_HOST:-127.0.0.1}:$((first + 100 * at + 51))']
    server_name: qwen.kvatlas
    ca: '$dir/peers/$name.crt'
    token_file: '$dir/peers/$name.token'"
done

for at in 0 1 2; do
  name="${names[at]}"
  port=$((first + 100 * at))
  cat >"$dir/$name.yaml" <<END
cluster: $name
access: {certificate: '$dir/$name/tls.crt', key: '$dir/$name/tls.key', clients: '$dir/$name/clients'}
models: [{name: Qwen/Qwen3-32B, source: '$model'}]
epp:
  endpoints: ['127.0.0.1:$port', '127.0.0.1:$((port + 1))']
scorer:
  peers:$peers
END
  run "$name-engines" "$engines" --engines 2 --listen "127.0.0.1:$port" --name "$name" --like v0.32 --speed 0 \
    --model Qwen/Qwen3-32B --block-size "${BLOCK_SIZE:-64}" --tokenizer "$model/tokenizer.json" ${SYSTEM_PROMPT:+--warm "$SYSTEM_PROMPT"} \
    --events "bind=127.0.0.1:$((port + 60))" --replay "127.0.0.1:$((port + 70))"
  run "$name" "$kvatlas" standalone --config "$dir/$name.yaml" \
    --http "127.0.0.1:$((port + 90))" --grpc "127.0.0.1:$((port + 51))" --bind "tcp://127.0.0.1:$((port + 57))" \
    --set "epp.grpc=127.0.0.1:$((port + 2))" --set "epp.health=127.0.0.1:$((port + 3))"
done

has_both_engines() {
  [ "$(grep -sc '^{"engine"' "$dir/${names[$1]}-engines.log")" = 2 ]
}
has_both_peers() {
  local files="$dir/scheduler/${names[$1]}" url="https://127.0.0.1:$((first + 100 * $1 + 90))"
  [ "$("$kvatlas" doctor --http "$url" --ca "$files.crt" --token-file "$files.token" 2>&1 | grep -c '^peer .*: live')" = 2 ]
}
for at in 0 1 2; do
  wait_until has_both_engines "$at"
  wait_until has_both_peers "$at"
  echo "${names[at]}: Score and dashboard at https://localhost:$((first + 100 * at + 90)), token in $dir/scheduler/${names[at]}.token"
done
echo "all are ready"
wait
