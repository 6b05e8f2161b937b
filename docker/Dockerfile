# The image of a node: the daemons, their supervisor, and the commands. The build context is the top of the repository.
#
#   docker build -f docker/Dockerfile -t quorate .                       compiles inside of the builder
#   docker build -f docker/Dockerfile -t quorate --target prebuilt .     packs target/release of this host, seconds
#
# Without a registry, or with one of your own: --build-arg BASE=IMAGE, --build-arg BUILDER=IMAGE. A base out of nothing but Debian's
# packages: debootstrap --variant=minbase bookworm DIR, then tar -C DIR -c . | docker import - quorate-base
#
# `prebuilt` wants programs that `make release` made on Debian 12 for the same processor: the image has Debian 12's libraries.

ARG BASE=debian:bookworm-slim
ARG BUILDER=rust:1.100-bookworm

# What both images share: a user, and the directories that the daemons write.
FROM ${BASE} AS base
RUN groupadd --system --gid 990 quorate \
    && useradd --system --uid 990 --gid quorate --home-dir /var/lib/quorate --shell /usr/sbin/nologin quorate \
    && install --directory --owner=quorate --group=quorate --mode=0750 \
        /etc/corosync /etc/quorate /run/quorate /var/lib/quorate /var/log/quorate
USER quorate
# The ring, the gateway, the metrics if metrics_listen says so.
EXPOSE 5405/udp 8006/tcp 9100/tcp
# SIGTERM stops the daemons one after the other; give them up to two minutes.
ENTRYPOINT ["quorate-node", "--foreground-logs"]

# Selects the programs of services/programs/programs.txt from this host's build.
FROM ${BASE} AS collect
WORKDIR /src
COPY services/programs/programs.txt services/programs/
COPY docker/collect-programs docker/
COPY target/release target/release
RUN docker/collect-programs target/release /programs

# The node with the programs of this host.
FROM base AS prebuilt
COPY --from=collect /programs /usr/local/bin/
# A program that lacks a library fails here and not on the first start.
RUN for program in /usr/local/bin/*; do "$program" --version || exit 1; done

# Compiles the sources. integration/packaging/docker/check-context verifies that these files suffice.
FROM ${BUILDER} AS build
WORKDIR /src
COPY Cargo.toml Cargo.lock Makefile ./
COPY scripts scripts
COPY proto proto
COPY docs/reference/corosync-conf.md docs/reference/
COPY services services
COPY cli cli
COPY integration integration
RUN make release
COPY docker/collect-programs docker/
RUN docker/collect-programs target/release /programs && strip --strip-unneeded /programs/*

# The node with programs compiled here: what is built when no target is named.
FROM base AS runtime
COPY --from=build /programs /usr/local/bin/
RUN for program in /usr/local/bin/*; do "$program" --version || exit 1; done
