# One local host per kind of guest, so that the two run in parallel.
# The modules take their credentials from PROXMOX_* environment variables.
all:
  hosts:
    vm: {base: 200, clone: 201}
    container: {base: 210, clone: 211}
  vars:
    ansible_connection: local
    ansible_python_interpreter: "{{ ansible_playbook_python }}"
    pool: dev
    storage: shared
