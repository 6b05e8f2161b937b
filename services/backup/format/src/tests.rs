//! Round trips of every file, and damaged input for every reader.

use proptest::{prelude::*, test_runner::RngSeed};
use quorate_backup::Disk;

use crate::{
    Fault, Id,
    blob::{Blob, BlobKind, Codec, pack_bytes, pack_trailer},
    config,
    crypto::Key,
    document,
    index::{self, IndexBuilder, Pack},
    key_file::{Kdf, KeyFile},
    lock::Claim,
    snapshot::Snapshot,
    tree::{self, Node},
};

const KEY: Key = Key([7; 64]);

fn snapshot(text: &str) -> Snapshot {
    let disk = |name: &str, token| Disk {
        name: name.into(),
        volume: text.into(),
        bytes: 5,
        chunk_bytes: 1 << 19,
        token,
    };
    let (labels, disks) =
        ([("notes".into(), text.into())].into(), vec![disk("a", None), disk("b", Some(text.into()))]);
    Snapshot { time: 1_800_000_000, tree: Id::of(b""), revision: 3, bytes: 10, labels, disks }
}

fn documents() -> Vec<Vec<u8>> {
    let blob = Codec::new(&KEY).encode(BlobKind::Data, Id::of(b"a"), b"a").0;
    vec![
        snapshot("a b").encode("vm"),
        index::encode(vec![Pack { id: blob.id, blobs: vec![blob] }]),
        tree::encode(vec![Node::file("a", 0, 1, vec![blob.id]), Node::directory("b", 0, blob.id)]),
        Claim { time: 5, is_exclusive: true, hostname: "a".into(), username: "b".into(), pid: 9 }.encode(),
        KeyFile::encode(&Kdf::for_random_password(), &KEY, &KEY, 0),
        KEY.open(&config::encode(&KEY)).expect("the key is right"),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, rng_seed: RngSeed::Fixed(78), ..ProptestConfig::default() })]

    #[test]
    fn a_blob_round_trips_and_any_changed_bit_is_detected(
        part in prop::collection::vec(any::<u8>(), 1..200), repeats in 1_usize..20, bit in any::<usize>(),
    ) {
        let (plain, key) = (part.repeat(repeats), KEY);
        let mut codec = Codec::new(&key);
        let (blob, stored) = codec.encode(BlobKind::Data, Id::of(&plain), &plain);
        let mut stored = stored.to_vec();
        prop_assert_eq!(pack_bytes(&[blob]) as usize, stored.len() + pack_trailer(&key, &[blob]).len());
        prop_assert_eq!(&*codec.decode(&blob, &stored).unwrap(), &plain);
        prop_assert_eq!(codec.decode(&Blob { id: Id::default(), ..blob }, &stored), Err(Fault::Hash));
        let byte = bit / 8 % stored.len();
        stored[byte] ^= 1 << (bit % 8);
        prop_assert_eq!(codec.decode(&blob, &stored), Err(Fault::Mac));
    }

    #[test]
    fn any_text_survives_in_the_tags_of_a_snapshot(text in prop::collection::vec(prop_oneof![any::<char>(), Just(' '), Just(',')], 0..12)) {
        let snapshot = snapshot(&String::from_iter(text));
        prop_assert_eq!(Snapshot::parse(&snapshot.encode("vm")), Ok(Some(snapshot)));
    }

    #[test]
    fn no_authenticated_garbage_makes_a_reader_panic(
        which in 0_usize..6,
        edits in prop::collection::vec((any::<usize>(), 0_usize..3, prop::sample::select(&b"09-e\"\\{}[], =%\xff"[..])), 0..4),
        length in any::<u32>(),
    ) {
        let mut text = documents().swap_remove(which);
        let mut frame = KEY.open(&document::encode(&KEY, &text)).unwrap();
        for bytes in [&mut text, &mut frame] {
            for (at, removed, byte) in &edits {
                let at = at % bytes.len();
                bytes.splice(at..bytes.len().min(at + removed), [*byte]);
            }
        }
        let _ = (Snapshot::parse(&text), index::parse(&text), Claim::parse(&text), tree::safe_subtrees(&text));
        let _ = tree::parse(&text).map(|nodes| nodes.iter().map(|node| (node.name(), node.modified())).collect::<Vec<_>>());
        let _ = KeyFile::parse(&text).map(|file| (file.kdf.derive("a"), file.master(&KEY)));
        let _ = (config::verify(&KEY, &KEY.seal(&text)), document::decode(&KEY, &KEY.seal(&frame), 1000));
        let blob = Blob { id: Id::default(), kind: BlobKind::Data, offset: length, length: 0, uncompressed_length: length >> (length % 32) };
        prop_assert!(Codec::new(&KEY).decode(&blob, &KEY.seal(&frame[1..])).is_err());
    }

    #[test]
    fn the_index_finds_every_copy_and_keeps_the_types_apart(numbers in prop::collection::vec(0_u8..20, 0..40)) {
        let mut builder = IndexBuilder::default();
        for number in &numbers {
            let blob = Blob { id: Id::of(&[*number]), kind: BlobKind::Data, offset: 0, length: 1, uncompressed_length: 0 };
            builder.add(&Pack { id: blob.id, blobs: vec![blob] }).unwrap();
        }
        let index = builder.build();
        for number in 0..20 {
            let found = index.find(BlobKind::Data, &Id::of(&[number]));
            prop_assert_eq!(found.len(), numbers.iter().filter(|other| **other == number).count());
            prop_assert!(found.iter().all(|location| index.pack(location.pack) == Id::of(&[number])));
            prop_assert!(!index.contains(BlobKind::Tree, &Id::of(&[number])));
        }
    }
}

#[test]
fn a_document_that_expands_beyond_its_limit_is_rejected() {
    let file = document::encode(&KEY, &[b'{'; 1 << 20]);
    assert!(file.len() < 200 && document::decode(&KEY, &file, 1 << 20).is_ok());
    assert!(document::decode(&KEY, &file, 1000).is_err());
}

#[test]
fn a_key_file_cannot_demand_unbounded_work() {
    for (n, r, p) in [(1_u64 << 40, 8, 1), (1 << 18, 8, 200), (2, 1 << 19, 16), (16, 0, 0), (0, 1, 1)] {
        let file = format!(r#"{{"N":{n},"r":{r},"p":{p},"salt":"","data":""}}"#);
        assert!(KeyFile::parse(file.as_bytes()).unwrap().kdf.derive("a").is_err(), "{file}");
    }
}

#[test]
fn a_later_format_and_an_oversized_disk_are_rejected() {
    let text = String::from_utf8(snapshot("").encode("vm")).unwrap();
    assert_eq!(Snapshot::parse(text.replace("quorate 1", "quorate 2").as_bytes()), Err(Fault::Newer(2)));
    for disk in ["disk a 5 0", "disk a 9999999999999999 524288", "disk ../a 5 524288", "disk b 5 524288"] {
        assert!(Snapshot::parse(text.replace("disk a 5 524288", disk).as_bytes()).is_err(), "{disk}");
    }
}

#[test]
fn the_polynomial_of_restics_design_document_is_irreducible_and_a_product_is_not() {
    assert!(config::is_irreducible(0x0025_b468_838d_cb75));
    // (x^2 + x + 1)(x^51 + x^9 + 1) has no root.
    let factor: u64 = 1 << 51 | 1 << 9 | 1;
    assert!(!config::is_irreducible(factor << 2 ^ factor << 1 ^ factor));
}

#[test]
fn a_directory_that_could_lead_outside_is_not_safe_to_unpack() {
    let check = |nodes: &str| tree::safe_subtrees(format!(r#"{{"nodes":[{nodes}]}}"#).as_bytes());
    assert_eq!(check(r#"{"name":"a"},{"name":"b\\xff"},{"name":"b\\xfe"}"#), Ok(Vec::new()));
    for nodes in [
        r#"{"name":"a"},{"name":"\\x61"}"#,
        r#"{"name":".."}"#,
        r#"{"name":"a/b"}"#,
        r#"{"name":"a","Name":"b"}"#,
    ] {
        assert!(check(nodes).is_err(), "{nodes}");
    }
    assert_eq!(tree::unquote(r#"a\"\\\n\u00a0\xff"#).unwrap(), b"a\"\\\n\xc2\xa0\xff");
}
