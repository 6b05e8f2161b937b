//! Tests with the files of other programs, and with changed copies of them.

use std::io::Cursor;

use proptest::prelude::*;

use super::*;
use crate::{DiskContent, Plan};

const VIRTUALBOX: &str = include_str!("../../tests/data/ovf/ubuntu.2.0.ovf");
const VMWARE: &str = include_str!("../../tests/data/ovf/vmware.ovf");
const VMWARE_OLD: &str = include_str!("../../tests/data/ovf/v0.9.ovf");
const CISCO: &str = include_str!("../../tests/data/ovf/csr1000v.ovf");

fn plan(descriptor: &str) -> Plan {
    Plan::of(&read(descriptor.as_bytes()).unwrap()).unwrap()
}

/// The configuration without its notes, on one line.
fn summary(descriptor: &str) -> String {
    let Plan { settings, disks, nics, .. } = plan(descriptor);
    let settings = settings.into_iter().filter(|(key, _)| key != "description");
    let disks = disks.into_iter().map(|disk| match disk.content {
        DiskContent::Image { file, .. } => (disk.key, file),
        other => (disk.key, other.new_volume("s", None)),
    });
    let nics = nics.into_iter().map(|nic| (nic.key, nic.model.to_owned()));
    settings
        .chain(disks)
        .chain(nics)
        .map(|(key, value)| format!("{key}={value}"))
        .collect::<Vec<_>>()
        .join(" ")
}

fn changed(descriptor: &str, old: &str, new: &str) -> String {
    assert!(descriptor.contains(old), "{old}");
    descriptor.replace(old, new)
}

fn warnings(descriptor: &str) -> String {
    plan(descriptor).warnings.into_iter().map(|warning| warning.message).collect::<Vec<_>>().join("\n")
}

#[test]
fn the_descriptors_of_other_programs_are_read() {
    assert_eq!(
        summary(VIRTUALBOX),
        "name=ubuntu ostype=l26 cores=1 sockets=1 memory=512 scsihw=virtio-scsi-single ide2=none,media=cdrom \
         boot=order=sata0;ide2 sata0=ubuntu.2.0-disk1.vmdk net0=e1000"
    );
    assert_eq!(
        summary(VMWARE),
        "name=vmw ostype=l26 cores=2 sockets=1 memory=1536 scsihw=virtio-scsi-single boot=order=virtio0 \
         virtio0=input.vmdk net0=e1000 net1=e1000 net2=e1000 net3=e1000"
    );
    assert_eq!(
        summary(VMWARE_OLD),
        "name=v0.9 ostype=l26 cores=1 sockets=1 memory=8192 scsihw=virtio-scsi-single ide2=none,media=cdrom \
         boot=order=sata0;ide2 sata0=input.vmdk net0=pcnet"
    );
    assert_eq!(
        summary(CISCO),
        "name=Cisco-CSR-1000V-Cloud-Services-Router ostype=l26 cores=1 sockets=1 memory=4096 \
         scsihw=virtio-scsi-single ide2=none,media=cdrom ide3=none,media=cdrom boot=order=virtio0;ide2;ide3 \
         serial0=socket serial1=socket virtio0=input.vmdk net0=vmxnet3 net1=vmxnet3 net2=vmxnet3"
    );
}

#[test]
fn what_is_left_behind_is_named() {
    for (descriptor, expected) in [
        (VIRTUALBOX, "the device 'sound' is not imported"),
        (VMWARE, "OVF properties (custom-property)"),
        (VMWARE_OLD, "sata0 was on an LSI Logic controller"),
        (VMWARE_OLD, "license agreement"),
        (CISCO, "deployment option '1CPU-4GB'"),
        (CISCO, "the disc in the CD drive"),
    ] {
        assert!(warnings(descriptor).contains(expected), "{}", warnings(descriptor));
    }
    let spare = changed(VIRTUALBOX, "</DiskSection>", r#"<Disk ovf:diskId="spare"/></DiskSection>"#);
    assert!(warnings(&spare).contains("are not imported: spare"));
}

#[test]
fn the_extensions_of_vendors_are_read() {
    let settings = r#"<vmw:Config vmw:key="firmware" vmw:value="efi"/>
        <vmw:Config vmw:key="bootOptions.efiSecureBootEnabled" vmw:value="true"/></ovf:VirtualHardwareSection>"#;
    let large = changed(
        &changed(CISCO, r#"ovf:default="true" "#, ""),
        r#"ovf:id="4CPU-8GB""#,
        r#"ovf:id="4CPU-8GB" ovf:default="1""#,
    );
    for (descriptor, expected) in [
        (changed(VMWARE, "</ovf:VirtualHardwareSection>", settings), "bios=ovmf machine=q35"),
        (
            changed(VIRTUALBOX, "<HPET ", r#"<Firmware type="EFI"/><HPET "#),
            "efidisk0=s:1,efitype=4m,pre-enrolled-keys=0",
        ),
        (changed(VIRTUALBOX, "82540EM", "virtio"), "net0=virtio"),
        (changed(VIRTUALBOX, r#"ovf:fileRef="file1""#, ""), "sata0=s:8.000"),
        (changed(VIRTUALBOX, "ubuntu.2.0-disk1", "./my%20disk"), "sata0=my disk.vmdk"),
        (changed(VMWARE, "virtio lsilogic", "VirtualSCSI"), "scsihw=pvscsi boot=order=scsi0"),
        (large, "cores=1 sockets=4 memory=8192"),
    ] {
        assert!(summary(&descriptor).contains(expected), "{}", summary(&descriptor));
    }
    let utf16: Vec<u8> = format!("\u{feff}{VIRTUALBOX}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(read(&utf16), read(VIRTUALBOX.as_bytes()));
}

#[test]
fn an_unsafe_or_unsupported_descriptor_is_rejected_with_its_cause() {
    let with = |old: &str, new: &str| changed(VIRTUALBOX, old, new);
    let inside = |text: &str| with("<References>", &format!("{text}<References>"));
    let paths = [
        "/a/b.vmdk",
        "../b.vmdk",
        "..%2Fb.vmdk",
        "a\\b.vmdk",
        "https://example.org/b.vmdk",
        "..",
        "a%00",
        "",
    ];
    let mut cases = Vec::from(paths.map(|path| (with("ubuntu.2.0-disk1.vmdk", path), "not the plain name")));
    cases.extend([
        (with("<Envelope", r#"<!DOCTYPE Envelope [<!ENTITY a "b">]><Envelope"#), "DTD"),
        (inside(&format!("{}{}", "<a>".repeat(40), "</a>".repeat(40))), "nested"),
        (inside(&"<a>".repeat(200_000)), "too complex"),
        (inside(&"<a/>".repeat(200_000)), "too complex"),
        (inside(&" ".repeat(TEXT_BYTES_MAX)), "larger than 4 MiB"),
        (with("<System>", &format!("{}<System>", "<Item/>".repeat(600))), "more than 512 devices"),
        (inside("<VirtualSystem/>"), "has 2 VMs"),
        (with("<File ", r#"<File ovf:compression="gzip" "#), "is compressed"),
        (with("<File ", r#"<File ovf:chunkSize="1" "#), "split into chunks"),
        (with("<Disk ", r#"<Disk ovf:parentRef="base" "#), "without snapshots"),
        (with("/disk/vmdisk1", "/disk/other"), "not in the DiskSection"),
        (with("8589934592", "${unknown}"), "disk 'vmdisk1' has the invalid size"),
        (with("MegaBytes", "byte * 2^99"), "the memory has the invalid size"),
        ("<html/>".to_owned(), "not an OVF descriptor"),
    ]);
    for (descriptor, expected) in cases {
        let error = read(descriptor.as_bytes()).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn manifests_are_read_as_each_program_writes_them() {
    let manifest = Manifest::parse(include_bytes!("../../tests/data/ovf/ubuntu.2.0.mf")).unwrap();
    assert!(manifest.digest("ubuntu.2.0.ovf").unwrap().hex.starts_with("4aacc96f"));
    for (line, digits) in
        [("SHA1 (a (1).vmdk) = ", 40), ("SHA2-256(./a (1).vmdk)= ", 64), ("sha512(a (1).vmdk)=", 128)]
    {
        let manifest = Manifest::parse(format!("{line}{}\r\n\n", "A".repeat(digits)).as_bytes()).unwrap();
        assert_eq!(manifest.digest("a (1).vmdk").unwrap().hex, "a".repeat(digits));
        assert!(Manifest::parse(format!("{line}abc").as_bytes()).is_err());
    }
}

/// An archive whose files contain their own names. A name that ends with `@` is a symbolic link.
fn archive(names: &[&str]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for name in names {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(if name.ends_with('@') {
            tar::EntryType::Symlink
        } else {
            tar::EntryType::Regular
        });
        header.set_size(name.len() as u64);
        builder.append_data(&mut header, name, name.as_bytes()).unwrap();
    }
    builder.into_inner().unwrap()
}

fn index(bytes: &[u8]) -> Result<Archive, PackageError> {
    Archive::index(Cursor::new(bytes), bytes.len() as u64)
}

#[test]
fn the_members_of_an_archive_are_those_beside_its_descriptor() {
    let long = format!("vm/{}.vmdk", "a".repeat(150));
    let bytes = archive(&["vm/._a.ovf", &long, "other/b.vmdk", "vm/a.OVF"]);
    let Archive { descriptor, files } = index(&bytes).unwrap();
    assert_eq!((descriptor.name.as_str(), files.len()), ("a.OVF", 1));
    assert!(bytes[usize::try_from(files[0].offset).unwrap()..].starts_with(long.as_bytes()));
}

#[test]
fn a_bad_archive_is_rejected_with_its_cause() {
    let many: Vec<String> = (0..300).map(|number| number.to_string()).collect();
    for (bytes, expected) in [
        (archive(&["a.ovf", "a.vmdk@"]), "is a link"),
        (archive(&["a.ovf", "a.vmdk", "a.vmdk"]), "occurs twice"),
        (archive(&["a.ovf", "b.ovf"]), "has 2 .ovf"),
        (archive(&["a.ova"]), "has 0 .ovf"),
        (archive(&["a.ovf", "a.vmdk"])[..1538].to_vec(), "is incomplete"),
        (archive(&many.iter().map(String::as_str).collect::<Vec<_>>()), "more than 256"),
        (archive(&[&"a".repeat(2 << 20)]), "headers are too large"),
        (vec![0x1f; 2000], "not an intact"),
    ] {
        let error = index(&bytes).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(80), ..ProptestConfig::default() })]

    #[test]
    fn no_value_makes_a_reader_panic_or_name_a_path(
        position in any::<prop::sample::Index>(),
        value in "[a0-9./%*^ -]{0,22}",
    ) {
        // Every other part is the value of an attribute, or the text between two tags.
        for separator in ["\"", "asd:"] {
            let mut parts: Vec<String> = VIRTUALBOX.split(separator).map(str::to_owned).collect();
            let part = position.get_mut(&mut parts);
            *part = match part.split_once('>').zip(part.rsplit_once('<')) {
                Some(((tag, _), (_, end))) => format!("{tag}>{value}<{end}"),
                None => value.clone(),
            };
            let plan = read(parts.join(separator).as_bytes()).ok().and_then(|vm| Plan::of(&vm).ok());
            for disk in plan.unwrap_or_default().disks {
                let is_path = matches!(disk.content, DiskContent::Image { file, .. } if file.contains('/'));
                prop_assert!(!is_path);
            }
        }
    }
}
