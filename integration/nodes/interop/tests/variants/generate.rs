//! Seeded variants of one corosync.conf: spelling, encoding, omitted keys, link numbers, names and address forms.

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

/// A choice that Quorate must reject even if corosync starts with it begins with this mark.
const UNSAFE: char = '!';

// The first choice of each table is the usual one. `;` separates lines, `@` is the node's number and `%` its network.
const CLUSTER_NAMES: &[&str] = &[
    "cluster_name: lab",
    "",
    "cluster_name:",
    "cluster_name: my lab",
    "cluster_name: b\u{fc}ro",
    "cluster_name: lab_1.test",
];
const VERSIONS: &[&str] = &["config_version: 7", "", "config_version: 0", "config_version: +007"];
const TRANSPORTS: &[&str] = &[
    "secauth: on",
    "secauth: off",
    "secauth: false",
    "secauth: 0",
    "crypto_cipher: aes128;crypto_hash: sha1",
    "secauth: true;crypto_cipher: aes256;crypto_hash: sha256",
    "secauth: on;crypto_model: openssl;link_mode: active",
    "transport: udpu",
    "transport: udpu;clear_node_high_bit: yes;secauth: none",
    "transport: KNET;secauth: on",
    "!",
    "!secauth: true",
    "!secauth:",
];
const TIMERS: &[&str] = &[
    "token: 1000",
    "token: 0",
    "token: +01000;token_coefficient: 0",
    "token: 500;token: 1200",
    "token: 1000;join: 0;consensus: 0;merge: 0;downcheck: 0;hold: 0;token_retransmit: 0",
    "token: 1000;window_size: 0;max_messages: 0;fail_recv_const: 0;netmtu: 0;token_retransmits_before_loss_const: 0",
    "token: 1000;send_join: 0;token_warning: 0;miss_count_const: 0;seqno_unchanged_const: 0;max_network_delay: 0",
    "token: 1s",
];
const OTHER_TOTEM_KEYS: &[&str] = &[
    "",
    "rrp_mode: passive",
    "rrp_mode: Passive",
    "block_unlisted_ips: 1",
    "cancel_token_hold_on_retransmit: true",
    "threads: 0;vsftype: none;crypto_type: nss",
    "tokn: 9000;comment:",
    "two_node: 1",
    "ip_version: ipv4-6",
    "knet_pmtud_interval: 0;knet_mtu: 0",
];
/// `@` is the number of the first link.
const INTERFACES: &[&str] = &[
    "interface {;linknumber: @;}",
    "",
    "interface {;ringnumber: @;mcastport: 5415;}",
    "interface {;linknumber: 0@;broadcast: false;}",
    "interface {;linknumber: @;mcastport: 5415;};interface {;linknumber: @;mcastport: 5425;}",
    "interface {;linknumber: @;knet_pong_count: 0;knet_ping_interval: 0;knet_transport: udp;}",
];
const LINKS: &[&[u8]] = &[&[0], &[1], &[7], &[0, 1], &[0, 2], &[3, 5]];
const NAMES: &[&str] = &[
    "name: node@",
    "name: node@.example.test",
    "",
    "name: 10.77.0.@",
    "name: node_@",
    "name:",
    "!name: node1",
];
const IDS: &[&str] = &["nodeid: @", "nodeid: 0@", "nodeid: @00", "", "nodeid: 7000@"];
const VOTES: &[&str] = &["quorum_votes: 1", "", "quorum_votes: @", "quorum_votes: +1;site: a"];
const ADDRESSES: &[&str] =
    &["10.77.%.@", "fd77:%::@", "FD77:%:0:0:0:0:0:@", "012.77.%.@", "10.77.%.@/24", "!10.77.%.2"];
/// These resolve to the first network.
const HOST_NAMES: &[&str] = &["node@", "node@.example.test", "NODE@.example.test", "ring-@"];
const PROVIDERS: &[&str] = &["provider: corosync_votequorum", "provider:corosync_votequorum", "!"];
const QUORUM_OPTIONS: &[&str] = &[
    "",
    "two_node: 1",
    "two_node: 2;wait_for_all: 0",
    "two_node: yes",
    "two_node: 1;auto_tie_breaker: 1",
    "auto_tie_breaker: 1",
    "auto_tie_breaker: 1;auto_tie_breaker_node: 2,1",
    "auto_tie_breaker: 1;auto_tie_breaker_node: node1",
    "auto_tie_breaker_node: Lowest",
    "expected_votes: 0",
    "expected_votes: 9",
];
const OTHER_SECTIONS: &[&str] = &[
    "",
    "amf {;mode: disabled;};service {;name: pacemaker;ver: 1;}",
    "logging {;debug:;logger_subsys {;subsys: QUORUM;debug: off;};}",
    "qb {;ipc_type: shm;};resources {;watchdog_device: off;};event {;}",
];
/// Bytes that are replaced throughout the file.
const LAYOUTS: &[(&[u8], &[u8])] = &[
    (b"\n", b"\n"),
    (b"\n", b"\r\n"),
    (b"\n", b" \t\n\n\t"),
    (b": ", b":"),
    (b": ", b"\t :  "),
    (b" {", b"{"),
    (b" {", b": {"),
    (b": ", b":\xa0"),
    (b"\n", b"\n# f\xfcr das B\xfcro {\n"),
    (b"\n", "\n  # f\u{fc}r das B\u{fc}ro }\n".as_bytes()),
];

/// A file for two or three nodes, of which `node1` and `node2` exist.
pub(super) struct Variant {
    pub(super) content: Vec<u8>,
    /// Whether Quorate must reject it.
    pub(super) is_unsafe: bool,
    /// What `token_coefficient` adds in Quorate alone, in milliseconds. corosync counts only the nodes on link 0.
    pub(super) longer_token: i64,
}

struct Choices {
    random: StdRng,
    is_unsafe: bool,
}

impl Choices {
    /// The usual choice half of the time, so that most files are valid.
    fn any<T: Copy>(&mut self, table: &[T]) -> T {
        if self.random.random_bool(0.5) { table[0] } else { table[self.random.random_range(0..table.len())] }
    }

    fn lines(&mut self, table: &[&'static str]) -> &'static str {
        let choice = self.any(table);
        self.is_unsafe |= choice.starts_with(UNSAFE);
        choice.trim_start_matches(UNSAFE)
    }
}

pub(super) fn variant(seed: u64) -> Variant {
    let mut choose = Choices { random: StdRng::seed_from_u64(seed), is_unsafe: false };
    let totem =
        [CLUSTER_NAMES, VERSIONS, TRANSPORTS, TIMERS, OTHER_TOTEM_KEYS].map(|table| choose.lines(table));
    // 'corosync -t' accepts udpu on another link than 0, but corosync does not start with it.
    let links = if totem.iter().any(|lines| lines.contains("udpu")) { LINKS[0] } else { choose.any(LINKS) };
    let interfaces = choose.lines(INTERFACES).replace('@', &links[0].to_string());
    let mut node = [NAMES, IDS, VOTES].map(|table| choose.lines(table)).join(";");
    let mut has_host_name = false;
    for (network, link) in links.iter().enumerate() {
        let is_name = network == 0 && choose.random.random_bool(0.2);
        has_host_name |= is_name;
        let address = choose.lines(if is_name { HOST_NAMES } else { ADDRESSES });
        node += &format!(";ring{link}_addr: {}", address.replace('%', &network.to_string()));
    }
    // An id is derived only from an address in the usual form: the resolver must not decide it.
    choose.is_unsafe |= !node.contains("nodeid") && (has_host_name || node.contains("012."));
    let count = choose.any(&[2, 3]);
    let nodes: String =
        (1..=count).map(|id| format!("node {{;{};}};", node.replace('@', &id.to_string()))).collect();
    let mut sections = [
        format!("totem {{;version: 2;{};{interfaces};}}", totem.join(";")),
        format!("nodelist {{;{nodes}}}"),
        format!("quorum {{;{};{};}}", choose.lines(PROVIDERS), choose.lines(QUORUM_OPTIONS)),
        "system {;sched_rr: no;};logging {;to_syslog: no;to_stderr: yes;}".to_owned(),
        choose.lines(OTHER_SECTIONS).to_owned(),
    ];
    sections.rotate_left(choose.any(&[0, 1, 2, 3]));
    let text = sections.join(";").replace(';', "\n") + choose.any(&["\n", ""]);
    let (from, to) = choose.any(LAYOUTS);
    // knet's packets have 16 bits for a node id.
    let is_unsafe = choose.is_unsafe || text.contains("nodeid: 7000") && !text.contains("udpu");
    let has_coefficient = !text.contains("token_coefficient: 0");
    let longer_token = if has_coefficient && links[0] != 0 { (count - 2) * 650 } else { 0 };
    Variant { content: replace(text.as_bytes(), from, to), is_unsafe, longer_token }
}

fn replace(mut rest: &[u8], from: &[u8], to: &[u8]) -> Vec<u8> {
    let mut replaced = Vec::new();
    while let Some(at) = rest.windows(from.len()).position(|window| window == from) {
        replaced.extend([&rest[..at], to].concat());
        rest = &rest[at + from.len()..];
    }
    [&replaced, rest].concat()
}
