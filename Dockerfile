# The untorn image: one static binary in an empty root file system, run as an unprivileged user.
#
#   docker build -t untorn .
#   docker buildx build --platform linux/amd64,linux/arm64 -t REGISTRY/untorn:0.6.0 --push .
#   docker run --rm -it untorn demo
#   docker run -v ./untorn.toml:/etc/untorn/untorn.toml:ro -v untorn:/var/lib/untorn \
#       --read-only --cap-drop ALL untorn
#
# See docs/getting-started/install.md for what the image contains. tests/packaging/image builds and tests it.

ARG RUST=1.100
# Any Debian image with rustup, CARGO_HOME and a C compiler will do.
ARG BASE=docker.io/library/rust:${RUST}-slim-bookworm

# The compiler runs natively, and cross-compiles for other architectures. Under emulation the build
# would take hours. Only BuildKit and buildah set BUILDPLATFORM.
FROM --platform=${BUILDPLATFORM:-linux} ${BASE} AS rust
ARG TARGETARCH
RUN case "${TARGETARCH:-$(dpkg --print-architecture)}" in \
        amd64) machine=x86_64 ;; \
        arm64) machine=aarch64 ;; \
        *) echo "unsupported architecture: $TARGETARCH" && exit 1 ;; \
    esac && \
    echo "$machine" >/machine

# The workspace with empty source files.
FROM rust AS manifests
WORKDIR /build
COPY Cargo.toml Cargo.lock ./
COPY src src
COPY tests tests
RUN find src tests -type f ! -name Cargo.toml -delete && find src tests -type d -empty -delete && \
    find src -name Cargo.toml -execdir touch lib.rs \; && touch src/lib.rs && \
    echo 'fn main() {}' >src/main.rs && cp src/main.rs src/build.rs

FROM rust AS build
ARG TARGETARCH
WORKDIR /build
# Install a cross compiler unless the target is the native architecture. An explicit target keeps
# the flags below from applying to build scripts and procedural macros, which must be linked
# dynamically.
# hadolint ignore=DL3008
RUN machine=$(cat /machine) && tuple=$machine-unknown-linux-gnu && gcc=$machine-linux-gnu-gcc && \
    if ! command -v "$gcc"; then \
        apt-get update && \
        apt-get install -y --no-install-recommends "crossbuild-essential-$TARGETARCH" && \
        rm -rf /var/lib/apt/lists/*; \
    fi && \
    rustup target add "$tuple" && \
    printf '[build]\ntarget = "%s"\n[target.%s]\nlinker = "%s"\n' "$tuple" "$tuple" "$gcc" >>"$CARGO_HOME/config.toml"
# Link glibc statically, because the final image has no loader and no libraries.
ENV RUSTFLAGS="-C target-feature=+crt-static"
# The dependencies get their own layer, which is rebuilt only when a manifest changes.
COPY --from=manifests /build .
RUN cargo build --release --locked --features full --bin untorn
COPY proto proto
COPY src src
ARG REVISION=unknown
# Cargo compares modification times, and the copied files are older than the empty ones.
RUN touch src/*.rs && find src -name lib.rs -exec touch {} + && \
    UNTORN_REVISION="${REVISION}" cargo build --release --locked --features full --bin untorn && \
    install -D target/*/release/untorn /root-of-image/untorn
# Resolve names through /etc/hosts first, install the CA certificates where sslrootcert=system looks
# for them, and create the data directory and the temporary directory that `untorn demo` needs.
RUN install -D -m 644 /etc/ssl/certs/ca-certificates.crt -t /root-of-image/etc/ssl/certs && \
    echo 'hosts: files dns' >/root-of-image/etc/nsswitch.conf && \
    install -d -m 1777 /root-of-image/tmp && mkdir /data

# The software bill of materials, in CycloneDX format. It has its own stages, because it depends on
# the lock file but not on the code.
FROM --platform=${BUILDPLATFORM:-linux} ${BASE} AS cyclonedx
RUN cargo install --locked --version 0.5.9 cargo-cyclonedx

FROM rust AS sbom
COPY --from=cyclonedx /usr/local/cargo/bin/cargo-cyclonedx /usr/local/cargo/bin/
WORKDIR /build
COPY --from=manifests /build .
RUN cargo cyclonedx --features full --format json --spec-version 1.5 --target "$(cat /machine)-unknown-linux-gnu" \
        --override-filename untorn.cdx

FROM scratch
ARG VERSION=0.6.0
ARG REVISION=unknown
LABEL org.opencontainers.image.title="untorn" \
      org.opencontainers.image.description="Replicates several PostgreSQL servers into one consistent replica, with atomic transactions" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
COPY --from=build /root-of-image/ /
COPY --from=sbom /build/untorn.cdx.json /usr/share/sbom/untorn.cdx.json
COPY LICENSE /usr/share/licenses/untorn/LICENSE
COPY --from=build --chown=65532:65532 /data /var/lib/untorn
USER 65532:65532
VOLUME /var/lib/untorn
# Commands that have no configuration, such as the health check, find the daemon's token through it.
ENV HOME=/var/lib/untorn
# Metrics, /livez and /readyz.
EXPOSE 9464
# Succeeds when the daemon responds on its admin address, which does not need to be exposed.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s --retries=6 CMD ["/untorn", "status"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["/untorn"]
CMD ["run", "--config", "/etc/untorn/untorn.toml"]
