# For an administrator: the firewall of the cluster, a node and a guest.
- hosts: vm
  tasks:
    - name: Enable the firewall
      community.proxmox.proxmox_cluster_firewall_options: {state: enabled, log_ratelimit: {burst: 10}}

    - name: Set the options of a node
      community.proxmox.proxmox_node_firewall_options: {node: hp2, tcpflags: true}

    - name: Create a security group
      community.proxmox.proxmox_cluster_firewall_security_group:
        name: web
        comment: Web servers
        purge_omitted_rule_fields: true
        rules: [{type: in, action: ACCEPT, macro: Web}]

    - name: Create an IP set
      community.proxmox.proxmox_firewall:
        ip_sets: [{name: office, cidrs: [{cidr: 192.0.2.0/24, comment: LAN}, {cidr: 192.0.2.7/32, nomatch: true}]}]

    - name: Add rules to a guest
      community.proxmox.proxmox_firewall:
        level: vm
        vmid: 100
        rules:
          - {pos: 0, type: group, action: web, enable: true}
          - {pos: 1, type: in, action: ACCEPT, source: +dc/office, proto: tcp, dport: "22", enable: true}
