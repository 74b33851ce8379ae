# A tag such as v0.2.0 gives an image in the repository's registry, and a draft of a release with
# an archive and a wheel for each processor.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: 1.95.0
  GH_TOKEN: ${{ github.token }}

jobs:
  test:
    uses: ./.github/workflows/test.yml

  draft:
    needs: test
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
      - name: The tag names the workspace's version
        run: grep -x "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes

  build:
    needs: draft
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, target: x86_64-unknown-linux-gnu, arch: amd64}
          - {runner: ubuntu-24.04-arm, target: aarch64-unknown-linux-gnu, arch: arm64}
    runs-on: ${{ matrix.runner }}
    permissions:
      contents: write
      packages: write
    env:
      TARGET: ${{ matrix.target }}
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v7
      - name: Wheel
        run: |
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
          python3 -m venv "$RUNNER_TEMP/maturin" && . "$RUNNER_TEMP/maturin/bin/activate"
          pip install 'maturin[zig]>=1.9,<2'
          maturin build --profile dist --zig --target "$TARGET" --compatibility manylinux_2_28 --out packages
          # The client's wheel is the same for all processors.
          [ "$ARCH" != amd64 ] || pip wheel --no-deps --wheel-dir packages ./proto/python
      - name: Archive and image, from the wheel's program
        run: |
          mkdir -p target/dist && cp "target/$TARGET/dist/kvatlas" target/dist/
          deploy/release.sh packages
          gh release upload "$GITHUB_REF_NAME" packages/*
          image="ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}-$ARCH"
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker build -f deploy/image/Dockerfile --build-arg BINARY=target/dist/kvatlas -t "$image" .
          docker push "$image"

  image:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      packages: write
    steps:
      - name: One name for both processors
        run: |
          image="ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}"
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker buildx imagetools create -t "$image" "$image-amd64" "$image-arm64"
