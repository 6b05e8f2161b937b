plugin: community.proxmox.proxmox
url: https://hp2:8006
want_facts: true
qemu_extended_statuses: true
want_proxmox_nodes_ansible_host: true
api_timeout: 60
