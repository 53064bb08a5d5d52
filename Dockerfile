# docker build -t raftlookupd --build-arg COMMIT=$(git rev-parse --short=9 HEAD) .
#
# Published images add --build-arg PROFILE=dist, which takes much longer (see the profiles in Cargo.toml).
# For two architectures: docker buildx build --platform linux/amd64,linux/arm64 ...
FROM rust:1.89-slim-bookworm AS toolchain
# The allocator requires make.
RUN apt-get update && apt-get install --yes --no-install-recommends make && rm -rf /var/lib/apt/lists/*
# arm64 kernels have pages of up to 64 KiB, and the allocator aborts if it was built for smaller ones.
RUN if [ "$(uname -m)" = aarch64 ]; then \
        printf '[env]\nJEMALLOC_SYS_WITH_LG_PAGE = "16"\n' >>"$CARGO_HOME/config.toml"; \
    fi
ENV CARGO_TARGET_DIR=/target
WORKDIR /src

# Reduces the workspace to its manifests and an empty program for each target. The result does not change when the
# sources do, so the layer with the dependencies stays in the cache. Unlike a cache mount, this works without BuildKit.
FROM toolchain AS skeleton
COPY . .
RUN mkdir /skeleton \
    && cp --parents .cargo/config.toml Cargo.lock Cargo.toml ./*/Cargo.toml tests/kit/Cargo.toml /skeleton \
    && cargo metadata --no-deps --format-version 1 >/tmp/metadata \
    && for file in $(grep -oP '"src_path":"/src/\K[^"]+' /tmp/metadata); do \
        mkdir -p "/skeleton/$(dirname "$file")" \
        && printf '//! Empty.\n#![allow(dead_code)]\nfn main() {}\n' >"/skeleton/$file"; \
    done

FROM toolchain AS build
ARG PROFILE=release
# Overrides the flags in .cargo/config.toml, which only tests need.
ENV RUSTFLAGS=""
COPY --from=skeleton /skeleton .
RUN cargo build --profile "$PROFILE" --locked --package raftlookupd
COPY . .
# Shown by --version, because .git is not copied.
ARG COMMIT=
# Cargo compares modification times, and the sources may be older than the build of the skeleton.
RUN find . -name '*.rs' -exec touch {} + \
    && BUILT_FROM=$COMMIT cargo build --profile "$PROFILE" --locked --package raftlookupd \
    && mv "/target/$PROFILE/raftlookupd" /raftlookupd \
    && deploy/release/licenses >/licenses

# Like NSQ's image, this base has a shell, wget and nc, which existing health checks use. It has 5 MB.
FROM busybox:1.37-glibc
COPY --from=build /usr/lib/*-linux-gnu/libgcc_s.so.1 /lib/
COPY --from=build /licenses /src/LICENSE /usr/share/doc/raftlookupd/
COPY --from=build /raftlookupd /usr/local/bin/
# Charts and compose files made for NSQ's image start /nsqlookupd, and check `nsqlookupd --version`. OpenShift
# runs containers as a random user in group 0.
RUN ln -s raftlookupd /usr/local/bin/nsqlookupd \
    && ln -s usr/local/bin/raftlookupd /nsqlookupd \
    && mkdir -m 0770 /data \
    && chown 1000:0 /data

# A number, so that Kubernetes can check that it is not root.
USER 1000:1000
# Flags are also environment variables; this one is --data-path.
ENV RAFTLOOKUPD_DATA_PATH=/data
VOLUME /data
EXPOSE 4160 4161 4162

# Healthy once the member has loaded and answers lookups, even without a quorum, whatever its --http-address is.
HEALTHCHECK --interval=10s --timeout=3s --start-period=30s CMD ["raftlookupd", "health"]

# No entry point, like NSQ's image, so that `command: /nsqlookupd --flags` works in both.
CMD ["raftlookupd"]
