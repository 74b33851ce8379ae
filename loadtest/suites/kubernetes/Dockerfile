# Simulated engines for this suite. From the repository's root:
#
#   docker build -f loadtest/suites/kubernetes/Dockerfile -t REGISTRY/kvatlas-engine:1 .
FROM docker.io/library/rust:1.100-trixie AS build
WORKDIR /source
COPY . .
RUN cargo build --release --locked -p loadtest-engines --bin loadtest-engine-sim

FROM docker.io/library/debian:trixie-slim
COPY --from=build /source/target/release/loadtest-engine-sim /usr/local/bin/
USER 65532
ENTRYPOINT ["loadtest-engine-sim"]
