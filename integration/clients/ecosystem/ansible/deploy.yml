# Creates a VM and a container, and clones each. The clones are configured, started, snapshotted, migrated and backed up.
- hosts: all
  tasks:
    - ansible.builtin.include_tasks: "{{ inventory_hostname }}.yml"

    - name: List the backups
      community.proxmox.proxmox_storage_contents_info: {node: hp2, storage: "{{ storage }}", content: backup, vmid: "{{ clone }}"}
      register: backups

    # The module backs up whenever it runs.
    - name: Back up
      community.proxmox.proxmox_backup: {mode: include, vmids: ["{{ clone }}"], storage: "{{ storage }}", wait: true, wait_timeout: 90}
      when: backups.proxmox_storage_content | length == 0
