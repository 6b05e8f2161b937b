- name: Create a container
  community.proxmox.proxmox:
    node: hp1
    vmid: "{{ base }}"
    hostname: ct-base
    pool: "{{ pool }}"
    ostemplate: "{{ storage }}:vztmpl/busybox.tar"
    storage: "{{ storage }}"
    disk: "{{ storage }}:0.016"
    memory: 32
    password: "{{ guest_password }}"
    netif: {net0: "name=eth0,bridge=vmbr0,ip=192.0.2.6/24"}
    tags: [base, play]
    update: false
    timeout: 60

- name: Clone the container
  community.proxmox.proxmox:
    {node: hp1, vmid: "{{ clone }}", clone: "{{ base }}", hostname: ct-web, pool: "{{ pool }}", storage: "{{ storage }}", timeout: 60}

- name: Read the container
  community.proxmox.proxmox_vm_info: {name: ct-web}
  register: info

- name: Configure the container
  community.proxmox.proxmox:
    node: "{{ info.proxmox_vms[0].node }}"
    hostname: ct-web
    update: true
    memory: 48
    cores: 1
    netif: {net0: "name=eth0,bridge=vmbr0,ip=192.0.2.7/24"}
    tags: [play, web]

- name: Start the container
  community.proxmox.proxmox: {hostname: ct-web, state: started, timeout: 60}

- name: Snapshot the container
  community.proxmox.proxmox_snap: {hostname: ct-web, snapname: deployed, timeout: 60}

# The collection has no module that migrates a container.
- when: info.proxmox_vms[0].node != "hp2"
  vars:
    api: "https://{{ lookup('env', 'PROXMOX_HOST') }}:8006/api2/json/nodes/{{ info.proxmox_vms[0].node }}"
  module_defaults:
    ansible.builtin.uri:
      ca_path: "{{ lookup('env', 'PROXMOX_CA_PATH') }}"
      headers:
        Authorization: "PVEAPIToken={{ lookup('env', 'PROXMOX_TOKEN_ID') }}={{ lookup('env', 'PROXMOX_TOKEN_SECRET') }}"
  block:
    - name: Migrate the container
      ansible.builtin.uri: {url: "{{ api }}/lxc/{{ clone }}/migrate", method: POST, body_format: json, body: {target: hp2, restart: true}}
      register: migration
      changed_when: true

    - name: Wait for the migration
      ansible.builtin.uri: {url: "{{ api }}/tasks/{{ migration.json.data | urlencode }}/status"}
      register: task
      until: task.json.data.status == "stopped"
      retries: 30
      delay: 2
      failed_when: task.json.data.exitstatus | default("OK") != "OK"
