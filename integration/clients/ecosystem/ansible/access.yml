# For an administrator: a pool, and a user whose token can manage the guests of that pool and nothing else.
- hosts: vm
  tasks:
    - name: Create the pool
      community.proxmox.proxmox_pool: {poolid: "{{ pool }}", comment: Development}

    - name: Create the role
      community.proxmox.proxmox_role:
        roleid: Developer
        privs:
          [Datastore.AllocateSpace, Datastore.Audit, Pool.Audit, SDN.Use, VM.Allocate, VM.Audit, VM.Backup, VM.Clone,
           VM.Config.CDROM, VM.Config.CPU, VM.Config.Cloudinit, VM.Config.Disk, VM.Config.HWType, VM.Config.Memory,
           VM.Config.Network, VM.Config.Options, VM.Migrate, VM.PowerMgmt, VM.Snapshot]

    - name: Create the user and the token
      community.proxmox.proxmox_user:
        userid: alice@pve
        email: alice@example.org
        tokens: [{tokenid: ansible, privsep: false}]
      register: user

    - name: Save the secret
      ansible.builtin.copy: {content: "{{ user.secrets.ansible }}", dest: "{{ secret_file }}", mode: "0600"}
      when: user is changed

    - name: Grant the role
      community.proxmox.proxmox_access_acl: {path: "{{ item }}", roleid: Developer, type: user, ugid: alice@pve}
      loop: ["/pool/{{ pool }}", "/storage/{{ storage }}", /sdn/zones/localnetwork/vmbr0]
