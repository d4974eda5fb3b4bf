# syntax=docker/dockerfile:1
# From the root of the repository: docker build -f deploy/Dockerfile -t landline:0.11.0 .
# To skip compiling, add --build-context build=DIRECTORY with an unpacked release archive.

ARG BUILD_IMAGE=rust:1-bookworm
# glibc, certificates and time zones; no shell, no package manager, not root.
ARG BASE_IMAGE=gcr.io/distroless/cc-debian12:nonroot
ARG EMULATOR_BASE_IMAGE=debian:bookworm-slim

# Writes /landline and /licenses, which a release archive has too.
FROM ${BUILD_IMAGE} AS build
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    cargo build --locked --profile optimized --bin landline \
    && install --strip target/optimized/landline /landline \
    && install -D LICENSE /licenses/LICENSE

# An empty directory to copy, because the default base image has no mkdir.
FROM scratch AS empty
WORKDIR /data

# docker build -f deploy/Dockerfile --target emulator -t landline-emulator .
# Testcontainers starts the emulator through a shell, and Compose health checks use curl.
FROM ${EMULATOR_BASE_IMAGE} AS emulator
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates curl \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /landline /usr/local/bin/landline
COPY --from=build /licenses /usr/share/doc/landline
COPY --from=empty --chown=65532:65532 /data /data
COPY --chmod=755 deploy/emulator/entrypoint deploy/emulator/gcloud /usr/local/bin/
# Where Google's images have that program.
RUN for directory in /usr/bin /google-cloud-sdk/bin /usr/lib/google-cloud-sdk/bin; do \
        mkdir -p "$directory" && ln -s /usr/local/bin/gcloud "$directory/" || exit; \
    done
ENV CONNECTORS_GCP_BIND=0.0.0.0 \
    CONNECTORS_GCP_ADMIN_ADDRESS=0.0.0.0:9090 \
    CONNECTORS_GCP_AUTH=off
USER 65532:65532
EXPOSE 8085 9090
ENTRYPOINT ["/usr/local/bin/entrypoint"]

# The default target.
FROM ${BASE_IMAGE}
COPY --from=build /landline /usr/local/bin/landline
COPY --from=build /licenses /usr/share/doc/landline
COPY --from=empty --chown=65532:65532 /data /data
# A container's own loopback address can't be reached from outside.
ENV CONNECTORS_GCP_BIND=0.0.0.0 \
    LANDLINE_IMAGE_VOLUME=/data
USER 65532:65532
VOLUME ["/data"]
EXPOSE 8085
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["/usr/local/bin/landline", "healthcheck"]
ENTRYPOINT ["/usr/local/bin/landline"]
CMD ["serve"]
