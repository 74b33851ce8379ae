# The program in an image without a shell, for a user that is not root. From the
# repository's root:
#
#   docker build -f deploy/image/Dockerfile -t kvatlas .
#
# COMMIT names the commit where the folder is no clone. For x86_64 and arm64 under one name:
#
#   docker buildx build -f deploy/image/Dockerfile --platform linux/amd64,linux/arm64 -t REGISTRY/kvatlas --push .
#
# A program that is there already, built for Debian 13 or older, needs no compiler:
#
#   docker build -f deploy/image/Dockerfile -t kvatlas --build-arg BINARY=target/dist/kvatlas .
#
# BUILDER may then be any image with a shell.
ARG BUILDER=docker.io/library/rust:1.100-trixie
ARG BASE=gcr.io/distroless/cc-debian13:nonroot

FROM ${BUILDER} AS build
ARG BINARY=""
ARG COMMIT=""
ENV KVATLAS_COMMIT=${COMMIT}
WORKDIR /src
COPY . .
# Group 0 may write to the folder, because OpenShift chooses the user.
RUN if [ -z "$BINARY" ]; then \
      cargo build --profile dist --locked --bin kvatlas && BINARY=target/dist/kvatlas; \
    fi \
 && cp "$BINARY" /kvatlas \
 && mkdir -p /writable/kvatlas && chmod 0775 /writable/kvatlas

FROM ${BASE}
COPY --from=build /kvatlas /usr/local/bin/kvatlas
COPY --from=build --chown=65532:0 /writable/ /var/lib/
COPY --from=build --chown=65532:0 /writable/ /var/cache/
# deploy/release/image.sh puts the licences of the crates beside our own.
COPY *LICENSE* /usr/share/doc/kvatlas/
# The root file system may be read-only: models of the hub and temporary files go to
# /var/cache/kvatlas, the index to /var/lib/kvatlas.
ENV HF_HOME=/var/cache/kvatlas TMPDIR=/var/cache/kvatlas
VOLUME ["/var/cache/kvatlas", "/var/lib/kvatlas"]
WORKDIR /var/lib/kvatlas
USER 65532:0
ENTRYPOINT ["/usr/local/bin/kvatlas"]
