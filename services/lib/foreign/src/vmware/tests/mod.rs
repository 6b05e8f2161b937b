//! Tests of the readers of ESXi's files.

mod chains;
mod layers;
mod vim_cmd;
mod vmx;

use proptest::{prelude::*, test_runner::RngSeed};

use super::DatastorePath;

fn path(name: &str) -> DatastorePath {
    format!("/vmfs/volumes/ds 1/vm/{name}").parse().unwrap()
}

fn seeded(cases: u32) -> ProptestConfig {
    ProptestConfig { cases, rng_seed: RngSeed::Fixed(80), ..ProptestConfig::default() }
}

/// The text with a few of its ranges replaced.
fn mutated(text: &'static str) -> impl Strategy<Value = Vec<u8>> {
    let edit = (any::<prop::sample::Index>(), 0..12_usize, "[\"|=#:./\\[\\] \n0-9a-fü-]{0,6}");
    prop::collection::vec(edit, 1..4).prop_map(move |edits| {
        let mut bytes = text.as_bytes().to_vec();
        for (at, length, new) in edits {
            let start = at.index(bytes.len());
            bytes.splice(start..bytes.len().min(start + length), new.bytes());
        }
        bytes
    })
}

proptest! {
    #![proptest_config(seeded(512))]

    #[test]
    fn no_name_resolves_to_a_file_outside_the_datastores(name in "(/|\\.\\.|\\.|a|/vmfs/volumes/|\n|'){0,8}") {
        if let Ok(resolved) = path("vm.vmx").resolve(&name) {
            let resolved = resolved.as_str();
            prop_assert!(resolved.starts_with("/vmfs/volumes/") && !resolved.contains('\n'));
            prop_assert!(resolved.split('/').all(|part| part != ".."));
        }
    }
}
