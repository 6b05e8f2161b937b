# The image of a node: the daemons, their supervisor, and pvecm. The build context is the top of the repository.
#
#   docker build -f docker/Dockerfile -t quorate .                       compiles inside of the builder
#   docker build -f docker/Dockerfile -t quorate --target prebuilt .     packs target/release of this host, seconds
#
# Without a registry, or with one of your own: --build-arg BASE=IMAGE, --build-arg BUILDER=IMAGE. A base out of nothing but Debian's
# packages: debootstrap --variant=minbase bookworm DIR, then tar -C DIR -c . | docker import - quorate-base
#
# `prebuilt` wants programs that `make release` made on Debian 12 for the same processor: the image has Debian 12's libraries.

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
COPY target/release/quorate-node target/release/membershipd target/release/quorumd target/release/configd target/release/gatewayd \
    target/release/guestd target/release/migrationd target/release/had target/release/quorate-guard target/release/filterd \
    target/release/pvecm target/release/qm target/release/pct target/release/pveam target/release/pvenode target/release/pvesh target/release/pvesm target/release/pveum target/release/ha-manager target/release/pve-firewall \
    target/release/vzdump target/release/qmrestore target/release/clusterd /usr/local/bin/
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
RUN make release
RUN cd target/release && strip --strip-unneeded quorate-node membershipd quorumd configd gatewayd guestd migrationd had \
    quorate-guard filterd clusterd pvecm qm pct pveam pvenode pvesh pvesm pveum ha-manager pve-firewall vzdump qmrestore

# The node with programs compiled here: what is built when no target is named.
FROM base AS runtime
COPY --from=build /src/target/release/quorate-node /src/target/release/membershipd /src/target/release/quorumd \
    /src/target/release/configd /src/target/release/gatewayd /src/target/release/guestd /src/target/release/migrationd \
    /src/target/release/had /src/target/release/quorate-guard /src/target/release/filterd /src/target/release/pvecm \
    /src/target/release/qm /src/target/release/pct /src/target/release/pveam /src/target/release/pvenode /src/target/release/pvesh /src/target/release/pvesm /src/target/release/pveum /src/target/release/ha-manager /src/target/release/pve-firewall \
    /src/target/release/vzdump /src/target/release/qmrestore /src/target/release/clusterd /usr/local/bin/
RUN for program in /usr/local/bin/*; do "$program" --version || exit 1; done
