//! The table of the VMs that have a QEMU process.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use quorate_types::Vmid;

use crate::{leftover::HungVm, vm::Vm};

/// The VMs that have a QEMU process on this node.
#[derive(Debug, Default)]
pub struct Vms {
    running: Mutex<BTreeMap<Vmid, Arc<Vm>>>,
    /// QEMU processes that do not respond on QMP.
    hung: Mutex<BTreeMap<Vmid, Arc<HungVm>>>,
}

impl Vms {
    /// The VM, if it is running.
    pub fn get(&self, vmid: Vmid) -> Option<Arc<Vm>> {
        self.running.lock().get(&vmid).cloned()
    }

    /// All running VMs.
    pub fn all(&self) -> Vec<Arc<Vm>> {
        self.running.lock().values().cloned().collect()
    }

    /// Adds a VM to the running ones.
    pub fn register(&self, vm: Arc<Vm>) {
        self.running.lock().insert(vm.vmid, vm);
    }

    /// Removes a VM whose process has exited.
    pub fn unregister(&self, vmid: Vmid) {
        self.running.lock().remove(&vmid);
    }

    /// Marks a QEMU as hung, or clears the mark.
    pub fn set_hung(&self, vmid: Vmid, hung: Option<Arc<HungVm>>) {
        match hung {
            Some(hung) => drop(self.hung.lock().insert(vmid, hung)),
            None => drop(self.hung.lock().remove(&vmid)),
        }
    }

    /// The VMs whose QEMU is hung.
    pub fn hung_vmids(&self) -> Vec<Vmid> {
        self.hung.lock().keys().copied().collect()
    }

    /// The guest's QEMU, if it is hung.
    pub fn hung(&self, vmid: Vmid) -> Option<Arc<HungVm>> {
        self.hung.lock().get(&vmid).cloned()
    }
}
