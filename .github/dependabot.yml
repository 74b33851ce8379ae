# One pull request a month for each ecosystem.
# The Dockerfiles are missing, because Dependabot cannot update an image that an ARG names.
version: 2
updates:
  - package-ecosystem: cargo
    directories: [/, /indexer/ingest/fuzz, /scorer/prompt/fuzz, /loadtest/benchmarks/other-indexes]
    schedule:
      interval: monthly
    groups:
      crates:
        patterns: ["*"]
    ignore:
      # Cargo.toml says why each is pinned. The workflow `weekly` tests their newest releases.
      - dependency-name: bitcannon
      - dependency-name: minijinja
      - dependency-name: minijinja-contrib
      - dependency-name: openraft
      - dependency-name: openraft-rt-tokio
      - dependency-name: prost
      - dependency-name: prost-types
      - dependency-name: sled
      - dependency-name: tokenizers
      # The benchmarks name the versions of these peers.
      - dependency-name: dynamo-kv-router
      - dependency-name: kv-index
      - dependency-name: smg-radix-tree

  # One group, because the plugin's go.mod must follow that of the client.
  - package-ecosystem: gomod
    directories: [/proto/go, /router/llm-d]
    schedule:
      interval: monthly
    groups:
      go:
        patterns: ["*"]

  - package-ecosystem: pip
    directories: [/deploy/release, /lint, /services/kvatlas/tests/peers]
    schedule:
      interval: monthly
    groups:
      python:
        patterns: ["*"]
    ignore:
      # A test needs the way in which the pinned version matches paths.
      - dependency-name: starlette

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
