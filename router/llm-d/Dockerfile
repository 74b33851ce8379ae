# llm-d's endpoint picker with KVAtlas's plugin. From the repository's root:
#
#   docker build -f router/llm-d/Dockerfile -t kvatlas-llm-d-epp .
#
# With --platform, the builder compiles for that platform and needs no emulator.
ARG BUILDER=docker.io/library/golang:1.27
ARG BASE=gcr.io/distroless/static-debian13:nonroot

FROM --platform=${BUILDPLATFORM} ${BUILDER} AS build
ARG TARGETARCH
COPY proto/go /src/proto/go
COPY router/llm-d /src/router/llm-d
WORKDIR /src/router/llm-d
RUN CGO_ENABLED=0 GOARCH=${TARGETARCH} go build -trimpath -ldflags='-s -w' -o /epp ./cmd/epp

# The path and the user are those of llm-d's own image.
FROM ${BASE}
COPY --from=build /epp /app/epp
USER 65532:65532
ENTRYPOINT ["/app/epp"]
