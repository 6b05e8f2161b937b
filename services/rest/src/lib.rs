//! The REST API of Proxmox VE.
