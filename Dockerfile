# untorn as an image: one static binary in an empty root, run by nobody in particular.
#
#   docker build -t untorn .
#   docker buildx build --platform linux/amd64,linux/arm64 -t REGISTRY/untorn:0.2.0 --push .
#   docker run --rm -it untorn demo
#   docker run -v ./untorn.toml:/etc/untorn/untorn.toml:ro -v untorn:/var/lib/untorn --read-only --cap-drop ALL untorn
#
# What the parts are for, and what was proved of them: docs/install.md.

ARG RUST=1.95

# The compiler runs on the processor that is there, also for an image of another one: emulated it would take hours.
FROM --platform=$BUILDPLATFORM docker.io/library/rust:${RUST}-slim-bookworm AS rust
ARG TARGETARCH
RUN case "${TARGETARCH:-$(dpkg --print-architecture)}" in \
        amd64) machine=x86_64 ;; \
        arm64) machine=aarch64 ;; \
        *) echo "no image for $TARGETARCH" && exit 1 ;; \
    esac && \
    echo "$machine" >/machine

# The workspace with empty source files.
FROM rust AS manifests
WORKDIR /build
COPY Cargo.toml Cargo.lock ./
COPY src src
COPY tests tests
RUN find src -type f ! -name Cargo.toml -delete && find src -type d -empty -delete && \
    for crate in src src/*/; do touch "$crate/lib.rs"; done && \
    echo 'fn main() {}' | tee src/main.rs >src/build.rs

FROM rust AS build
ARG TARGETARCH
WORKDIR /build
# The C compiler for this processor is there. A target named by hand keeps the flags below from build scripts and procedural
# macros, which must be dynamic.
# hadolint ignore=DL3008
RUN machine=$(cat /machine) && tuple=$machine-unknown-linux-gnu && gcc=$machine-linux-gnu-gcc && \
    if ! command -v "$gcc"; then \
        apt-get update && \
        apt-get install -y --no-install-recommends "crossbuild-essential-$TARGETARCH" && \
        rm -rf /var/lib/apt/lists/*; \
    fi && \
    rustup target add "$tuple" && \
    printf '[build]\ntarget = "%s"\n[target.%s]\nlinker = "%s"\n' "$tuple" "$tuple" "$gcc" >>"$CARGO_HOME/config.toml"
# glibc linked in: the final image has no loader and no libraries.
ENV RUSTFLAGS="-C target-feature=+crt-static"
# The dependencies get their own layer, which is rebuilt only when a manifest changes.
COPY --from=manifests /build .
RUN cargo build --release --locked --features full --bin untorn
COPY proto proto
COPY docs/untorn.sample.toml docs/
COPY src src
ARG REVISION=unknown
# Cargo compares modification times, and the copied files are older than the empty ones.
RUN touch src/*.rs src/*/lib.rs && \
    UNTORN_REVISION="${REVISION}" cargo build --release --locked --features full --bin untorn && \
    install -D target/*/release/untorn /root-of-image/untorn
# Names are looked up in /etc/hosts first, certificates where libpq's sslrootcert=system looks, and `untorn demo` wants a
# temporary folder.
RUN install -D -m 644 /etc/ssl/certs/ca-certificates.crt -t /root-of-image/etc/ssl/certs && \
    echo 'hosts: files dns' >/root-of-image/etc/nsswitch.conf && \
    mkdir -p /data /empty

# What the binary is made of, as CycloneDX: stages of their own, because they need the lock file and no code.
FROM --platform=$BUILDPLATFORM docker.io/library/rust:${RUST}-slim-bookworm AS cyclonedx
RUN cargo install --locked --version 0.5.9 cargo-cyclonedx

FROM rust AS sbom
COPY --from=cyclonedx /usr/local/cargo/bin/cargo-cyclonedx /usr/local/cargo/bin/
WORKDIR /build
COPY --from=manifests /build .
RUN cargo cyclonedx --features full --format json --spec-version 1.5 --target "$(cat /machine)-unknown-linux-gnu" \
        --override-filename untorn.cdx

FROM scratch
ARG VERSION=0.2.0
ARG REVISION=unknown
LABEL org.opencontainers.image.title="untorn" \
      org.opencontainers.image.description="Replicates several PostgreSQL servers into one consistent replica: whole transactions, or none of them" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
COPY --from=build /root-of-image/ /
COPY --from=sbom /build/untorn.cdx.json /usr/share/sbom/untorn.cdx.json
COPY LICENSE /usr/share/licenses/untorn/LICENSE
COPY --from=build --chown=65532:65532 /data /var/lib/untorn
COPY --from=build --chown=65532:65532 /empty /tmp
USER 65532:65532
VOLUME /var/lib/untorn
# metrics with /livez and /readyz
EXPOSE 9464
# Exits 0 when the daemon answers on its admin address, which no port of the image needs to show.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s --retries=6 CMD ["/untorn", "status"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["/untorn"]
CMD ["run", "--config", "/etc/untorn/untorn.toml"]
