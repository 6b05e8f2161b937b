# Deletes the guests of deploy.yml.
- hosts: all
  tasks:
    - when: inventory_hostname == "vm"
      block:
        - name: Read the VM
          community.proxmox.proxmox_vm_info: {vmid: "{{ clone }}"}
          register: info

        # The VM has no operating system, so the shutdown ends in a forced stop.
        - name: Stop the VM
          community.proxmox.proxmox_kvm: {vmid: "{{ clone }}", state: stopped, force: true, timeout: 2}
          when: info.proxmox_vms | length > 0

        - name: Delete the VMs
          community.proxmox.proxmox_kvm: {vmid: "{{ item }}", state: absent, purge: true, timeout: 60}
          loop: ["{{ clone }}", "{{ base }}"]

    - name: Delete the containers
      community.proxmox.proxmox: {vmid: "{{ item }}", state: absent, force: true, purge: true, timeout: 60}
      loop: ["{{ clone }}", "{{ base }}"]
      when: inventory_hostname == "container"
