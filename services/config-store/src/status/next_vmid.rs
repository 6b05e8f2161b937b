//! Finds a free VMID.

use std::collections::BTreeSet;

use config_store_core::Tree;
use quorate_daemon::status;
use quorate_formats::{
    datacenter::DatacenterConfig,
    guest::{creation, purge::excluded_from_jobs},
    paths::{DATACENTER_CFG, JOBS_CFG},
};
use quorate_types::{Reason, Vmid};
use tonic::{Code, Status};

/// Returns `requested` if it is free or, if that is 0, the [preferred](creation::preferred) free VMID in the range `next-id` that no backup job excludes.
pub(super) fn find(tree: &Tree, used: &BTreeSet<u32>, requested: u32) -> Result<u32, Status> {
    if requested != 0 {
        if let Err(error) = Vmid::try_from(requested) {
            return Err(status::plain(Code::InvalidArgument, Reason::VmidInvalid, error.to_string()));
        }
        if used.contains(&requested) {
            let message = format!("guest {requested} already exists; choose another VMID");
            return Err(status::error(
                Code::AlreadyExists,
                Reason::GuestExists,
                message,
                [("vmid", requested)],
            ));
        }
        return Ok(requested);
    }
    let read = |path: &str| {
        tree.lookup(path)
            .map(|entry| String::from_utf8_lossy(entry.content()).into_owned())
            .unwrap_or_default()
    };
    let range = DatacenterConfig::parse(&read(DATACENTER_CFG)).next_ids();
    let excluded: BTreeSet<u32> =
        excluded_from_jobs(&read(JOBS_CFG)).into_iter().map(|(vmid, _)| vmid).collect();
    let mut free = range.clone().filter(|vmid| !used.contains(vmid));
    let records = tree.get(&creation::DIRECTORY.parse().expect("a constant path is valid"));
    let version = |vmid: u32| Some(tree.child(records?.inode(), &format!("{vmid}.json"))?.head().version);
    creation::preferred(free.clone().filter(|vmid| !excluded.contains(vmid)), version)
        .or_else(|| free.next())
        .ok_or_else(|| {
            let message = format!(
                "no VMID from {} up to {} is free; widen 'next-id' in datacenter.cfg",
                range.start, range.end
            );
            status::plain(Code::ResourceExhausted, Reason::ResourceExhausted, message)
        })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use config_store_core::{Expect, Operation};

    use super::*;

    #[test]
    fn the_lowest_free_vmid_of_the_configured_range_is_found() {
        let (mut tree, used) = (Tree::new(), BTreeSet::from([100, 102, 200, 201]));
        let code = |tree: &Tree, requested| find(tree, &used, requested).map_err(|status| status.code());
        assert_eq!(code(&tree, 0), Ok(101));
        assert_eq!(code(&tree, 103), Ok(103));
        assert_eq!(code(&tree, 102), Err(Code::AlreadyExists));
        assert_eq!(code(&tree, 99), Err(Code::InvalidArgument));

        let mut directory = String::new();
        for name in creation::DIRECTORY.split('/') {
            directory = format!("{directory}/{name}");
            let path = directory.trim_start_matches('/').parse().unwrap();
            tree.apply(0, 1, &Operation::Mkdir { path }).unwrap();
        }
        let path = creation::path(Vmid::try_from(101).unwrap()).parse().unwrap();
        tree.apply(0, 1, &Operation::Put { path, expect: Expect::Any, content: Bytes::new() }).unwrap();
        assert_eq!((code(&tree, 0), code(&tree, 101)), (Ok(103), Ok(101)), "a destroyed guest had 101");

        let content = Bytes::from_static(b"next-id: lower=200,upper=202\n");
        let put = Operation::Put { path: DATACENTER_CFG.parse().unwrap(), expect: Expect::Any, content };
        tree.apply(0, 1, &put).unwrap();
        assert_eq!(code(&tree, 0), Err(Code::ResourceExhausted));
    }
}
