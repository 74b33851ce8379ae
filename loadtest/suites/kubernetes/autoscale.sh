#!/usr/bin/env bash
# Plays deploy/chart/examples/autoscaling with two gateways and simulated engines, in a namespace of its
# own in the cluster that kubectl reaches. No request may fail.
#
#   autoscale.sh IMAGE ENGINE_IMAGE [STEP...]
#
# The steps, all by default:
#   schemas   the API server takes the examples' manifests; KEDA's only if it has that CRD
#   cost      a scale-down removes the pod with the least deletion cost
#   signal    the engines grow from zero and shrink with the load
#
# The scaler is a loop here that reads the signal. With SCALER=hpa it is the example's hpa.yaml, which
# needs prometheus-adapter with the example's rule, and a Prometheus that scrapes the gateways' pods.
#
# Needs helm, kubectl, curl and jq. loadtest/suites/kubernetes/Dockerfile builds the engines' image.
set -euo pipefail
(($# >= 2)) || { echo "usage: $0 IMAGE ENGINE_IMAGE [schemas|cost|signal]..." >&2; exit 2; }
image="$1" engine_image="$2" steps=("${@:3}")
((${#steps[@]})) || steps=(schemas cost signal)

cd "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/chart"
readonly model=Qwen/Qwen3-32B engines=vllm-qwen3-32b space="kvatlas-test-$RANDOM"
readonly cost_annotation=controller.kubernetes.io/pod-deletion-cost
# An engine's cache holds about four of the users' conversations.
readonly kv_tokens=16384 first_prompt_words=700 engines_max=4
work="$(mktemp -d)"

k() { kubectl --namespace "$space" "$@"; }
say() { printf '%4d s  %s\n' "$SECONDS" "$*"; }
fail() { say "FAILED: $*"; k get pods; exit 1; }

# WHAT COMMAND...: waits until the command succeeds.
await() {
  local deadline=$((SECONDS + 420))
  until "${@:2}"; do
    ((SECONDS < deadline)) || fail "waited 7 minutes for $1"
    sleep 2
  done
}

clean_up() {
  jobs -p | xargs -r kill 2>/dev/null || true
  kubectl delete namespace "$space" --wait=false >/dev/null
  rm -r "$work"
}

# PATH [FLAGS of curl]: asks the API server, or a pod or Service behind it.
api() {
  curl --silent --max-time 180 --unix-socket "$work/api" "http://localhost/api/v1/namespaces/$space/$1" "${@:2}"
}

install_release() {
  local role sizes=()
  for role in router ingestor scorer store; do
    sizes+=(--set "$role.resources.requests.cpu=10m,$role.resources.requests.memory=32Mi")
  done

  k create configmap tokenizer --from-file ../../testdata/vllm/model >/dev/null
  # Requests and scrapes come through the API server, which is no pod and has no token of the release.
  "${HELM:-helm}" install q . --namespace "$space" --values examples/autoscaling/values.yaml "${sizes[@]}" \
    --set "image.repository=${image%:*}" --set-string "image.tag=${image##*:}" \
    --set router.replicas=2,ingestor.replicas=1,scorer.replicas=1,store.replicas=1 \
    --set monitoring.enabled=false,networkPolicy.enabled=false,access.enabled=false \
    --set 'config.epp.operator_networks={0.0.0.0/0},config.epp.scorer_timeout=3s' \
    --set-json "models=[{\"name\": \"$model\", \"source\": \"/model\"}]" \
    --set-json 'volumes=[{"name": "model", "configMap": {"name": "tokenizer"}}]' \
    --set-json 'volumeMounts=[{"name": "model", "mountPath": "/model"}]' >/dev/null

  simulated_engines | k apply --filename - >/dev/null
  k rollout status deployment/q-epp --timeout 300s >/dev/null
}

# The example's Deployment with the simulator in the place of vLLM, and a shorter pause at its end.
simulated_engines() {
  k create --dry-run=client --output json --filename examples/autoscaling/engine.yaml |
    jq --arg image "$engine_image" --arg model "$model" --arg tokens "$kv_tokens" '
      def field($name; $path): {name: $name, valueFrom: {fieldRef: {fieldPath: $path}}};
      .spec.template.spec |= (
        .securityContext = {runAsNonRoot: true, runAsUser: 65532, seccompProfile: {type: "RuntimeDefault"}}
        | .volumes = [{name: "model", configMap: {name: "tokenizer"}}]
        | .containers[0] |= (del(.resources) + {
            image: $image,
            env: [field("POD_IP"; "status.podIP")],
            args: ["--listen=$(POD_IP):8000", "--model=\($model)", "--tokenizer=/model/tokenizer.json",
              "--like=v0.32", "--block-size=16", "--kv-tokens=\($tokens)", "--no-topic",
              "--events=bind=$(POD_IP):5600", "--replay=$(POD_IP):5700"],
            lifecycle: {preStop: {sleep: {seconds: 15}}},
            securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: ["ALL"]}},
            volumeMounts: [{name: "model", mountPath: "/model"}]}))'
}

# NUMBER: has one conversation for as long as the file `users` has at least that number.
# Answers are streamed, because the gateways learn the engines' speed from first tokens.
user() {
  local messages body status
  messages="$(jq --null-input --compact-output --arg text "$1 $RANDOM $(seq -s ' ' "$first_prompt_words")" \
    '[{role: "user", content: $text}]')"
  messages="${messages%]}"

  while (($1 <= $(<"$work/users"))); do
    body="{\"model\": \"$model\", \"max_tokens\": 16, \"stream\": true, \"messages\": $messages]}"
    status="$(api services/q-epp:api/proxy/v1/chat/completions --header content-type:application/json \
      --data "$body" --output "$work/answer-$1" --write-out '%{http_code}')" || status=broken
    [[ "$status" != 200 ]] || grep -qF '[DONE]' "$work/answer-$1" || status=incomplete
    echo "$status" >>"$work/statuses"
    [[ "$status" == 200 ]] || say "user $1: $status $(head -c 300 "$work/answer-$1")"

    messages+=',{"role": "assistant", "content": "Done."},{"role": "user", "content": "Go on."}'
    sleep 4
  done
}

users=()
# COUNT: starts further users, or waits until those above that number have ended.
set_users() {
  say "$1 users"
  echo "$1" >"$work/users.new"
  mv "$work/users.new" "$work/users"

  while ((${#users[@]} < $1)); do
    user $((${#users[@]} + 1)) &
    users+=($!)
    sleep 1
  done
  while ((${#users[@]} > $1)); do
    wait "${users[-1]}"
    unset 'users[-1]'
  done
}

# SELECTOR: the ready pods that are not terminating, as a JSON list with the oldest first.
serving_pods() {
  api "pods?labelSelector=$1" | jq '[.items[]
    | select(.metadata.deletionTimestamp == null and any(.status.conditions[]?; .type == "Ready" and .status == "True"))]
    | sort_by(.metadata.creationTimestamp)'
}

# TEST COUNT, such as -ge 3: compares the number of serving engines.
has_engines() { test "$(serving_pods "app=$engines" | jq length)" "$1" "$2"; }

scale_to() {
  k scale "deployment/$engines" --replicas "$1" >/dev/null
  await "$1 engines" has_engines -eq "$1"
}

check_schemas() {
  local file
  for file in examples/*/{engine*,hpa,keda}.yaml; do
    if [[ "$file" == */keda.yaml && -z "$(kubectl get crd scaledobjects.keda.sh --ignore-not-found)" ]]; then
      say "skipped $file: the cluster lacks KEDA's CRD"
      continue
    fi
    k apply --dry-run=server --validate=strict --filename "$file" >/dev/null 2>"$work/refusal" ||
      fail "$file: $(<"$work/refusal")"
  done
  say "ok: the API server takes the manifests"
}

# The deletion costs of the serving engines as a JSON list, that of the oldest first.
costs() {
  serving_pods "app=$engines" |
    jq --compact-output --arg key "$cost_annotation" 'map(.metadata.annotations[$key] // "0" | tonumber)'
}

# CONDITION of jq
have_costs() { costs | jq --exit-status "$1" >/dev/null; }

# Kubernetes would remove the newer of two pods. So the conversations begin there, while the older one is drained.
check_cost() {
  local older newer
  scale_to 1
  sleep 5
  scale_to 2
  read -r older newer < <(serving_pods "app=$engines" | jq --raw-output 'map(.metadata.name) | join(" ")')

  await "a drain" k exec deployment/q-epp -- kvatlas pool drain "$space/$older" >/dev/null
  set_users 2
  await "the costs of a drained and a busy pod" have_costs '.[0] == -2 and .[1] > 0'
  say "costs with the older pod drained: $(costs)"

  k exec deployment/q-epp -- kvatlas pool add "$space/$older" >/dev/null
  await "the costs of an idle and a busy pod" have_costs '.[0] >= 0 and .[0] < .[1]'
  say "costs with both in service: $(costs)"

  scale_to 1
  [[ "$(serving_pods "app=$engines" | jq --raw-output '.[0].metadata.name')" == "$newer" ]] ||
    fail "the pod with the conversations was removed"
  set_users 0
  say "ok: the pod with the least deletion cost went"
}

# The signal at each gateway, one on a line.
signals() {
  local pod
  for pod in $(serving_pods app.kubernetes.io/component=router | jq --raw-output '.[].metadata.name'); do
    api "pods/$pod:8090/proxy/metrics" |
      awk -v model="model=\"$model\"" '/^kvatlas_epp_engines_needed\{.*role="decode"/ && index($0, model) { print $NF }'
  done
}

# Does what the examples' query and an AverageValue of 1 do, over 20 s instead of a minute.
scale_by_signal() {
  local now wanted replicas=0
  while sleep 4; do
    now="$(signals | jq --slurp --compact-output .)" || continue
    echo "$now" >>"$work/signals"
    wanted="$(tail -n 5 "$work/signals" | jq --slurp "map(max // 0) | [(add / length | ceil), $engines_max] | min")"

    if ((wanted != replicas)); then
      replicas=$((wanted > replicas ? wanted : replicas - 1))
      say "the gateways need $(jq --compact-output 'map(. * 100 | round / 100)' <<<"$now") engines: scaling to $replicas"
      k scale "deployment/$engines" --replicas "$replicas" >/dev/null
    fi
  done
}

start_scaler() {
  if [[ "${SCALER:-}" == hpa ]]; then
    scale_to 1
    k create --dry-run=client --output json --filename examples/autoscaling/hpa.yaml |
      jq ".spec.maxReplicas = $engines_max
        | .spec.behavior.scaleDown |= (.stabilizationWindowSeconds = 15 | .policies[0].periodSeconds = 15)" |
      k apply --filename - >/dev/null
  else
    scale_to 0
    scale_by_signal &
  fi
}

check_signal() {
  start_scaler
  set_users 1
  await "a first engine" has_engines -ge 1

  set_users 12
  await "the engines to grow" has_engines -ge 3
  sleep 30
  say "costs: $(costs)"

  set_users 1
  await "the engines to shrink" has_engines -eq 1
  sleep 20
  set_users 0
  say "ok: the engines grew and shrank"
}

kubectl create namespace "$space" >/dev/null
trap clean_up EXIT
kubectl proxy --unix-socket "$work/api" >/dev/null &
: >"$work/statuses"

[[ "${steps[*]}" == schemas ]] || install_release
for step in "${steps[@]}"; do
  "check_$step"
done

failed="$(grep -cvx 200 "$work/statuses")" || true
((failed == 0)) || fail "$failed of $(wc -l <"$work/statuses") requests"
say "ok: none of $(wc -l <"$work/statuses") requests failed"
