# An endpoint picker beside an Envoy gateway, with manifests from files:
#
#   kvatlas epp --config epp.yaml
#
# Every key is in docs/reference/configuration.md; `kvatlas config check --role epp` checks.
access:
  networks:
    # Envoy's hosts, unless it runs on this machine.
    ext_proc: [envoy]
epp:
  # Files, or folders of them: InferencePool, InferenceTrafficPolicy, InferenceModel,
  # and the endpoints (docs/guides/deploy/envoy.md). Read again when they change.
  manifests: [/etc/kvatlas/manifests]
  # A name stands for every address that it leads to. The scorers must admit this host (--allow api=HOST).
  scorers: [kvatlas-scorer:50051]
  # More than one only where the gateway routes by `override_host`.
  choices: 1
telemetry:
  log_format: json
