#!/bin/sh
# The steps of host_network.rs, in the root and the network namespace of its node. A veth stands for each guest's tap.
set -eux
network() { pvenode network "$@"; }
reaches() { ip netns exec "$1" ping -c 1 -w 20 "$2"; }
state() {
    cat etc/network/interfaces /sys/class/net/bond0/bonding/mode /sys/class/net/*/mtu
    bridge -compressvlans vlan
    ip -4 -brief address | awk '{ print $1, $3 }' | sort
    sort /proc/net/vlan/config
}

# A switch with an address in three VLANs, at the other end of three NICs.
ip netns add switch
ip -n switch link add name core up type bridge
for number in 1 2 3; do
    ip link add "eno$number" type veth peer name "port$number" netns switch
    ip -n switch link set "port$number" master core up
done
for id in 10 20 30; do
    ip -n switch link add link core name "v$id" up type vlan id "$id"
    ip -n switch address add "10.0.$id.1/24" dev "v$id"
done

network create bond0 --type bond --slaves 'eno1 eno2' --bond-mode active-backup --bond-primary eno1
network create vmbr0 --type bridge --bridge-ports bond0 --bridge-vlan-aware --bridge-vids 10-20
network create storage --type vlan --vlan-raw-device vmbr0 --vlan-id 20 --cidr 10.0.20.2/24 --gateway 10.0.20.1
network create vmbr1 --type bridge --bridge-ports eno3
network apply --yes
reaches switch 10.0.20.2

# As guestd connects a tagged NIC to a VLAN-aware bridge, and to a plain one.
for id in 10 30; do
    ip netns add "guest$id"
    ip link add "tap1${id}i0" up address fe:ff:ff:ff:ff:ff type veth peer name eth0 netns "guest$id"
    ip -n "guest$id" address add "10.0.$id.9/24" dev eth0
    ip -n "guest$id" link set eth0 up
done
ip link set tap110i0 master vmbr0
bridge vlan del dev tap110i0 vid 1
bridge vlan add dev tap110i0 vid 10 pvid untagged
ip link add vmbr1v30 up type bridge
ip link add link eno3 name eno3.30 up master vmbr1v30 type vlan id 30
ip link set tap130i0 master vmbr1v30
vlans="$(bridge vlan show dev tap110i0)"

network set vmbr0 --bridge-vids 10-25
network set bond0 --slaves eno2 --bond-primary eno2
network apply --yes
grep -qx eno2 /sys/class/net/bond0/bonding/slaves
[ "$(bridge vlan show dev tap110i0)" = "$vlans" ]
before="$(state)"

network set storage --vlan-id 21
network set bond0 --bond-mode balance-xor --delete bond-primary --mtu 1400
network set vmbr0 --mtu 1400
network apply --yes 2>&1 | tee -a /dev/stderr | grep 'NETWORK_ROLLED_BACK.*the IPv4 gateway'
[ "$(state)" = "$before" ]
reaches switch 10.0.20.2
reaches guest10 10.0.10.1
reaches guest30 10.0.30.1
