//! A `dir` storage: the settings that shape new images, and the images that it rejects.

use std::{
    io::{Read as _, Write as _},
    process::{Command, Stdio},
};

use quorate_formats::guest::{VolumeId, volume::Format};
use quorate_storage::Name;

use crate::support::{MIB, Node, assert_fails, next};

#[test]
fn new_images_follow_the_format_and_preallocation_of_their_storage() {
    if !test_support::skip::has_qemu() {
        return;
    }
    let node = Node::new();
    for (settings, wanted, format, is_reserved) in [
        ("", None, Format::Raw, false),
        ("\tformat qcow2\n", None, Format::Qcow2, false),
        ("\tformat qcow2\n\tpreallocation metadata\n", Some(Format::Raw), Format::Raw, false),
        ("\tpreallocation full\n", None, Format::Raw, true),
        ("\tpreallocation falloc\n", Some(Format::Qcow2), Format::Qcow2, true),
    ] {
        let plugin = node.activate(&format!("dir: s\n\tpath /s\n{settings}"), &[]).unwrap();
        let volume = plugin.allocate(&next(100, wanted), 4 * MIB).unwrap();
        let usage = plugin.describe(&volume).unwrap();
        let found = (volume.format(), usage.virtual_bytes, usage.allocated_bytes >= 4 * MIB);
        assert_eq!(found, (format, 4 * MIB, is_reserved), "{settings}");
    }
}

#[test]
fn the_names_of_block_storages_reach_no_file() {
    let node = Node::new();
    let plugin = node.activate("dir: s\n\tpath /s\n", &[]).unwrap();
    let volume: VolumeId = "s:vm-100-disk-0".parse().unwrap();
    assert_fails(plugin.allocate(&Name::Exact(volume.clone()), MIB), "its storage holds files");
    assert_fails(plugin.describe(&volume), "its storage holds files");
    assert_fails(plugin.open(&volume), "its storage holds files");
    assert_fails(plugin.free(&volume), "its storage holds files");
    assert_fails(plugin.allocate(&next(100, Some(Format::Subvol)), MIB), "no subvolumes");
    assert!(!node.0.path().join("s").exists());
}

#[test]
fn a_qcow2_image_is_not_exported_while_a_tool_may_write_to_it() {
    if !test_support::skip::has_qemu() {
        return;
    }
    let node = Node::new();
    let plugin = node.activate("dir: s\n\tpath /s\n", &[]).unwrap();
    let volume = plugin.allocate(&next(100, Some(Format::Qcow2)), 4 * MIB).unwrap();
    for writes in [true, false] {
        let mut command = Command::new("qemu-io");
        command.args((!writes).then_some("-r")).args(["-f", "qcow2"]).arg(plugin.locate(&volume).unwrap());
        let mut tool = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        // It prints nothing before it has opened the image.
        tool.stdin.as_mut().unwrap().write_all(b"length\n").unwrap();
        tool.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let exported = plugin.export(&volume, false);
        assert!(tool.wait().unwrap().success());
        if writes {
            assert_fails(exported, "another process is writing to it");
        } else {
            exported.unwrap();
        }
    }
}
