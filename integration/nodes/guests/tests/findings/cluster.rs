//! The findings of configuration files, procedures, daemons and networks.

use cluster_tests::{
    Lab,
    findings::{
        Row,
        Step::{Manual, Printed},
        run_each, run_periodic, sh,
    },
    networks,
};

/// Independent faults in the config store.
const FILES: &[Row<'_>] = &[
    Row {
        id: "SETTING_UNSUPPORTED",
        reason: "120.conf",
        node: 2,
        fault: "echo 'memory: much' | pvecm cfg put -p nodes/hp2/qemu-server/120.conf",
        remedy: &[Manual("'qm set'", "qm set 120 --memory 16")],
    },
    Row {
        id: "SETTING_IGNORED",
        reason: "vzdump.conf",
        node: 3,
        fault: "echo damaged >etc/vzdump.conf",
        remedy: &[Manual("correct the file", "echo 'mode: stop' >etc/vzdump.conf")],
    },
    Row {
        id: "LOGIN_RESTRICTED",
        reason: "di@pve",
        node: 2,
        fault: r#"echo user:di@pve:1:0:::::x: | pvecm cfg put user.cfg
                echo '{"users":{"di@pve":{"webauthn":[{"id":"w1"}]}}}' | pvecm cfg put priv/tfa.cfg"#,
        remedy: &[Manual("the remedy for each", "pveum user tfa delete di@pve --id w1")],
    },
    Row {
        id: "REALM_UNENCRYPTED",
        reason: "realm 'corp'",
        node: 2,
        fault: r"printf 'ad: corp\n\tserver1 127.0.0.1\n\tdomain example.org\n' | pvecm cfg put domains.cfg",
        remedy: &[Manual("--mode ldap+starttls", "pveum realm modify corp --mode ldap+starttls")],
    },
    Row {
        id: "COROSYNC_CONF_WARNING",
        reason: "colour",
        node: 2,
        fault: r"pvecm cfg get corosync.conf | sed 's/^totem {/&\n  colour: red/; s/config_version: .*/config_version: 50/' | pvecm cfg put corosync.conf",
        remedy: &[
            Manual("remove the key", "pvecm cfg get corosync.conf | sed '/colour/d; s/config_version: .*/config_version: 51/' | pvecm cfg put corosync.conf"),
        ],
    },
    Row {
        id: "FIREWALL_WARNING",
        reason: "host.fw",
        node: 2,
        fault: r"printf '[OPTIONS]\nnf_conntrack_max: 99999\n' | pvecm cfg put nodes/hp2/host.fw",
        remedy: &[Manual("pve-firewall status", "pvecm cfg rm nodes/hp2/host.fw")],
    },
    Row {
        id: "ACME_CONFIG_INVALID",
        reason: "cannot be ordered",
        node: 3,
        fault: "pvenode config set --acme domains=web.lab.test",
        remedy: &[Manual("correct that setting", "pvenode config set --delete acme")],
    },
    Row {
        id: "CERTIFICATE_EXPIRES",
        reason: "the custom certificate",
        node: 2,
        fault: "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=a.test -keyout key -out pem
                for part in key pem; do pvecm cfg put nodes/hp2/pveproxy-ssl.$part $part; done",
        remedy: &[Printed("cert delete")],
    },
    Row {
        id: "CERTIFICATE_INVALID",
        reason: "the custom certificate",
        node: 3,
        fault: "for part in key pem; do echo damaged | pvecm cfg put nodes/hp3/pveproxy-ssl.$part; done",
        remedy: &[Printed("cert delete")],
    },
    Row {
        id: "NOTIFICATION_TARGET_FAILED",
        reason: "'ops'",
        node: 2,
        fault: "pvecm notification add sendmail ops --mailto ops@lab.test
                pvecm notification add matcher backups --match-field exact:type=vzdump --target ops
                qm create 121 --kvm 0; vzdump 121",
        remedy: &[
            Manual("repair", r"mkdir -p usr/sbin; printf '#!/bin/sh\ncat >$0.out\n' >usr/sbin/sendmail; chmod +x usr/sbin/sendmail"),
            Printed("notification test"),
        ],
    },
    Row {
        id: "FLOATING_ADDRESS_INVALID",
        reason: "",
        node: 2,
        fault: "echo damaged | pvecm cfg put floating-address.json",
        remedy: &[Manual("floating-address set", "pvecm floating-address set 192.168.30.100/24")],
    },
];

/// Those that need the files of [`FILES`] intact.
const MORE_FILES: &[Row<'_>] = &[
    Row {
        id: "CHECK_FAILED",
        reason: "'backup-jobs'",
        node: 2,
        fault: "echo damaged | pvecm cfg put jobs.cfg",
        remedy: &[Manual("remove the cause", "pvecm cfg rm jobs.cfg")],
    },
    Row {
        id: "NOTIFICATIONS_CFG_INVALID",
        reason: "",
        node: 2,
        fault: "pvecm cfg get notifications.cfg >good; echo damaged | pvecm cfg put notifications.cfg",
        remedy: &[Manual("correct that line", "pvecm cfg put notifications.cfg good")],
    },
    Row {
        id: "NOTIFICATIONS_DROPPED",
        reason: "is damaged",
        node: 3,
        fault: "mkdir -p var/lib/quorate/clusterd/notifications; echo damaged >var/lib/quorate/clusterd/notifications/99.json
                kill $(cat run/quorate/clusterd.pid)",
        remedy: &[Manual("delete the file", "rm var/lib/quorate/clusterd/notifications/99.json")],
    },
    Row {
        id: "CONF_NOT_USABLE",
        reason: "ring key",
        node: 2,
        fault: "mv etc/corosync/authkey authkey",
        remedy: &[Manual("provide what it requires", "mv authkey etc/corosync/authkey")],
    },
    Row {
        id: "CONF_DIFFERS_BETWEEN_NODES",
        reason: "",
        node: 3,
        fault: "sed -i 's/quorum_votes: 1/quorum_votes: 2/' etc/corosync/corosync.conf",
        remedy: &[Manual("copy it to all nodes", "cp ../hp1/etc/corosync/corosync.conf etc/corosync/")],
    },
];

/// Each of these changes the whole cluster.
const PROCEDURES: &[Row<'_>] = &[
    Row {
        id: "FINDINGS_OMITTED",
        reason: "of guestd",
        node: 2,
        fault: r"printf 'vzdump: job%s\n\tschedule daily\n\tvmid 999\n\n' $(seq 210) | pvecm cfg put jobs.cfg",
        remedy: &[Manual("resolve the listed ones", "pvecm cfg rm jobs.cfg")],
    },
    Row {
        id: "IMPORT_HELD",
        reason: "130",
        node: 2,
        fault: "qm create 130 --kvm 0 --onboot 1; pvecm cfg export config.db; qm destroy 130
                pvecm cfg import config.db --force",
        remedy: &[Printed("cfg activate")],
    },
    Row {
        id: "UPDATE_FAILED",
        reason: "status 1",
        node: 2,
        fault: r#"echo 'update_command = "while [ -e hold ]; do sleep 1; done; test -e repaired"' >>etc/quorate/node.toml
                pvecm rolling-update start --nodes hp2 --reboot never --detach"#,
        remedy: &[Manual("resume", "touch repaired"), Printed("rolling-update resume")],
    },
    Row {
        id: "UPDATE_RUNNING",
        reason: "",
        node: 2,
        fault: "touch hold; pvecm rolling-update start --nodes hp2 --reboot never --detach",
        remedy: &[Manual("rolling-update status", "rm hold; pvecm rolling-update status --follow")],
    },
    Row {
        id: "CONF_ROLLED_BACK",
        reason: "rolled back",
        node: 2,
        fault: r"! pvecm cfg get corosync.conf | sed 's/linknumber: 0/&\n mcastport: 5499\n knet_ping_interval: 600000/; s/config_version: .*/config_version: 100/' | pvecm cfg put corosync.conf",
        remedy: &[Manual(
            "repeat the change",
            "pvecm cfg get corosync.conf | sed 's/config_version: .*/config_version: 110/' | pvecm cfg put corosync.conf",
        )],
    },
    Row {
        id: "AUTHORITY_UNUSABLE",
        reason: "has no CA",
        node: 2,
        fault: "pvecm cfg rm pve-root-ca.pem; pvecm cfg rm priv/pve-root-ca.key",
        remedy: &[Printed("updatecerts")],
    },
    Row {
        id: "NAME_DIFFERS",
        reason: "rename to 'big3'",
        node: 3,
        fault: "echo hp3 | pvecm cfg put -p nodes/big3/renaming",
        remedy: &[Printed("pvecm rename")],
    },
];

/// A stopped supervisor stands for a unit that systemd does not restart.
const OUTAGES: &[Row<'_>] = &[
    Row {
        id: "DAEMON_NOT_SERVING",
        reason: "migrationd",
        node: 3,
        fault: "kill -STOP $(cat run/quorate/quorate-node.pid); kill -KILL $(cat run/quorate/migrationd.pid)",
        remedy: &[Manual(
            "systemctl start quorate-migrationd",
            "kill -CONT $(cat run/quorate/quorate-node.pid)",
        )],
    },
    Row {
        id: "DAEMON_MASKED",
        reason: "filterd",
        node: 3,
        fault: "mkdir -p etc/systemd/system; ln -s /dev/null etc/systemd/system/quorate-filterd.service
                kill -STOP $(cat run/quorate/quorate-node.pid); kill -KILL $(cat run/quorate/filterd.pid)",
        remedy: &[Manual(
            "systemctl unmask",
            "rm -r etc/systemd; kill -CONT $(cat run/quorate/quorate-node.pid)",
        )],
    },
    Row {
        id: "SETTINGS_NOT_CHECKED",
        reason: "not all files",
        node: 1,
        fault: "kill -STOP $(cat run/quorate/quorate-node.pid); kill -KILL $(cat run/quorate/configd.pid)",
        remedy: &[Manual("again", "kill -CONT $(cat run/quorate/quorate-node.pid)")],
    },
    Row {
        id: "NODE_UNREACHABLE",
        reason: "not in the ring",
        node: 3,
        fault: "ip link set eth0 down",
        remedy: &[Manual("its network works", "ip link set eth0 up")],
    },
    Row {
        id: "NOT_QUORATE",
        reason: "",
        node: 1,
        fault: "ip link set eth0 down",
        remedy: &[Manual("bring the missing nodes back", "ip link set eth0 up")],
    },
];

const SECOND_NETWORK: &str = "pvecm link add hp1=10.10.10.1 hp2=10.10.10.2 hp3=10.10.10.3
    pvecm floating-address set 10.10.10.100/24";

/// Faults of the second network, which has link 1 and the floating address.
const NETWORKS: &[Row<'_>] = &[
    Row {
        id: "MTU_DIFFERS",
        reason: "link 1",
        node: 3,
        fault: "ip link set eth1 mtu 1300",
        remedy: &[Manual("set the same MTU", "ip link set eth1 mtu 1500")],
    },
    Row {
        id: "ADDRESS_DIFFERS",
        reason: "10.10.10.3",
        node: 3,
        fault: "ip address del 10.10.10.3/24 dev eth1",
        remedy: &[Manual("assign the address", "ip address add 10.10.10.3/24 dev eth1")],
    },
    Row {
        id: "FLOATING_ADDRESS_NO_STANDBY",
        reason: "hp2 cannot",
        node: 2,
        fault: "ip link set eth1 down",
        remedy: &[Manual("correct that", "ip link set eth1 up")],
    },
    Row {
        id: "FLOATING_ADDRESS_UNHELD",
        reason: "no node can take",
        node: 1,
        fault: r#"for node in hp1 hp2 hp3; do ip -n "$(ip netns identify | sed s/hp1/$node/)" link set eth1 down; done"#,
        remedy: &[Manual(
            "has the cause",
            r#"for node in hp1 hp2 hp3; do ip -n "$(ip netns identify | sed s/hp1/$node/)" link set eth1 up; done"#,
        )],
    },
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for periodic examinations"]
async fn long_faulty_files_are_reported_until_they_are_repaired() {
    if !networks::possible() {
        return;
    }
    let lab = Lab::cluster_apart(3).await;
    run_periodic(&lab, FILES).await;
    run_periodic(&lab, MORE_FILES).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for periodic examinations"]
async fn long_unfinished_procedures_are_reported_until_they_are_completed() {
    run_each(&Lab::cluster_apart(3).await, PROCEDURES).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for periodic examinations"]
async fn long_lost_daemons_and_nodes_are_reported_until_they_return() {
    if !networks::possible() {
        return;
    }
    run_each(&Lab::cluster_apart(3).await, OUTAGES).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for periodic examinations"]
async fn long_network_faults_are_reported_until_they_are_repaired() {
    if !networks::possible() {
        return;
    }
    let lab = Lab::cluster_apart(3).await;
    sh(lab.node(1), SECOND_NETWORK).await;
    run_each(&lab, NETWORKS).await;
}
