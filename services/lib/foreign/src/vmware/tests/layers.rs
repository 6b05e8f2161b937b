//! The layers of a disk give the data that the guest wrote, and that `qemu-img` reads.

use std::{fs, process::Command};

use proptest::prelude::*;

use super::{path, seeded};
use crate::vmware::{
    Change, Error, Layer, LayerFormat, LayerReader, Pass,
    layer::writer::{self, BLOCK, BlockChange},
};

/// More than one table of either format, and not a multiple of a grain.
const DISK_BYTES: usize = (16 << 20) + 5 * BLOCK + 512;
const DELTAS: [LayerFormat; 2] = [LayerFormat::VmfsSparse, LayerFormat::SeSparse];

fn write(format: LayerFormat, disk_bytes: usize, changes: &[BlockChange]) -> Vec<u8> {
    let write = if format == LayerFormat::SeSparse { writer::se_sparse } else { writer::vmfs_sparse };
    write(disk_bytes, changes)
}

/// Applies a file to `disk` in pieces of `piece` bytes. Returns the number of passes.
fn read(format: LayerFormat, file: &[u8], piece: usize, disk: &mut [u8]) -> Result<usize, Error> {
    let layer = Layer { file: path("delta.vmdk"), format, disk_bytes: disk.len() as u64 };
    let mut reader = LayerReader::new(layer, file.len() as u64)?;
    for pass in 1..=4 {
        for piece in file.chunks(piece) {
            for change in reader.feed(piece)? {
                match change {
                    Change::Write { offset, data } => {
                        disk[offset as usize..][..data.len()].copy_from_slice(data)
                    }
                    Change::Zero { offset, bytes } => disk[offset as usize..][..bytes as usize].fill(0),
                }
            }
        }
        if reader.finish()? == Pass::Complete {
            return Ok(pass);
        }
    }
    panic!("the reader wants a fifth pass");
}

/// A block in which each sector differs from all others.
fn block(index: usize, generation: u8) -> BlockChange {
    let sector = |number: usize| [&number.to_le_bytes()[..7], &[generation]].concat().repeat(64);
    (index, Some((0..8).map(|number| sector(index * 8 + number)).collect::<Vec<_>>().concat()))
}

fn changes() -> impl Strategy<Value = Vec<BlockChange>> {
    let index = prop_oneof![0..6_usize, 510..514_usize, 4094..4102_usize];
    let change = (index, prop::option::weighted(0.8, any::<u8>()));
    prop::collection::vec(
        change.prop_map(|(index, data)| data.map_or((index, None), |data| block(index, data))),
        0..24,
    )
}

#[test]
fn qemu_img_reads_the_same_from_a_chain_of_both_formats() {
    if !test_support::skip::has_qemu() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut disk = vec![0xbb; DISK_BYTES];
    fs::write(dir.path().join("0-flat"), &disk).unwrap();
    let base =
        format!("CID=0\nparentCID=ffffffff\ncreateType=\"vmfs\"\nRW {} VMFS \"0-flat\"\n", DISK_BYTES / 512);
    fs::write(dir.path().join("0.vmdk"), base).unwrap();
    // The second has more than 4096 grains, whose indexes need both parts of an entry.
    let first = (0..4102).rev().step_by(7).map(|index| block(index, 1)).collect::<Vec<_>>();
    let second = (2..4102).map(|index| block(index, 2)).collect();
    let third = vec![block(4101, 3), (8, None), (9, None), block(11, 3), (11, None)];
    let layers =
        [(DELTAS[0], "VMFSSPARSE", first), (DELTAS[1], "SESPARSE", second), (DELTAS[1], "SESPARSE", third)];
    for (id, (format, kind, changes)) in (1..).zip(layers) {
        let (name, parent) = (format!("{id}-delta"), format!("{}.vmdk", id - 1));
        let file = write(format, DISK_BYTES, &changes);
        assert_eq!(read(format, &file, 1 << 20, &mut disk), Ok(1));
        fs::write(dir.path().join(&name), file).unwrap();
        let descriptor = writer::descriptor(kind, &name, DISK_BYTES, id, (&parent, id - 1));
        fs::write(dir.path().join(format!("{id}.vmdk")), descriptor).unwrap();
        let mut convert = Command::new("qemu-img");
        convert.args(["convert", "-f", "vmdk", "-O", "raw", &format!("{id}.vmdk"), "raw"]);
        assert!(convert.current_dir(&dir).status().unwrap().success());
        assert!(fs::read(dir.path().join("raw")).unwrap() == disk, "layer {id} differs");
    }
}

#[test]
fn a_table_behind_its_data_takes_another_pass() {
    let mut file = write(LayerFormat::VmfsSparse, BLOCK, &[block(0, 1)]);
    let moved = (file.len() / 512) as u32;
    file.extend_from_within(2560..2560 + 16384);
    file[2048..2052].copy_from_slice(&moved.to_le_bytes());
    let mut disk = vec![0; BLOCK];
    assert_eq!(read(LayerFormat::VmfsSparse, &file, 1000, &mut disk), Ok(2));
    assert_eq!(Some(disk), block(0, 1).1);
}

#[test]
fn a_delta_of_esxi_8_is_accepted() {
    let mut file = write(LayerFormat::SeSparse, BLOCK, &[block(0, 1)]);
    file[49] = 2;
    assert_eq!(read(LayerFormat::SeSparse, &file, 512, &mut [0; BLOCK]), Ok(1));
}

#[test]
fn an_unclean_damaged_or_truncated_delta_is_rejected_by_name() {
    let [vmfs_sparse, se_sparse] = DELTAS;
    for (format, offset, byte, reason) in [
        (vmfs_sparse, 0, b'K', "no vmfsSparse header"),
        (vmfs_sparse, 12, 9, "disagree about the size"),
        (vmfs_sparse, 1648, 1, "not closed cleanly"),
        (vmfs_sparse, 2560, 38, "share a sector"),
        (se_sparse, 40, 1, "unknown version"),
        (se_sparse, 512 + 24, 1, "not closed cleanly"),
        (se_sparse, 1024 + 7, 0x20, "unknown kind of directory entry"),
        (se_sparse, 1536 + 7, 0x40, "unknown kind of table entry"),
        (se_sparse, 1536, 1, "beyond its end"),
    ] {
        let mut file = write(format, BLOCK, &[block(0, 1)]);
        file[offset] = byte;
        let error = read(format, &file, 512, &mut [0; BLOCK]).unwrap_err().to_string();
        assert!(error.contains("/vm/delta.vmdk: ") && error.contains(reason), "{reason}: {error}");
    }
    for format in DELTAS {
        let file = write(format, BLOCK, &[block(0, 1)]);
        let error = read(format, &file[..file.len() - 1], 512, &mut [0; BLOCK]).unwrap_err();
        assert!(error.reason.contains("truncated"), "{error}");
    }
}

#[test]
fn a_stream_must_have_the_announced_length() {
    let layer = Layer { file: path("flat.vmdk"), format: LayerFormat::Flat, disk_bytes: 512 };
    assert!(LayerReader::new(layer.clone(), 511).is_err());
    let mut reader = LayerReader::new(layer, 512).unwrap();
    assert_eq!(reader.feed(&[7; 500]).unwrap(), [Change::Write { offset: 0, data: &[7; 500] }]);
    assert!(reader.finish().unwrap_err().reason.contains("ended after 500 of 512 bytes"));
    assert!(reader.feed(&[7; 13]).unwrap_err().reason.contains("has grown"));
}

proptest! {
    #![proptest_config(seeded(48))]

    #[test]
    fn a_delta_gives_the_last_write_of_each_block_in_pieces_of_any_size(
        format in prop::sample::select(&DELTAS[..]),
        changes in changes(),
        piece in 100..70_000_usize,
    ) {
        let (mut disk, mut expected) = (vec![0xbb; DISK_BYTES], vec![0xbb; DISK_BYTES]);
        writer::apply(&mut expected, &changes);
        prop_assert_eq!(read(format, &write(format, DISK_BYTES, &changes), piece, &mut disk), Ok(1));
        prop_assert!(disk == expected);
    }
}

proptest! {
    #![proptest_config(seeded(512))]

    #[test]
    fn a_damaged_delta_never_writes_outside_the_disk(
        format in prop::sample::select(&DELTAS[..]),
        edits in prop::collection::vec(
            (prop::sample::select(vec![8, 16, 80, 128, 136, 144, 192, 1024, 1536, 2048, 2560]), 0..16_usize, any::<u8>()),
            1..4,
        ),
    ) {
        let mut file = write(format, 3 * BLOCK, &[block(2, 1), (1, None), block(0, 1)]);
        for (field, offset, byte) in edits {
            file[field + offset] = byte;
        }
        let _ = read(format, &file, 3000, &mut [0; 3 * BLOCK]);
    }
}
