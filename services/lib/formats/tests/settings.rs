//! The support table, its checker, and the page that is generated from it.

use proptest::prelude::*;
use quorate_formats::settings::{
    CONTAINER, DATACENTER, FINDINGS_MAX, FIREWALL_HOST, Finding, HA_GROUPS, HA_RESOURCES, HA_RULES, JOBS,
    STORAGE, Schema, Support, UNREAD, VM, Values, reference_page,
};

fn lines(findings: &[Finding]) -> Vec<String> {
    findings.iter().map(|finding| format!("{} {finding}", finding.support)).collect()
}

fn worst(schema: &Schema, line: &str) -> Support {
    let (key, value) = line.split_once(':').expect("a line of a configuration");
    schema.check(key, value).iter().map(|finding| finding.support).max().unwrap_or(Support::Implemented)
}

#[test]
fn the_reference_page_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/settings.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, reference_page()).unwrap();
    }
    let is_current = std::fs::read_to_string(path).unwrap() == reference_page();
    assert!(
        is_current,
        "docs/reference/settings.md is stale: UPDATE_DOCS=1 cargo nextest run -p quorate-formats"
    );
}

#[test]
fn settings_that_change_isolation_durability_firmware_or_devices_are_rejected() {
    for line in [
        "net0: virtio=BC:24:11:00:00:01,bridge=vmbr0,tag=4095",
        "net0: virtio,bridge=vmbr0,trunks=20-10",
        "net0: virtio,bridge=vmbr0,tga=10",
        "net0: virtio,bridge=vmbr0,tag =x",
        "net0: virtio,link_down=maybe",
        "net0: virtio,rate=-1",
        "net32: virtio",
        "scsi01: local:100/a.raw",
        "scsi0: local:100/a.raw,scsiblock=1",
        "scsi0: local:100/a.raw,mbps_wr=fast",
        "scsi0: local:100/a.raw,cache=sometimes",
        "cpu: host,flags=+avx",
        "bios: nonsense",
        "tpmstate0: local:100/a.qcow2,format=qcow2",
        "hostpci0: 0000:7f:1f.7,mdev=a",
        "usb13: mapping=a",
        "serial0: /dev/ttyS0",
        "machine: q35,viommu=amd",
        "machine: q35,pc",
        "memory: 2G",
        "cores: 99999999999",
    ] {
        assert_eq!(worst(&VM, line), Support::Rejected, "{line}");
    }
    for line in [
        "mp0: local:100/a.raw,mp=/data,idmap=passthrough",
        "dev0: /dev/../etc/shadow",
        "dev0: /dev/a b",
        "dev0: /dev/null,mode=4755",
        "net0: name=eth0,tag=4095",
        "rootfs: local:100/a.raw,mountoptions=noatime;bind",
        "unprivileged: y",
    ] {
        assert_eq!(worst(&CONTAINER, line), Support::Rejected, "{line}");
    }
}

#[test]
fn the_defaults_of_the_proxmox_wizard_are_not_rejected() {
    for (line, support) in [
        ("boot: order=scsi0;ide2;net0", Support::Implemented),
        ("cpu: x86-64-v2-AES", Support::Implemented),
        ("ide2: none,media=cdrom", Support::Implemented),
        ("meta: creation-qemu=9.0.2,ctime=1", Support::Implemented),
        ("net0: virtio=BC:24:11:00:00:01,bridge=vmbr0,firewall=1", Support::Implemented),
        ("numa: 0", Support::Implemented),
        ("ostype: l26", Support::Implemented),
        ("ostype: win11", Support::Implemented),
        ("scsi0: local:100/a.qcow2,iothread=1,size=32G", Support::Implemented),
        ("vmgenid: 11111111-2222-3333-4444-555555555555", Support::Implemented),
        ("agent: 1", Support::Implemented),
        ("unused256: local:100/a.raw", Support::Ignored),
        ("startup: order=first", Support::Ignored),
        ("something-new: 1", Support::Ignored),
    ] {
        assert_eq!(worst(&VM, line), support, "{line}");
    }
}

#[test]
fn a_finding_names_key_option_and_consequence_but_no_secret() {
    assert_eq!(
        lines(&VM.check("net1", "virtio,host-tunnel=1,tag=0")),
        [
            "rejected net1: invalid value 'tag=0'; expected 1 to 4094",
            "ignored net1: 'host-tunnel' is ignored: QEMU's default for tunnel offloads applies"
        ]
    );
    assert_eq!(
        lines(&VM.check("bios", "uefi")),
        ["rejected bios: invalid value 'uefi'; expected seabios, ovmf"]
    );
    assert!(!lines(&VM.check("vmstatestorage", "hunter2"))[0].contains("hunter2"));
}

#[test]
fn sections_are_checked_by_type_and_key() {
    let file = quorate_formats::syntax::section::parse("vm: 100\n\tstate started\n\t# a comment\n").unwrap();
    assert_eq!(HA_RESOURCES.check("vm", "100", file[0].entries()), []);
    assert_eq!(
        lines(&HA_RESOURCES.check("vm", "100", [("state", "started"), ("state", "stopped")])),
        ["ignored vm:100: 'state' is repeated: only the first line applies"]
    );
    assert_eq!(HA_RESOURCES.check("ct", "100", [("state", "started")]), []);
    assert_eq!(HA_RULES.check("node-affinity", "a", [("strict", "1")]), []);
    assert!(HA_RULES.check("colocation", "a", [("strict", "1")])[0].is_rejected());
    assert_eq!(HA_RULES.check("colocation", "a", [("disable", "1")]), []);
    assert_eq!(JOBS.check("vzdump", "daily", [("enabled", "0")]), []);
    assert!(STORAGE.check("floppy", "a", [])[0].is_rejected());
    assert_eq!(
        lines(&STORAGE.check("dir", "a", [("path", "/a"), ("bwlimit", "default=1,clone=2"), ("shard", "1")])),
        [
            "ignored dir:a: 'clone' is ignored: only migrations are throttled",
            "ignored dir:a: unknown option 'shard' is ignored"
        ]
    );
}

#[test]
fn lines_of_datacenter_cfg_that_its_readers_miss_are_reported() {
    assert_eq!(DATACENTER.check_lines("# note\r\n\r\nmigration: secure,network=10.1.2.0/24\r\n"), []);
    let found =
        DATACENTER.check_lines("migration: secure\nmigration: insecure\n ha: x\nnonsense\nkeyboard: de\n");
    let keys: Vec<&str> = found.iter().map(|finding| finding.key.as_str()).collect();
    assert_eq!(keys, ["migration", "ha", "nonsense", "keyboard"]);
    assert_eq!(found[0].reason, "repeated: only the last line applies");
    assert_eq!(DATACENTER.check_lines("\tmigration : secure,\n"), []);
    assert_eq!(DATACENTER.check_lines("\u{feff}migration: secure\n"), []);
    assert!(DATACENTER.check_lines("migration: \n")[0].is_rejected());
}

#[test]
fn an_empty_crontab_is_no_finding() {
    let cron = UNREAD.iter().find(|file| file.path == "vzdump.cron").unwrap();
    assert_eq!(cron.check("# jobs\n\nPATH=\"/usr/bin\"\n"), None);
    assert!(cron.check("0 2 * * * root vzdump 100\n").unwrap().is_rejected());
}

#[test]
fn findings_are_bounded_and_warnings_never_hide_a_rejection() {
    let options: String = (0..200).map(|number| format!(",o{number}=1")).collect();
    assert_eq!(VM.check("net0", &format!("virtio{options}")).len(), FINDINGS_MAX);
    let too_many = VM.check("net0", &format!("virtio{}", options.repeat(500)));
    assert_eq!(lines(&too_many), ["rejected net0: more than 256 options"]);
    let text: String = (0..100).map(|number| format!("k{number}: 1\n")).collect();
    assert!(DATACENTER.check_lines(&format!("{text}migration: fast\n"))[0].is_rejected());
}

#[test]
fn no_row_is_hidden_by_an_earlier_one() {
    fn visit(schema: &Schema) {
        for (index, row) in schema.rows.iter().enumerate() {
            for (stem, count) in row.patterns() {
                assert!(!stem.is_empty() && !stem.contains('['), "{}", row.names);
                let key = format!("{stem}{}", if count.is_some() { "0" } else { "" });
                let mut earlier = schema.rows[..index].iter().filter(|earlier| earlier.has_name(&key));
                assert!(row.has_name(&key) && !earlier.any(|earlier| earlier.values.matches("\0")), "{key}");
            }
            if let Values::Options { schema, .. } = row.values {
                visit(schema);
            }
        }
    }
    [&VM, &CONTAINER, &DATACENTER, &FIREWALL_HOST, &STORAGE.keys, &HA_RESOURCES.keys, &HA_GROUPS.keys]
        .into_iter()
        .for_each(visit);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn any_input_gives_short_printable_findings(key in "net0|scsi0|rootfs|bios|.{0,200}", value in "(?s)(tag=|,|=|.){0,200}") {
        for finding in VM.check(&key, &value).into_iter().chain(CONTAINER.check(&key, &value)) {
            let line = finding.to_string();
            prop_assert!(finding.support != Support::Implemented);
            prop_assert!(line.len() < 1500 && !line.contains(char::is_control), "{line}");
        }
    }
}
