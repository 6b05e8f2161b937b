- name: Create a VM
  community.proxmox.proxmox_kvm:
    node: hp1
    vmid: "{{ base }}"
    name: vm-base
    pool: "{{ pool }}"
    memory: 16
    kvm: false
    vga: none
    virtio: {virtio0: "{{ storage }}:0,import-from={{ storage }}:import/counter.raw,format=qcow2"}
    ide: {ide2: "{{ storage }}:cloudinit"}
    net: {net0: "virtio,bridge=vmbr0"}
    timeout: 60

- name: Clone the VM
  community.proxmox.proxmox_kvm: {node: hp1, clone: vm-base, newid: "{{ clone }}", name: vm-web, pool: "{{ pool }}", format: qcow2, timeout: 60}

- name: Read the VM
  community.proxmox.proxmox_vm_info: {name: vm-web, config: pending}
  register: info

# With `update`, the module always reports a change.
- name: Configure the VM
  community.proxmox.proxmox_kvm:
    node: "{{ info.proxmox_vms[0].node }}"
    name: vm-web
    update: true
    memory: 24
    tags: [play, web]
    cipassword: "{{ guest_password }}"
  when: info.proxmox_vms[0].config.memory != "24" or info.proxmox_vms[0].config.tags != "play;web"

- name: Add a NIC
  community.proxmox.proxmox_nic: {name: vm-web, interface: net1, bridge: vmbr0, link_down: true}

- name: Resize the disk
  community.proxmox.proxmox_disk: {name: vm-web, disk: virtio0, size: 4M, state: resized}

- name: Start the VM
  community.proxmox.proxmox_kvm: {name: vm-web, state: started, timeout: 60}

- name: Snapshot the VM
  community.proxmox.proxmox_snap: {hostname: vm-web, snapname: deployed, description: From the play, timeout: 60}

- name: Migrate the VM
  community.proxmox.proxmox_kvm: {name: vm-web, node: hp2, migrate: true, timeout: 60}
