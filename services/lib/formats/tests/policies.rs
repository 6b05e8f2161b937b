//! The policy columns of the guests' settings.

use quorate_formats::{
    guest::{keys, session, settings::schema},
    settings::{Access, Applies, CONTAINER, VM, help, web_table},
};
use quorate_types::GuestKind;

#[test]
fn each_key_states_its_policy_once_in_its_first_row() {
    for table in GuestKind::ALL.map(schema) {
        for row in table.rows {
            for (stem, count) in row.patterns() {
                let key = format!("{stem}{}", count.map_or("", |_| "0"));
                let is_first = std::ptr::eq(table.first_row(&key).unwrap(), row);
                assert_eq!(
                    !row.policy.privileges.is_empty(),
                    is_first,
                    "{key}: only its first row must call set_by"
                );
            }
        }
    }
}

/// The predicates in `guest::keys` take no kind of guest.
#[test]
fn a_key_of_both_kinds_is_reserved_and_deferred_alike() {
    for (stem, count, _) in VM.settings() {
        let key = format!("{stem}{}", count.map_or("", |_| "0"));
        let [vm, container] = [VM.policy(&key), CONTAINER.policy(&key)].map(|policy| {
            (
                policy.access == Access::Daemon,
                policy.access == Access::Host,
                policy.applies == Applies::AtOnce,
            )
        });
        assert!(vm == container || !CONTAINER.knows(&key), "{key}");
    }
}

#[test]
fn users_set_virtual_hardware_but_claim_no_hardware_of_the_host() {
    for (key, value, is_allowed) in [
        ("hotplug", "network,disk,usb", true),
        ("keephugepages", "0", true),
        ("hugepages", "2", false),
        ("numa0", "cpus=0-1,memory=512", true),
        ("numa0", "cpus=0,hostnodes=0,policy=bind", true),
        ("arch", "x86_64", true),
        ("vmstatestorage", "local", true),
        ("machine", "q35,viommu=intel", true),
        ("vga", "std,clipboard=vnc", true),
        ("cpu", "host,phys-bits=host", true),
        ("cicustom", "user=local:snippets/a.yaml", true),
        ("cicustom", "user=local:snippets/a.yaml,meta=local:snippets/hook.sh", false),
        ("rng0", "/dev/urandom,max_bytes=1024", true),
        ("rng0", "source=/dev/hwrng", false),
    ] {
        assert_eq!(keys::check(key, value), Ok(()));
        let verdict = session::check_entry(GuestKind::Vm, 100.try_into().unwrap(), key, value);
        assert_eq!(verdict.is_ok(), is_allowed, "{key}: {value}");
    }
}

#[test]
fn users_can_spell_out_the_defaults_of_a_containers_reserved_options() {
    for (key, value, is_allowed) in [
        ("features", "nesting=1,keyctl=0,fuse=0,mknod=0,force_rw_sys=0", true),
        ("features", "keyctl=1", false),
        ("features", "force_rw_sys=1", false),
        ("rootfs", "local:1,acl=0,quota=0,replicate=1,shared=0,mountoptions=noatime", true),
        ("mp0", "local:1,mp=/a,acl=1,replicate=0,shared=0", true),
        ("mp0", "local:1,mp=/a,shared=1", false),
        ("net0", "name=eth0,bridge=vmbr0,host-managed=0", true),
    ] {
        let verdict = session::check_entry(GuestKind::Container, 100.try_into().unwrap(), key, value);
        assert_eq!(verdict.is_ok(), is_allowed, "{key}: {value}");
    }
}

#[test]
fn each_initial_value_is_one_that_users_may_set() {
    let vm: Vec<_> = VM.initial_values().collect();
    assert_eq!(vm, [("cpu", "x86-64-v2-AES"), ("scsihw", "virtio-scsi-single")]);
    assert_eq!(Vec::from_iter(VM.initial_options("efidisk0")), [("efitype", "4m")]);
    assert_eq!(Vec::from_iter(VM.initial_options("tpmstate0")), [("version", "v2.0")]);
    assert_eq!(Vec::from_iter(CONTAINER.initial_values()), [("unprivileged", "1"), ("rootfs", "local:4")]);
    for kind in GuestKind::ALL {
        for (key, value) in schema(kind).initial_values() {
            assert_eq!(schema(kind).check(key, value), []);
            assert!(session::check_entry(kind, 100.try_into().unwrap(), key, value).is_ok(), "{key}");
        }
    }
}

#[test]
fn the_help_lists_the_keys_that_can_be_set() {
    let text = help(&VM);
    assert!(text.contains("  --memory [default: 512]\n      16 to 4194304 MiB\n"), "{text}");
    assert!(text.contains("--net[0-31]") && !text.contains("--snaptime") && !text.contains("--ivshmem"));
}

#[test]
fn the_table_of_the_web_ui_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../gateway/web/src/guests/config/table.json");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, web_table()).unwrap();
    }
    let is_current = std::fs::read_to_string(path).unwrap() == web_table();
    assert!(is_current, "{path} is stale: UPDATE_DOCS=1 cargo test -p quorate-formats, then make web");
}
