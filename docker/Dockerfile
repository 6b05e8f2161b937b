# The image of a node: the daemons, their supervisor, and pvecm. The build context is the top of the repository.
#
#   docker build -f docker/Dockerfile -t quorate .                       compiles inside of the builder, up to half an hour
#   docker build -f docker/Dockerfile -t quorate --target prebuilt .     packs target/debug of this host, seconds
#
# Without a registry, or with one of your own: --build-arg BASE=IMAGE, --build-arg BUILDER=IMAGE. A base out of nothing but Debian's
# packages: debootstrap --variant=minbase bookworm DIR, then tar -C DIR -c . | docker import - quorate-base
#
# `prebuilt` wants programs that `make build` made on Debian 12 for the same processor: the image has Debian 12's libraries.

ARG BASE=debian:bookworm-slim
ARG BUILDER=rust:1.95-bookworm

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

# The node with the programs of this host.
FROM base AS prebuilt
COPY target/debug/quorate-node target/debug/membershipd target/debug/quorumd target/debug/configd target/debug/gatewayd \
    target/debug/guestd target/debug/migrationd target/debug/had target/debug/quorate-guard target/debug/filterd \
    target/debug/pvecm target/debug/qm target/debug/pct target/debug/ha-manager target/debug/pve-firewall \
    target/debug/vzdump target/debug/qmrestore /usr/local/bin/
# A program that lacks a library fails here and not on the first start.
RUN for program in /usr/local/bin/*; do "$program" --version || exit 1; done

# The compiler, and what it makes of the sources.
FROM ${BUILDER} AS build
WORKDIR /src
COPY Cargo.toml Cargo.lock Makefile ./
COPY scripts scripts
COPY proto proto
COPY docs/operations/corosync-conf.md docs/operations/
COPY services services
COPY cli cli
COPY integration integration
RUN make build
# Without what only a debugger wants: a third of the size.
RUN cd target/debug && strip --strip-unneeded quorate-node membershipd quorumd configd gatewayd guestd migrationd had \
    quorate-guard filterd pvecm qm pct ha-manager pve-firewall vzdump qmrestore

# The node with programs compiled here: what is built when no target is named.
FROM base AS runtime
COPY --from=build /src/target/debug/quorate-node /src/target/debug/membershipd /src/target/debug/quorumd \
    /src/target/debug/configd /src/target/debug/gatewayd /src/target/debug/guestd /src/target/debug/migrationd \
    /src/target/debug/had /src/target/debug/quorate-guard /src/target/debug/filterd /src/target/debug/pvecm \
    /src/target/debug/qm /src/target/debug/pct /src/target/debug/ha-manager /src/target/debug/pve-firewall \
    /src/target/debug/vzdump /src/target/debug/qmrestore /usr/local/bin/
RUN for program in /usr/local/bin/*; do "$program" --version || exit 1; done
