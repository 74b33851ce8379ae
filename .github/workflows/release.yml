# A tag such as v0.6.0 gives an image and a chart in GitHub's registry, and a draft of a release.
# If the repository's variable PUBLISH_TO_PYPI is true, the wheels also go to PyPI.
# Started by hand, the workflow builds and checks the packages, and publishes nothing.
# docs/contributing/releasing.md explains the scripts, which also run on your own machine.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: 1.100.1
  IMAGE: ghcr.io/${{ github.repository }}

jobs:
  version:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - run: deploy/release/version.sh "$GITHUB_REF_NAME"
        if: github.event_name == 'push'
      - run: deploy/release/version.sh
        if: github.event_name != 'push'

  test:
    needs: version
    uses: ./.github/workflows/test.yml

  build:
    needs: version
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install Rust and podman
        run: |
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
          sudo apt-get update -qq
          sudo apt-get install -qq -y podman
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - run: deploy/release/licenses.sh
      - run: deploy/release/wheel.sh
      - run: deploy/release/client.sh
      - run: deploy/release/archive.sh
      - run: deploy/release/image.sh
      - run: deploy/release/check.sh
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ runner.arch }}
          path: target/packages
          if-no-files-found: error

  # Users build this image themselves, so a release only makes sure that they can.
  llm-d-picker:
    needs: version
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: docker build -f router/llm-d/Dockerfile -t kvatlas-llm-d-epp .
      - name: The picker starts, and has the plugin
        run: |
          config='{apiVersion: llm-d.ai/v1, kind: EndpointPickerConfig, dataLayer: {discovery: {endpoints: {pluginRef: files}}}, plugins: [{type: kvatlas-prefix-cache-producer}]}'
          docker run --rm kvatlas-llm-d-epp --pool-name=test --tracing=false --config-text "--- $config" 2>&1 |
            tee /dev/stderr | grep 'scorers: kvatlas: found no address'

  collect:
    needs: build
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # One after the other, because both have the client's wheel and the list of licences.
      - uses: actions/download-artifact@v8
        with: {name: packages-ARM64, path: target/packages}
      - uses: actions/download-artifact@v8
        with: {name: packages-X64, path: target/packages}
      - run: deploy/release/chart.sh "$IMAGE"
      - run: deploy/release/checksums.sh
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: target/packages
          if-no-files-found: error

  publish:
    needs: [test, collect, llm-d-picker]
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with: {name: release, path: target/packages}
      - run: podman login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      - run: helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      - run: deploy/release/publish.sh "$IMAGE"

  # Last, because PyPI never replaces a file. The job can get PyPI's token, so it runs none of our code.
  pypi:
    needs: publish
    if: vars.PUBLISH_TO_PYPI == 'true'
    strategy:
      fail-fast: false
      matrix:
        project: [kvatlas, kvatlas-client]
    runs-on: ubuntu-24.04
    # PyPI refuses two pending publishers with the same workflow and environment.
    environment: pypi-${{ matrix.project }}
    permissions:
      id-token: write
    env:
      PROJECT: ${{ matrix.project }}
    steps:
      - uses: actions/download-artifact@v8
        with: {name: release, path: packages}
      - run: mkdir dist && cp packages/*/"${PROJECT//-/_}"-*.whl dist
      - uses: pypa/gh-action-pypi-publish@release/v1
