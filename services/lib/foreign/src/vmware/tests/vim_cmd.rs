//! The output of `vim-cmd`.

use proptest::prelude::*;

use super::{mutated, path, seeded};
use crate::vmware::vim_cmd::{self, Power};

const LIST: &str = "Skipping invalid VM '3'
Vmid       Name                  File                Guest OS      Version   Annotation
7      mail           [ds 1] vm/mail.vmx          otherGuest64     vmx-19    first line
2 more lines
of notes
12     a [b] it's c   [ds 1] vm/a [b] it's.vmx    ubuntu64Guest    vmx-08
";
const SUMMARY: &str = "Listsummary:
(vim.vm.Summary) {
   runtime = (vim.vm.RuntimeInfo) {
      powerState = \"poweredOn\",
   },
   guest = (vim.vm.Summary.GuestSummary) {
      toolsRunningStatus = \"guestToolsNotRunning\",
   },
   config = (vim.vm.Summary.ConfigSummary) {
      vmPathName = \"[ds 1] vm/mail.vmx\",
   },
}";

#[test]
fn the_list_gives_each_vm_with_its_file() {
    let found = vim_cmd::registrations(LIST).unwrap();
    let found: Vec<_> = found.iter().map(|vm| (vm.id, vm.name.as_str(), vm.file.clone())).collect();
    assert_eq!(found, [(7, "mail", path("mail.vmx")), (12, "a [b] it's c", path("a [b] it's.vmx"))]);
    assert!(vim_cmd::registrations("Failed to login").is_err());
}

#[test]
fn a_summary_counts_only_for_the_expected_file_and_if_it_is_unambiguous() {
    assert_eq!(vim_cmd::power(SUMMARY, &path("mail.vmx")), Ok(Power::On));
    assert!(!vim_cmd::has_running_tools(SUMMARY));
    assert!(vim_cmd::power(SUMMARY, &path("other.vmx")).is_err());
    let forged = format!("{SUMMARY}\npowerState = \"poweredOff\",");
    assert!(vim_cmd::power(&forged, &path("mail.vmx")).is_err());
}

#[test]
fn only_an_entry_that_powers_the_vm_on_is_an_autostart() {
    let entry = |id, action| format!("key = 'vim.VirtualMachine:{id}', \n  startAction = \"{action}\", \n");
    let output = entry(1, "none") + &entry(12, "powerOn");
    assert_eq!([1, 2, 12].map(|id| vim_cmd::has_autostart(&output, id)), [false, false, true]);
}

proptest! {
    #![proptest_config(seeded(256))]

    #[test]
    fn no_output_makes_a_reader_panic(list in mutated(LIST), summary in mutated(SUMMARY)) {
        let _ = vim_cmd::registrations(&String::from_utf8_lossy(&list));
        let power = vim_cmd::power(&String::from_utf8_lossy(&summary), &path("mail.vmx"));
        prop_assert_ne!(power, Ok(Power::Off));
    }
}
