# A gateway with API keys, flow control and peer clusters
# (docs/guides/deploy/multi-cluster.md). Start it in the directory with the
# files that it names:
#
#   kvatlas gateway --config multi-cluster.yaml

cluster: paris                  # change in each cluster

models:                         # include the models that only peers serve
  - {name: Qwen/Qwen3-32B, source: Qwen/Qwen3-32B}

gateway:
  certificates: ./tls           # a directory with tls.crt and tls.key
  keys: ./keys                  # the API keys that this gateway accepts

epp:
  region: eu                    # change in each cluster
  endpoints: [10.0.0.1:8000, 10.0.0.2:8000]     # change in each cluster
  flow_control:
    enabled: true               # queue requests while engines and peers are saturated
  peers:                        # the same list everywhere: a gateway skips its own name
    - name: paris
      url: https://paris.example.com:8080
      region: eu
      key_file: ./peer-key      # the API key that this gateway sends
    - name: ohio
      url: https://ohio.example.com:8080
      region: us
      key_file: ./peer-key
