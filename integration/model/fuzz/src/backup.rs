//! No file of a backup repository makes a reader panic, and what is read is written so that it reads as the same.
//!
//! The input is the plaintext, because a compromised node has the key.

use backup_format::{
    Id,
    blob::{Blob, BlobKind, Codec},
    config,
    crypto::Key,
    document,
    index::{self, IndexBuilder, Pack},
    key_file::{Kdf, KeyFile},
    lock::Claim,
    snapshot::{Snapshot, is_valid_disk},
    tree::{self, Node},
};

use crate::heap;

const KEY: Key = Key([7; 64]);
/// The most bytes to which the input may expand.
const LIMIT: u32 = 1 << 16;

/// See the module.
pub fn check(input: &[u8]) {
    heap::within((1 << 20) + 512 * input.len(), || {
        if let Ok(Some(snapshot)) = Snapshot::parse(input) {
            assert!(snapshot.disks.iter().all(is_valid_disk));
            // A year before 1 has no notation in restic.
            if snapshot.time >= 0 {
                assert_eq!(Snapshot::parse(&snapshot.encode("vm")), Ok(Some(snapshot)));
            }
        }
        if let Ok(packs) = index::parse(input) {
            let mut builder = IndexBuilder::default();
            packs.iter().for_each(|pack| builder.add(pack).expect("the input is small"));
            let table = builder.build();
            assert!(
                packs.iter().flat_map(|pack| &pack.blobs).all(|blob| table.contains(blob.kind, &blob.id))
            );
            assert_eq!(index::parse(&index::encode(packs.clone())), Ok(packs));
        }
        if let Ok(nodes) = tree::parse(input) {
            let is_safe = tree::safe_subtrees(input).is_ok();
            for node in nodes {
                let _ = node.modified();
                assert!(!is_safe || node.name() != ".." && !node.name().contains('/'));
            }
        }
        let _ = (Claim::parse(input), KeyFile::parse(input).map(|file| file.master(&KEY)));
        let (key, sealed) = (KEY, KEY.seal(input));
        let _ = (config::verify(&key, &sealed), key.open(input));
        assert!(
            document::decode(&key, &sealed, LIMIT.into())
                .ok()
                .is_none_or(|json| json.len() <= LIMIT as usize)
        );
        assert!(Codec::new(&key).decode(&blob(), &sealed).is_err(), "no input has this hash");
    });
}

fn blob() -> Blob {
    Blob { id: Id::default(), kind: BlobKind::Data, offset: 0, length: 40, uncompressed_length: LIMIT }
}

/// One plaintext of each type.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let id = Id::default();
    let tags =
        r#"["quorate 1","revision 2","disk scsi0 1048576 524288 =local:a =token","label notes =a%20b"]"#;
    let compressed = KEY.open(&document::encode(&KEY, &[b'{'; 100])).expect("the key is right");
    vec![
        format!(r#"{{"time":"2027-01-08T20:00:00Z","tree":"{id}","tags":{tags}}}"#).into_bytes(),
        index::encode(vec![Pack { id, blobs: vec![blob()] }]),
        tree::encode(vec![Node::file(r"a\x41", 0, 1, vec![id]), Node::directory("b", 0, id)]),
        Claim { time: 5, is_exclusive: true, hostname: "a".into(), username: "b".into(), pid: 9 }.encode(),
        KeyFile::encode(&Kdf::for_random_password(), &KEY, &KEY, 0),
        compressed[1..].to_vec(),
        compressed,
    ]
}
