//! Reads the recorded packets: classic pcap, Ethernet, IPv4, UDP.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
};

use bytes::Bytes;
use membership_core::knet::{Cipher, CryptoConfig, Hash};

const KEY: &str = include_str!("../data/knet/authkey.hex");

/// A capture by name.
pub(crate) const PLAIN: &[u8] = include_bytes!("../data/knet/knet-3node-plain.pcap");
pub(crate) const TWO_LINKS: &[u8] = include_bytes!("../data/knet/knet-2node-2links-passive.pcap");
pub(crate) const AES_OPENSSL: &[u8] = include_bytes!("../data/knet/knet-3node-aes256-sha256.pcap");
pub(crate) const AES_NSS: &[u8] = include_bytes!("../data/knet/knet-2node-aes256-sha256-nss.pcap");
pub(crate) const CRYPTO_RELOAD: &[u8] = include_bytes!("../data/knet/knet-2node-crypto-reload.pcap");

/// Captures of rings without knet.
pub(crate) const UDP: [&[u8]; 6] = [
    include_bytes!("../data/udp/udp-3node.pcap"),
    include_bytes!("../data/udp/udpu-2node-twonode.pcap"),
    include_bytes!("../data/udp/udpu-3node-admin.pcap"),
    include_bytes!("../data/udp/udpu-3node-loss-recovery.pcap"),
    include_bytes!("../data/udp/udpu-3node-partition-merge.pcap"),
    include_bytes!("../data/udp/udpu-3node.pcap"),
];

/// One datagram.
#[derive(Debug, Clone)]
pub(crate) struct Recorded {
    pub(crate) seconds: f64,
    pub(crate) from: SocketAddr,
    pub(crate) to: SocketAddr,
    pub(crate) datagram: Bytes,
}

/// All UDP datagrams of a capture.
pub(crate) fn read(file: &'static [u8]) -> Vec<Recorded> {
    let le32 = |at: usize| u32::from_le_bytes(file[at..at + 4].try_into().unwrap());
    assert_eq!((le32(0), le32(20)), (0xa1b2_c3d4, 1), "little endian, microseconds, Ethernet");
    let (mut at, mut packets) = (24, Vec::new());
    // By sender and number: the first fragments of datagrams that IP has cut, which arrive in order.
    let mut cut: BTreeMap<(u32, u16), Vec<u8>> = BTreeMap::new();
    while at < file.len() {
        let seconds = f64::from(le32(at)) + f64::from(le32(at + 4)) / 1e6;
        let length = le32(at + 8) as usize;
        let frame = Bytes::from_static(&file[at + 16..at + 16 + length]);
        at += 16 + length;
        let be16 = |at: usize| u16::from_be_bytes(frame[at..at + 2].try_into().unwrap());
        assert_eq!((be16(12), frame[23]), (0x0800, 17), "UDP on IPv4");
        let ip = |at: usize| Ipv4Addr::from(<[u8; 4]>::try_from(&frame[at..at + 4]).unwrap());
        let payload = &frame[14 + usize::from(frame[14] & 15) * 4..14 + usize::from(be16(16))];
        let key = (ip(26).to_bits(), be16(18));
        let mut udp = cut.remove(&key).unwrap_or_default();
        assert_eq!(usize::from(be16(20) & 0x1fff) * 8, udp.len(), "nothing is missing before it");
        udp.extend_from_slice(payload);
        if be16(20) & 0x2000 != 0 {
            cut.insert(key, udp);
            continue;
        }
        let port = |at: usize| u16::from_be_bytes([udp[at], udp[at + 1]]);
        let (from, to) = ((ip(26), port(0)).into(), (ip(30), port(2)).into());
        let datagram = Bytes::copy_from_slice(&udp[8..usize::from(port(4))]);
        packets.push(Recorded { seconds, from, to, datagram });
    }
    packets
}

/// The settings of the encrypted captures.
pub(crate) fn aes256_sha256() -> CryptoConfig {
    let hex: Vec<u8> = KEY.bytes().filter(u8::is_ascii_hexdigit).collect();
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
    let key: Vec<u8> = hex.chunks(2).map(byte).collect();
    assert_eq!(key.len(), 256);
    CryptoConfig { cipher: Cipher::Aes256, hash: Hash::Sha256, key: key.into() }
}
